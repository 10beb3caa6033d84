"""Find the documents that earlier packs or a training run have used, for a mixture's ``exclude``.

A document counts as used if one of its samples was used, by whichever recipe or task. So it does if
a sample has the content or an image of a used one, or is its duplicate in the same dataset. An
uncertain copy counts too, unless the override `keep` admits it. The ids come from the earlier
plans and traces whenever a plan is written. They are not stored again, so a takedown has no
further copy to reach.
"""

import logging
from collections.abc import Iterator, Sequence
from dataclasses import replace

import duckdb
import numpy as np
import pyarrow as pa

from nextscale.infra.plain_text import one_line
from nextscale.infra.sql import catalog, databases
from nextscale.infra.sql.queries import literal, scan, scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.tags import select_packs
from nextscale.operators.same_image import Verdict
from nextscale.pipelines.decisions.copies import MAX_SHARING, find_copies, select_kept_sql
from nextscale.pipelines.decisions.hashed_images import (
    Images,
    open_earlier_images,
    open_images,
    select_hashed,
)
from nextscale.pipelines.engine.table import load_existing, load_input
from nextscale.pipelines.stages.pack.blocks import Block, split_blocks
from nextscale.pipelines.stages.pack.packed_versions import list_version_files
from nextscale.pipelines.stages.pack.selection import scan_documents
from nextscale.pipelines.stages.pack.spec import PackComponent, UsedDocuments

logger = logging.getLogger(__name__)

MAX_NAMED = 20  # A warning names this many uncertain copies.
USED = "used_documents"
_IS_USED = "sample_id IN (FROM used_samples)"
_SAME_CONTENT = f"""
    SELECT sample_id FROM (FROM contents WHERE is_whole) AS a
    SEMI JOIN (FROM contents WHERE is_whole AND {_IS_USED}) AS b
    ON a.content_hash = b.content_hash AND a.start_s IS NOT DISTINCT FROM b.start_s
"""


def with_duplicates(storage: Storage, component: PackComponent) -> PackComponent:
    """Return a component with the tables of duplicates and of hashes behind its decisions."""
    records = {
        table: load_input(storage, decisions, table)
        for decisions in component.decisions
        for table in sorted(decisions.inputs)
        if parse_table(table).kind in (Tables.DUPLICATES, Tables.SCORES)
    }
    duplicates = [record for table, record in records.items() if Tables.DUPLICATES.includes(table)]
    scores = (record for table, record in records.items() if Tables.SCORES.includes(table))
    return replace(component, duplicates=(*duplicates, *select_hashed(scores)))


def list_views(used: Sequence[UsedDocuments]) -> str:
    """Return the names of the views that `find_used` reads."""
    has_runs = any(source.until_step is not None for source in used)
    return "contents samples training_samples" if has_runs else "contents samples"


def find_used(
    con: duckdb.DuckDBPyConnection,
    storage: Storage,
    used: Sequence[UsedDocuments],
    component: PackComponent,
) -> None:
    """Create the table `USED` with the ``doc_id`` of a component's used documents.

    ``is_copy`` is false for those that only have an uncertain copy.
    ``con`` must have the views of `list_views`.
    """
    used_samples = " UNION ALL ".join(_used_samples_sql(storage, source) for source in used)
    con.execute(f"CREATE TEMP TABLE used_samples AS SELECT DISTINCT * FROM ({used_samples})")
    queries = ["FROM used_samples"]
    if con.execute("FROM duckdb_views() WHERE view_name = 'contents'").fetchall():
        queries.append(_SAME_CONTENT)

    compared = component.duplicates or ()
    for record in compared:
        if Tables.DUPLICATES.includes(record.table):
            rows = f"(FROM {scan(storage, record)} WHERE group_size > 1)"
            used_rows = f"(FROM {rows} WHERE {_IS_USED})"
            queries.append(f'SELECT sample_id FROM {rows} SEMI JOIN {used_rows} USING ("group")')
    own_scores = [record for record in compared if Tables.SCORES.includes(record.table)]
    uncertain = ""
    if own_scores:
        _find_images(con, storage, component, open_images(storage, own_scores))
        queries.append("SELECT sample_id FROM used_images WHERE is_copy")
        uncertain = "UNION ALL SELECT sample_id, is_copy FROM used_images"

    tokens = scan(storage, component.tokens)
    con.execute(f"""
        CREATE TEMP TABLE {USED} AS
        SELECT doc_id, bool_or(is_copy) AS is_copy
        FROM (SELECT doc_id, unnest(sample_ids) AS sample_id FROM {tokens})
        JOIN (
            SELECT sample_id, true AS is_copy FROM ({" UNION ALL ".join(queries)}) {uncertain}
        ) USING (sample_id) GROUP BY doc_id
    """)


