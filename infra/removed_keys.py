"""The keys that recipes no longer have, so that an older recipe gets a message that says so."""

# For each class of a recipe's section, the removed keys and what has replaced them.
REMOVED_KEYS: dict[str, dict[str, str]] = {
    "Prices": {"budget": "`nextscale estimate` shows the cost before a run"},
}


def explain_removal(section: type, key: str) -> str | None:
    """Return what has replaced a key of a built-in section, or None if it never had this key."""
    if not section.__module__.startswith("nextscale."):
        return None
    return REMOVED_KEYS.get(section.__name__, {}).get(key)
