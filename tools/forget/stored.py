"""What a workspace stores about samples, in any version of its tables and in its exports.

A takedown cannot select from the current tables alone, because older versions, packs and exports
may still contain a sample that these tables no longer show. `open_stored` adds two views:

    stored_samples     the rows of `samples` in all versions, with the column `_is_current`
    stored_contents    the same for `contents`, with the column `is_current`
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import duckdb
import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import SAMPLES
from nextscale.infra.sql import catalog, databases
from nextscale.infra.sql.contents import current_content_files, select_contents
from nextscale.infra.sql.queries import literal, quote, scan_files
from nextscale.infra.sql.results import score_names
from nextscale.infra.store.part_files import without_media
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten, former_samples
from nextscale.infra.tables.exports import list_exports, list_shard_lists
from nextscale.infra.tables.names import Tables, Trait, parse_table
from nextscale.infra.tables.own_files import own_parquet_files
from nextscale.infra.tables.records import TableRecord, load_versions
from nextscale.infra.tables.stored_files import Files, list_stored_files, split_files
from nextscale.pipelines.stages.pack.packed_versions import VERSIONS

_KINDS = frozenset({*Tables.having(Trait.KEEPS_FORMER_ROWS), Tables.LABELS})
READ_NOW = "contents_read_now"
"""The table whose rows are added to ``stored_contents``, for samples that no run has read."""


@dataclass(frozen=True)
class Stored:
    """A connection with the views of this module, and the files that describe samples."""

    con: duckdb.DuckDBPyConnection
    storage: Storage
    current: list[Files]  # The current versions of samples, scores and captions.
    earlier: list[Files]  # The other files of these tables (see `_list_namesake_scores`).

    def has_view(self, name: str) -> bool:
        return bool(self.con.execute("FROM duckdb_views() WHERE view_name = ?", [name]).fetchall())

    def select_rows(self, sql: str, **lists: Iterable[str]) -> list[tuple[Any, ...]]:
        """Return the rows of a query, in which each keyword names a table with its strings."""
        for name, values in lists.items():
            self.con.register(name, pa.table({"value": pa.array(sorted(values), pa.string())}))
        return self.con.execute(sql).fetchall()

    def select(self, sql: str, **lists: Iterable[str]) -> frozenset[str]:
        """Return the values of a query with one column, except for null (see `select_rows`)."""
        return frozenset(value for (value,) in self.select_rows(sql, **lists) if value is not None)


@contextmanager
def open_stored(storage: Storage, query: str = "", dataset: str = "") -> Iterator[Stored]:
    """Open a workspace with the views of this module.

    Args:
        storage: The workspace.
        query: SQL that names any further views to create.
        dataset: If recipes with different settings share a table, this dataset's one is current.

    Raises:
        ConfigError: The workspace has no samples.
    """
    query = f"samples videos duplicates {query}"
    with catalog.connect(storage, *databases.machine_limits(), query=query, dataset=dataset) as con:
        files = list_files(storage, *_KINDS)
        records = catalog.records(storage, _KINDS, dataset=dataset)
        current, others = split_files(files, _list_paths(records))
        _, earlier = split_files(others, _list_namesake_scores(storage, dataset))
        stored = Stored(con, storage, current, earlier)
        if not stored.has_view("samples"):
            raise ConfigError(f"{storage.path()} does not contain any samples: check the workspace")
        _create_samples_view(stored)
        _create_contents_view(stored, files)
        yield stored


def list_files(storage: Storage, *kinds: Tables) -> list[Files]:
    """Return the files of all tables of these kinds, in all their versions."""
    tables = catalog.table_paths(storage, set(kinds))
    return [files for table in tables for files in list_stored_files(storage, table)]


def _list_paths(records: Iterable[TableRecord]) -> set[str]:
    return {path for record in records for path in record.paths()}


def _list_namesake_scores(storage: Storage, dataset: str) -> set[str]:
    """Return the files in which other datasets give the scores of ``dataset`` another meaning."""
    own = {
        record.table: record
        for record in catalog.records(storage, {Tables.SCORES}, dataset=dataset)
    }
    tables = catalog.table_paths(storage, {Tables.DECISIONS})
    paths = set()
    for other in {parse_table(table).name for table in tables} - {dataset}:
        for record in catalog.records(storage, {Tables.SCORES}, dataset=other):
            own_record = own[record.table]
            has_own_names = set(score_names(record)).issubset(score_names(own_record))
            if has_own_names and record.row_spec != own_record.row_spec:
                versions = load_versions(storage, record.table).values()
                paths |= _list_paths(old for old in versions if old.row_spec == record.row_spec)
    return paths


def _create_samples_view(stored: Stored) -> None:
    """Create the view ``stored_samples``. It leaves out the tombstones of earlier takedowns."""
    selects = ["SELECT *, true AS _is_current FROM samples"]
    # The old position of a row in its source is not shown, because another row may have it now.
    names = (name for name in SAMPLES.names if name not in former_samples.POSITIONS)
    columns = ", ".join(map(quote, names))
    for files in stored.earlier:
        if Tables.SAMPLES.includes(files.paths[0]):
            rows = scan_files(stored.storage, files.paths)
            selects.append(f"SELECT {columns}, false AS _is_current FROM {rows}")
    # If a run has stopped at its joins, new samples are only stored in the index before them. All
    # others must be judged with their joined fields.
    joined_ids = [f"SELECT sample_id FROM ({select})" for select in selects]
    unjoined = list_files(stored.storage, Tables.UNJOINED)
    for files in list_files(stored.storage, Tables.LINKS, Tables.VIDEOS) if unjoined else ():
        joined_ids.append(f"SELECT sample_id FROM {scan_files(stored.storage, files.paths)}")
    for files in unjoined:
        rows = scan_files(stored.storage, files.paths)
        rows += f" ANTI JOIN ({' UNION ALL '.join(joined_ids)}) USING (sample_id)"
        selects.append(f"SELECT {columns}, false AS _is_current FROM {rows}")
    stored.con.execute(f"""
        CREATE VIEW stored_samples AS FROM ({" UNION ALL BY NAME ".join(selects)})
        WHERE NOT starts_with(key, {literal(forgotten.TOMBSTONE)})
    """)


def _create_contents_view(stored: Stored, files: list[Files]) -> None:
    """Create the view ``stored_contents`` from all files of samples and scores."""
    storage = stored.storage
    kinds = {Tables.SAMPLES, Tables.SCORES}
    current = current_content_files(storage, catalog.records(storage, kinds))
    with_hashes = [group for group in files if any(kind.includes(group.paths[0]) for kind in kinds)]
    _, earlier = split_files(with_hashes, {path for group in current for path in group.paths})

    selects = []
    for is_current, groups in ((True, current), (False, earlier)):
        queries = filter(None, (select_contents(storage, group) for group in groups))
        selects += [f"SELECT *, {is_current} AS is_current FROM ({sql})" for sql in queries]
    stored.con.execute(f"CREATE TEMP TABLE {READ_NOW} AS FROM ({selects[0]}) LIMIT 0")
    selects.append(f"FROM {READ_NOW}")
    stored.con.execute(f"CREATE TEMP VIEW stored_contents AS {' UNION ALL '.join(selects)}")


def list_document_files(storage: Storage, table: str) -> list[str]:
    """Return the files that have the ``sample_ids`` of a table of documents, tokens or packs."""
    files = own_parquet_files(storage, table)
    if Tables.PACKS.includes(table):
        return [path for path in files if path.split("/")[-2] == VERSIONS]
    listed = set(files)
    return [path for path in files if without_media(path) not in listed]


def read_exported_ids(export: Storage) -> pa.RecordBatchReader:
    """Return a stream with the column ``sample_id`` of all rows of an export."""
    tables = (export.read_table(path, ["sample_id"]) for path in list_shard_lists(export))
    batches = (batch for table in tables for batch in table.to_batches())
    return pa.RecordBatchReader.from_batches(pa.schema({"sample_id": pa.string()}), batches)


def select_copied_ids(
    con: duckdb.DuckDBPyConnection, storage: Storage, tables: Iterable[str]
) -> Iterator[tuple[str, str]]:
    """Yield the name of each table and export, with a query for the ``sample_id`` of its samples.

    ``tables`` have documents, tokens or packs. Run each query once, before taking the next.
    """
    for table in tables:
        files = list_document_files(storage, table)
        if files:
            yield table, f"SELECT unnest(sample_ids) AS sample_id FROM {scan_files(storage, files)}"
    for export in list_exports(storage):
        con.register("exported", read_exported_ids(export))  # DuckDB may only read the workspace.
        yield export.root.removeprefix(f"{storage.root}/"), "FROM exported"