def _find_images(
    con: duckdb.DuckDBPyConnection, storage: Storage, component: PackComponent, images: Images
) -> None:
    """Create the table ``used_images`` with the samples that show a used image, or may show one."""
    # Packs still have the samples that have since left their source, or whose file has changed.
    scores = select_hashed(catalog.records(storage, {Tables.SCORES}))
    wanted = open_images(storage, scores) | (open_earlier_images(storage, scores) or Images())
    wanted = wanted.where(_IS_USED)
    searched = images.where(f"NOT {_IS_USED}")
    con.register("matches", find_copies(con, storage, wanted, searched))
    tables = (
        load_input(storage, decisions, table)
        for decisions in component.decisions
        for table in decisions.inputs
        if Tables.SAMPLES.includes(table)
    )
    con.execute(f"""
        CREATE TEMP TABLE used_images AS
        WITH originals AS (
            SELECT image AS original, min(sample_id) AS resembles FROM ({wanted.rows}) GROUP BY ALL
        ), pairs AS (
            FROM matches UNION ALL SELECT original, original, '{Verdict.COPY}' FROM originals
        ), found AS (
            FROM ({searched.rows}) JOIN pairs USING (image) JOIN originals USING (original)
            QUALIFY is_whole
                OR count(DISTINCT sample_id) OVER (PARTITION BY original) <= {MAX_SHARING}
        )
        SELECT sample_id, min(resembles) AS resembles,
            bool_or(verdict = '{Verdict.COPY}') AS is_copy
        FROM found GROUP BY ALL
        HAVING is_copy OR sample_id NOT IN ({select_kept_sql(storage, tables)})
    """)


def _name_uncertain(con: duckdb.DuckDBPyConnection) -> None:
    """Warn about the samples of ``used_images`` that only may show a used image."""
    if not con.execute("FROM duckdb_tables() WHERE table_name = 'used_images'").fetchall():
        return
    rows = con.execute(
        """
        SELECT coalesce(source || '/' || key, sample_id), resembles, count(*) OVER ()
        FROM used_images LEFT JOIN samples USING (sample_id) WHERE NOT is_copy ORDER BY ALL LIMIT ?
    """,
        [MAX_NAMED],
    ).fetchall()
    if rows:
        logger.warning(
            f"  `exclude` leaves out {rows[0][2]:,} samples as `{Verdict.UNCERTAIN}`: add the "
            "override `keep` for those that are other images"
        )
    for name, resembles, _ in rows:
        logger.warning(f"    {one_line(name)} resembles the used sample {resembles}")


def _used_samples_sql(storage: Storage, source: UsedDocuments) -> str:
    """Return a query for the ``sample_id`` of each sample in earlier packs or steps."""
    if source.until_step is not None:
        return (
            "SELECT sample_id FROM training_samples "
            f"WHERE training_run = {literal(source.name)} AND step <= {source.until_step}"
        )
    packs = load_existing(*select_packs(storage, source.name))
    plan = scan_files(storage, packs.metadata["plan"])
    files = [path for paths in list_version_files(storage, packs).values() for path in paths]
    return f"""
        SELECT unnest(sample_ids) AS sample_id FROM {scan_files(storage, files)}
        SEMI JOIN (SELECT doc_id FROM {plan} WHERE pack IS NOT NULL) USING (doc_id)
    """


def find_unused(
    storage: Storage, used: Sequence[UsedDocuments], component: PackComponent
) -> Iterator[tuple[Block, pa.Table]]:
    """Yield each block of a component, with the ``row`` and ``first_repeat`` of unused documents.

    The join runs once, and spills to disk.
    """
    query = f"""
        SELECT part, token_row FROM ({scan_documents(storage, component, "doc_id")})
        ANTI JOIN {USED} USING (doc_id)
        ORDER BY part
    """
    with catalog.connect(storage, *databases.machine_limits(), query=list_views(used)) as con:
        find_used(con, storage, used, component)
        _name_uncertain(con)
        con.execute(f"CREATE TEMP TABLE unused AS {query}")
        for block in split_blocks(component):
            last_part = block.first_part + len(block.component.tokens.parts) - 1
            rows = con.sql(
                f"FROM unused WHERE part BETWEEN {block.first_part} AND {last_part}"
            ).to_arrow_table()
            part_starts = block.part_starts[rows["part"].to_numpy() - block.first_part]
            row = part_starts + rows["token_row"].to_numpy()
            yield block, pa.table({"row": row, "first_repeat": np.zeros_like(row)})
