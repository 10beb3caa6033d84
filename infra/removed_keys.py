"""The keys that recipes no longer have, so that an older recipe gets a message that says so."""

from typing import Any

from nextscale.infra.errors import ConfigError

# For each class of a recipe's section, the keys that have become constants, with their values.
FIXED_KEYS: dict[str, dict[str, object]] = {
    "MotionRule": {
        "least_speed": 3.0,
        "least_shift": 2.0,
        "same_points": 12,
        "other_colours": 0.7,
        "fade_contrast": 1.25,
        "direction_variance": 0.02,
        "large_shift": 160.0,
    },
    "Clusters": {"sample_rows": 200_000},
    "Learned": {"max_labels": 5_000},
    "TextInImage": {"min_score": 0.5},
    "PairChanges": {
        "min_difference": 24,
        "min_region": 0.0005,
        "min_common": 0.6,
    },
    "Language": {"max_chars": 2_000},
    "ReferenceTexts": {"max_shared": 10},
    "Learning": {
        "feature_noise": 0.45,
        "semantic_weight": 1.0,
        "codebook_weight": 1.0,
        "commit_weight": 0.25,
    },
    "Frames": {
        "partner_gap_s": 0.125,
        "margin_s": 0.25,
    },
    "ModelConfig": {
        "spatial_range": 64.0,
        "image_positions": "absolute",
        "text_after_image": "next",
    },
}
# For other removed keys, what has replaced them.
REPLACED_KEYS = {"Prices": {"budget": "`nextscale estimate` shows the cost before a run"}}


def explain_removal(section: type, key: str) -> str | None:
    """Return why a key of a built-in section is gone, or None if it never had this key."""
    if not section.__module__.startswith("nextscale."):
        return None
    fixed_values = FIXED_KEYS.get(section.__name__, {})
    if key in fixed_values:
        return f"its value is always {fixed_values[key]}"
    return REPLACED_KEYS.get(section.__name__, {}).get(key)


def drop_fixed_keys(settings: dict[str, Any], location: object) -> dict[str, Any]:
    """Return the stored settings of a checkpoint or model, without keys that are now constants.

    Raises ConfigError if such a key has another value, because the weights then expect it.
    """
    fixed_values = FIXED_KEYS["ModelConfig"] | FIXED_KEYS["Learning"]
    remaining = {}
    for key, value in settings.items():
        if key not in fixed_values:
            is_section = isinstance(value, dict)
            remaining[key] = drop_fixed_keys(value, location) if is_section else value
        elif value != fixed_values[key]:
            raise ConfigError(
                f"{location} was trained with {key} {value}, but this key was removed, and is "
                f"always {fixed_values[key]}: use the version of nextscale that trained it"
            )
    return remaining
