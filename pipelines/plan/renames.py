"""Count the vanished samples whose content remains under another id, as after moving files."""

from collections.abc import Sequence

import duckdb
import pyarrow as pa

from nextscale.infra.schema import CONTENT_HASHES, PATH_HASH_PREFIX
from nextscale.infra.sql.contents import select_contents
from nextscale.infra.sql.queries import scan
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.infra.tables.stored_files import list_stored_files
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.engine.unit_reader import split_batches
from nextscale.pipelines.plan.fates import Fate, State
from nextscale.pipelines.plan.losses import Output
from nextscale.pipelines.plan.sampled_rows import MAX_ROWS
from nextscale.pipelines.sources.contents import identify_contents
from nextscale.pipelines.sources.read import load_order, read_media
from nextscale.pipelines.sources.source import Source

BATCH_ROWS = 64
# A placeholder that has overwritten several files does not make one the new name of another.
_WITHOUT_PLACEHOLDERS = f"""
    WITH changed AS (
        FROM (
            SELECT DISTINCT sample_id, content_hash FROM all_contents
            WHERE NOT starts_with(content_hash, '{PATH_HASH_PREFIX}')
        ) QUALIFY count(*) OVER (PARTITION BY sample_id) > 1
    ), placeholders AS (
        FROM changed QUALIFY count(*) OVER (PARTITION BY content_hash) > 1
    )
    FROM all_contents ANTI JOIN placeholders USING (sample_id, content_hash)
"""


def count_renamed(
    con: duckdb.DuckDBPyConnection,
    storage: Storage,
    output: Output,
    after: State,
    unscored: Sequence[tuple[Source, TableRecord]],
) -> int:
    """Return how many deleted samples of an output have their content in another sample.

    Args:
        con: The connection that has the result of `fates.compare`.
        storage: The workspace.
        output: What would lose the samples.
        after: The state after the run.
        unscored: The sources whose samples may not have hashes yet, with their tables.
    """
    con.execute(f"CREATE OR REPLACE TEMP VIEW all_contents AS {_select_all_contents(storage)}")
    con.execute(f"CREATE OR REPLACE TEMP TABLE contents AS {_WITHOUT_PLACEHOLDERS}")
    deleted = f"FROM fates WHERE was_kept AND fate = '{Fate.DELETED}'"
    # A clip that is cut differently still has its footage.
    [(count,)] = con.execute(f"""
        SELECT count(DISTINCT old.sample_id)
        FROM (FROM contents SEMI JOIN ({deleted}) USING (sample_id)) AS old
        SEMI JOIN (FROM contents SEMI JOIN ({after.kept}) USING (sample_id)) AS new
        ON old.content_hash = new.content_hash
            AND coalesce(old.start_s < new.end_s, true) AND coalesce(new.start_s < old.end_s, true)
    """).fetchall()
    estimates = (_estimate_unscored(con, storage, output, after, *item) for item in unscored)
    return round(count / output.fraction + sum(estimates))


def _select_all_contents(storage: Storage) -> str:
    """Return a query for the hashes of whole samples, including those that are gone."""
    tables = [Tables.SAMPLES.of(source) for source in storage.names(Tables.SAMPLES)]
    for source in storage.names(Tables.SCORES):
        groups = storage.names(Tables.SCORES.of(source))
        tables += [Tables.SCORES.of(source, group) for group in groups]
    groups_of_files = (files for table in tables for files in list_stored_files(storage, table))
    queries = (select_contents(storage, files) for files in groups_of_files if files.paths)
    columns = "sample_id, content_hash, start_s, end_s"
    return " UNION ALL ".join(
        f"SELECT {columns} FROM ({query}) WHERE is_whole" for query in queries if query
    )


def _estimate_unscored(
    con: duckdb.DuckDBPyConnection,
    storage: Storage,
    output: Output,
    after: State,
    source: Source,
    samples: TableRecord,
) -> float:
    """Read some samples without a hash, and estimate how many of all replace an absent one."""
    unhashed = f"""
        {scan(storage, samples)} ANTI JOIN contents USING (sample_id)
        SEMI JOIN ({after.present}) USING (sample_id) WHERE error IS NULL
    """
    [(num_unhashed,)] = con.execute(f"SELECT count(*) FROM {unhashed}").fetchall()
    if not num_unhashed:
        return 0.0
    rows = con.sql(f"FROM {unhashed} ORDER BY sample_id LIMIT {MAX_ROWS}").to_arrow_table()
    [hashes] = parallel_map(_hash_samples, [(storage, source, rows)])
    con.register("hashed", pa.table({"content_hash": pa.array(hashes, pa.string())}))
    [(count,)] = con.execute(f"""
        SELECT count(DISTINCT sample_id) FROM contents SEMI JOIN hashed USING (content_hash)
        SEMI JOIN ({output.ids_sql}) USING (sample_id)
        ANTI JOIN ({after.present}) USING (sample_id)
    """).fetchall()
    return float(count * num_unhashed / len(rows))


def _hash_samples(storage: Storage, source: Source, rows: pa.Table) -> list[str]:
    """Return the hash of each of some samples that can be read."""
    hashes = []
    for batch in split_batches(load_order(rows), BATCH_ROWS):
        loaded = identify_contents(storage, source, read_media(source, batch))
        contents = loaded[CONTENT_HASHES.name].to_pylist()
        hashes += [items[0]["content_hash"] for items in contents if items]
    return hashes
