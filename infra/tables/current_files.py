"""Show the current parts in the folder of each table, for programs that do not read its record.

The files of all versions are in ``<table>/_parts`` and never move, so that running readers keep
them. The folder itself only has links to those of the current version. Therefore, a glob such as
``decisions/photos/*.parquet`` finds each row once. nextscale never reads these links.
"""

import os
import re
from contextlib import suppress

from nextscale.infra.schema import digest
from nextscale.infra.store.part_files import PARTS
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import TableRecord

_NAME = re.compile(r"current\.[0-9]{5,}\.[0-9a-f]{12}\.parquet")
_TOO_LARGE_TO_COPY = (Tables.FRAMES, Tables.DOCUMENTS, Tables.TOKENS)


def show_current_files(storage: Storage, table: str, record: TableRecord | None) -> None:
    """Update the links of a table, whose ``record`` is None if it is hidden or incomplete.

    Stores without links get copies, except of the largest tables. Outdated files are removed
    first, so that an interruption never leaves two versions.
    """
    wanted = {
        f"current.{number:05d}.{digest(part.file, part.version)[:12]}.parquet": part.file
        for number, part in enumerate(record.parts if record else ())
        if part.file.startswith(f"{PARTS}/")  # unlike packs
    }
    existing = set(filter(_NAME.fullmatch, storage.names(table)))
    for name in existing - wanted.keys():
        with suppress(FileNotFoundError):  # another run does the same
            storage.fs.rm_file(storage.path(f"{table}/{name}"))
    for name in sorted(wanted.keys() - existing):
        is_linked = storage.is_local and _link(wanted[name], storage.path(f"{table}/{name}"))
        if not is_linked and parse_table(table).kind not in _TOO_LARGE_TO_COPY:
            storage.copy(f"{table}/{wanted[name]}", f"{table}/{name}")


def is_current_file(path: str) -> bool:
    """Return whether a path is a link or a copy of `show_current_files`."""
    return bool(_NAME.fullmatch(path.rpartition("/")[2]))


def _link(target: str, path: str) -> bool:
    """Create a symbolic link. Returns False if the file system does not support this."""
    try:
        os.symlink(target, path)
    except OSError as error:
        return isinstance(error, FileExistsError)
    return True
