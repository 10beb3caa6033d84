"""Show the current parts in the folder of each table, for programs that do not read its record.

The files of all versions are in ``<table>/_parts`` and never move, so that running readers keep
them. At the end of a run, the table's folder gets a link to each part of the current version.
A program that reads the folder ``decisions/photos`` therefore finds each row once. nextscale itself
never reads the links.
"""

import os
import re
from contextlib import suppress

from nextscale.infra.schema import digest
from nextscale.infra.store.part_files import PARTS
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord

_NAME = re.compile(r"current\.[0-9]{5,}\.[0-9a-f]{12}\.parquet")
NOTICE = "read-this-table-through-catalog.sql.parquet"
"""A text file that replaces the links, so that readers fail with its name instead of wrong rows."""
_NOTICE_TEXT = (
    b"This folder cannot be read as a table. Use the views of WORKSPACE/catalog.sql.\n"
    b"If recipes with different settings share the table, use the view `results`, or else\n"
    b"`nextscale sql RECIPE`.\n"
)


def link_current_parts(storage: Storage, table: str, record: TableRecord | None) -> None:
    """Make the links in a table's folder point to the parts of its current version.

    A store without symbolic links gets `NOTICE` instead, because copies would double its size.
    ``record`` is None for a hidden or incomplete table, and for one that has no single current
    version because recipes share it. Such a table also gets the notice.
    """
    parts = record.parts if record else ()
    targets_by_link = {}
    for number, part in enumerate(parts):
        if part.file.startswith(f"{PARTS}/"):  # Packs are stored elsewhere, and get no links.
            part_hash = digest(part.file, part.version)[:12]
            targets_by_link[f"current.{number:05d}.{part_hash}.parquet"] = part.file

    # Outdated links are removed first, so that an interruption never leaves two versions.
    names = set(storage.names(table))
    existing_links = set(filter(_NAME.fullmatch, names))
    for name in existing_links - targets_by_link.keys():
        _remove(storage, f"{table}/{name}")

    # Without the notice, pandas would read a hidden or incomplete table as an empty one.
    lacks_links = record is None and PARTS in names
    for name in sorted(targets_by_link.keys() - existing_links):
        if not storage.is_local or not _link(
            targets_by_link[name], storage.path(f"{table}/{name}")
        ):
            lacks_links = True
            break

    if lacks_links and NOTICE not in names:
        storage.write(f"{table}/{NOTICE}", _NOTICE_TEXT)
    elif NOTICE in names and not lacks_links:
        _remove(storage, f"{table}/{NOTICE}")


def _remove(storage: Storage, path: str) -> None:
    """Remove a file, or a link whose target may be missing."""
    with suppress(FileNotFoundError):  # Another run may have removed it.
        storage.fs.rm_file(storage.path(path))


def _link(target: str, path: str) -> bool:
    """Create a symbolic link. Returns False if the file system does not support this."""
    try:
        os.symlink(target, path)
    except OSError as error:
        return isinstance(error, FileExistsError)
    return True
