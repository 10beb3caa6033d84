"""Delete the former rows that no takedown needs any more (see `infra.tables.former_samples`)."""

import duckdb

from nextscale.infra.sql import catalog, databases
from nextscale.infra.sql.queries import scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.answer_files import list_readable
from nextscale.infra.tables.former_samples import FORMER, select_former, write_former_rows
from nextscale.infra.tables.names import Tables, Trait
from nextscale.infra.tables.own_files import own_parquet_files, parquet_files
from nextscale.infra.tables.records import load_record
from nextscale.infra.tables.stored_files import group_by_schema
from nextscale.tools.forget.exported_copies import ORIGINS
from nextscale.tools.forget.stored import list_files, select_copied_ids


def remove_former_rows(storage: Storage) -> None:
    """Delete the former rows that a table has again, or whose sample no other file contains.

    The caller must hold `leases.lock_workspace`.
    """
    former_by_table = {
        table: own_parquet_files(storage, f"{table}/{FORMER}")
        for table in catalog.table_paths(storage, Tables.having(Trait.KEEPS_FORMER_ROWS))
    }
    all_former = [path for paths in former_by_table.values() for path in paths]
    if not all_former:
        return

    with databases.borrow(storage, *databases.machine_limits()) as con:
        _collect_unused_ids(con, storage, all_former)
        for table, paths in former_by_table.items():
            record = load_record(storage, table)
            current = record.paths() if record else []
            written = []
            for files in group_by_schema(storage, paths):
                rows = f"FROM {scan_files(storage, files.paths)} ANTI JOIN unused USING (sample_id)"
                if current:
                    rows = select_former(con, f"({rows})", scan_files(storage, current))
                written += write_former_rows(con, storage, table, rows)
            for path in set(paths).difference(written):
                storage.remove(path)


def _collect_unused_ids(
    con: duckdb.DuckDBPyConnection, storage: Storage, former: list[str]
) -> None:
    """Create the temporary table ``unused`` with the ids that only the files ``former`` contain."""
    con.execute(
        f"CREATE TEMP TABLE unused AS SELECT DISTINCT sample_id FROM {scan_files(storage, former)}"
    )
    document_kinds = Tables.having(Trait.LISTS_DOCUMENTS)
    document_tables = catalog.table_paths(storage, document_kinds)
    for _, ids in select_copied_ids(con, storage, document_tables):
        con.execute(f"DELETE FROM unused WHERE sample_id IN ({ids})")

    # A takedown also needs a sample's former rows to reach what was read from its exports.
    for files in list_files(storage, Tables.SAMPLES):
        ids = f"SELECT unnest({ORIGINS}) FROM {scan_files(storage, files.paths)}"
        con.execute(f"DELETE FROM unused WHERE sample_id IN ({ids})")

    other_tables = catalog.table_paths(storage, set(Tables) - document_kinds)
    groups = [parquet_files(storage, table, "sample_id") for table in other_tables]
    for group in (*groups, list_readable(storage, ["sample_id"])):
        paths = sorted(set(group).difference(former))
        if paths:
            ids = f"SELECT sample_id FROM {scan_files(storage, paths)}"
            con.execute(f"DELETE FROM unused WHERE sample_id IN ({ids})")
