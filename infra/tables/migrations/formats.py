"""The format of a workspace. Earlier formats are upgraded, and later ones are refused."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables

FORMAT = 11
"""Increase it if earlier code would misread or damage a workspace, but not for a new field.

Each new format needs a step in `upgrade` (see CONTRIBUTING.md).
"""
OLDEST_FORMAT = 7
"""The first format that is upgraded. It never increases."""
_ONLY_NEEDED = " as far as mixtures need them"  # Format 8 appended this to a filter's text.


def _check_format(storage: Storage, record: Mapping[str, Any]) -> int:
    """Return the format of a table's record, given as JSON. Raises ConfigError if unsupported."""
    found: int = record.get("format", FORMAT)
    if OLDEST_FORMAT <= found <= FORMAT:
        return found
    fix = "install the version that has written it"
    if found < OLDEST_FORMAT:
        fix = f"set `workspace` to a new folder and repeat any `forget` there, or {fix}"
    raise ConfigError(
        f"the workspace {storage.root} has the format {found}, but this version of nextscale "
        f"reads the formats {OLDEST_FORMAT} to {FORMAT}: {fix}"
    )


def convert_record(storage: Storage, record: Mapping[str, Any]) -> dict[str, Any]:
    """Return the JSON of a table's record in the present format, or raise ConfigError.

    Queries and `nextscale status` need this, because they read a workspace without upgrading it.
    """
    _check_format(storage, record)
    row_filter = record.get("row_filter") or {}
    if isinstance(row_filter, str) and row_filter.endswith(_ONLY_NEEDED):
        row_filter = {"tasks": row_filter.removesuffix(_ONLY_NEEDED), "only_needed": True}
    elif isinstance(row_filter, str):
        row_filter = {"gate": row_filter}
    return {**record, "format": FORMAT, "row_filter": row_filter}


def read_workspace_format(storage: Storage) -> int:
    """Return a workspace's format, or raise ConfigError. Call this before writing to it."""
    # Every workspace with results has samples, so their first record decides.
    for source in storage.names(Tables.SAMPLES):
        with suppress(FileNotFoundError, NotADirectoryError):
            record = storage.read_json(f"{Tables.SAMPLES.of(source)}/_table.json")
            return _check_format(storage, record)
    return FORMAT
