"""The format of a workspace. nextscale neither reads nor changes one with another format."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables

FORMAT = 7
"""Increase it if ids change or earlier code would misread a record, but not for a new field."""


def check_record_format(storage: Storage, record: Mapping[str, Any]) -> None:
    """Raise ConfigError if a table's record, given as parsed JSON, has an unsupported format."""
    if record.get("format", FORMAT) != FORMAT:
        raise ConfigError(
            f"the workspace {storage.root} has the format {record['format']}, but this version "
            f"of nextscale reads format {FORMAT}: set `workspace` to a new folder and repeat any "
            "`forget` there, or install the version that has written it"
        )


def check_workspace_format(storage: Storage) -> None:
    """Raise ConfigError if the workspace has another format. Call this before writing to it."""
    # All tables of a workspace have the same format, so the first record decides.
    for source in storage.names(Tables.SAMPLES):
        with suppress(FileNotFoundError, NotADirectoryError):
            record = storage.read_json(f"{Tables.SAMPLES.of(source)}/_table.json")
            check_record_format(storage, record)
            return
