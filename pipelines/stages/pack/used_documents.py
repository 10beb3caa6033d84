"""Find the documents that earlier packs or a training run have used, for a mixture's ``exclude``.

A document counts as used if one of its samples was used, by whichever recipe or task. So it does if
a sample has the content or the image of a used one, or is its duplicate in the same dataset. The
ids come from the earlier plans and traces whenever a plan is written. They are not stored again, so
a takedown has no further copy to reach.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace

import duckdb
import numpy as np
import pyarrow as pa

from nextscale.infra.sql import catalog, databases
from nextscale.infra.sql.queries import literal, scan, scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.pipelines.decisions.copies import (
    find_copies,
    list_earlier_files,
    open_files,
    open_images,
    select_hashed,
)
from nextscale.pipelines.engine.table import load_existing, load_input
from nextscale.pipelines.stages.pack.blocks import Block, split_blocks
from nextscale.pipelines.stages.pack.packed_versions import list_version_files
from nextscale.pipelines.stages.pack.selection import scan_documents
from nextscale.pipelines.stages.pack.spec import PackComponent, UsedDocuments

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
    return "contents training_samples" if has_runs else "contents"


def find_used(
    con: duckdb.DuckDBPyConnection,
    storage: Storage,
    used: Sequence[UsedDocuments],
    component: PackComponent,
) -> None:
    """Create the table `USED` with the ``doc_id`` of a component's used documents.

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
    if own_scores:
        # Packs still have the samples that have since left their source, or whose file has changed.
        scores = select_hashed(catalog.records(storage, {Tables.SCORES}))
        earlier = open_files(storage, list_earlier_files(storage, scores))
        wanted = (open_images(storage, scores) | earlier).where(_IS_USED)
        pairs = find_copies(con, wanted, open_images(storage, own_scores).where(f"NOT {_IS_USED}"))
        ids = pa.array([id_ for _, id_ in pairs], pa.string())
        con.register("copies", pa.table({"sample_id": ids}))
        queries.append("FROM copies")

    tokens = scan(storage, component.tokens)
    con.execute(f"""
        CREATE TEMP TABLE {USED} AS
        SELECT doc_id FROM (SELECT doc_id, unnest(sample_ids) AS sample_id FROM {tokens})
        SEMI JOIN ({" UNION ALL ".join(queries)}) USING (sample_id)
    """)


def _used_samples_sql(storage: Storage, source: UsedDocuments) -> str:
    """Return a query for the ``sample_id`` of each sample in earlier packs or steps."""
    if source.until_step is not None:
        return (
            "SELECT sample_id FROM training_samples "
            f"WHERE training_run = {literal(source.name)} AND step <= {source.until_step}"
        )
    packs = load_existing(storage, source.name)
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
        con.execute(f"CREATE TEMP TABLE unused AS {query}")
        for block in split_blocks(component):
            last_part = block.first_part + len(block.component.tokens.parts) - 1
            rows = con.sql(
                f"FROM unused WHERE part BETWEEN {block.first_part} AND {last_part}"
            ).to_arrow_table()
            part_starts = block.part_starts[rows["part"].to_numpy() - block.first_part]
            row = part_starts + rows["token_row"].to_numpy()
            yield block, pa.table({"row": row, "first_repeat": np.zeros_like(row)})
