"""Remember the content of samples that have left the scores, so that a takedown still finds them.

A renamed file is a new sample, but tokens, packs and exports may contain it under its former id for
a long time. Only the scores connect this id with the file's hash. Before an old file of scores is
deleted, these two columns of its former samples are therefore copied to ``<table>/_former``.
"""

from collections.abc import Collection, Iterable

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.store.part_files import encode
from nextscale.infra.store.storage import Storage, content_digest
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import load_record

FORMER = "_former"
_COLUMNS = ["sample_id", "sha256"]


def save_former_samples(
    storage: Storage, table: str, deleted: Iterable[str], forgotten: Collection[str] = ()
) -> None:
    """Save the sample ids and file hashes that would be lost by deleting old score files.

    A takedown needs them to find a renamed file, which packs may contain under its former id.

    Args:
        storage: The workspace.
        table: Any table. Only score groups with the column ``sha256`` have former samples.
        deleted: The paths of the table's files that the caller is going to delete.
        forgotten: The ids of samples that must not be remembered.
    """
    # Files in _units hold a run's intermediate results, and are not parts of the table.
    parts = [path for path in deleted if "/_units/" not in path and path.endswith(".parquet")]
    if not (parts and Tables.SCORES.includes(table)):
        return

    record = load_record(storage, table)
    current_paths = record.paths() if record else []
    current_by_part_name = {_without_digest(path): path for path in current_paths}
    excluded = pa.array(forgotten, pa.string())

    for path in parts:
        if not _has_hashes(storage, path):
            continue
        rows = storage.read_table(path, _COLUMNS).drop_null()
        rows = rows.filter(pc.invert(pc.is_in(rows["sample_id"], excluded)))
        # Rows that the current version of the same part still contains need no copy.
        successor = current_by_part_name.get(_without_digest(path))
        if successor and _has_hashes(storage, successor):
            current_rows = storage.read_table(successor, _COLUMNS)
            rows = rows.join(current_rows, _COLUMNS, join_type="left anti")
        if len(rows):
            data = encode(rows.sort_by("sample_id").combine_chunks())
            storage.write(f"{table}/{FORMER}/{content_digest(data)}.parquet", data)


def _without_digest(path: str) -> str:
    """Return a part's file name without the trailing hash, so that all its versions match."""
    file_name = path.rpartition("/")[2]
    return file_name.rpartition("-")[0]


def _has_hashes(storage: Storage, path: str) -> bool:
    return "sha256" in storage.read_rows(path, []).column_names
