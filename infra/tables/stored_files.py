"""List all Parquet files of a table, whichever version they belong to."""

from collections import defaultdict
from collections.abc import Collection, Iterable
from typing import NamedTuple

import pyarrow as pa

from nextscale.infra.store.part_files import WITHOUT_MEDIA
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.own_files import own_parquet_files
from nextscale.infra.tables.records import load_record


class Files(NamedTuple):
    """Parquet files of one table that have the same columns, so that one scan can read them."""

    paths: list[str]
    columns: tuple[str, ...]


def list_stored_files(storage: Storage, table: str) -> list[Files]:
    """Return the files with rows of a table: of all versions, of killed runs, and former rows."""
    record = load_record(storage, table)
    current = record.paths() if record else []
    skipped = set(current)
    others = [
        path
        for path in own_parquet_files(storage, table)
        if path not in skipped and path.split("/")[-2] not in ("_files", WITHOUT_MEDIA)
    ]
    groups = group_by_schema(storage, others)
    if current:
        groups.append(Files(current, tuple(storage.read_rows(current[0], []).column_names)))
    return groups


def group_by_schema(storage: Storage, paths: Iterable[str]) -> list[Files]:
    """Group Parquet files by the names and types of their columns. This reads each footer."""
    paths_by_schema: dict[pa.Schema, list[str]] = defaultdict(list)
    for path in paths:
        paths_by_schema[storage.read_rows(path, []).schema].append(path)
    return [Files(group, tuple(schema.names)) for schema, group in paths_by_schema.items()]


def split_files(
    groups: Iterable[Files], chosen: Collection[str]
) -> tuple[list[Files], list[Files]]:
    """Divide groups of files into those whose path is in ``chosen``, and the others."""
    inside = []
    outside = []
    for paths, columns in groups:
        inside.append(Files([path for path in paths if path in chosen], columns))
        outside.append(Files([path for path in paths if path not in chosen], columns))
    return [files for files in inside if files.paths], [files for files in outside if files.paths]
