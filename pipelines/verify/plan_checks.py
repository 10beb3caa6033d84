"""The SQL of ``nextscale verify``: joins of the pack plan with the index and with the tokens."""

from collections.abc import Iterator
from typing import Any

import duckdb
import pyarrow as pa

from nextscale.infra.schema import uniform_sql
from nextscale.infra.sql.queries import scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.pipelines.pack.selection import count_copies, scan_documents
from nextscale.pipelines.pack.spec import PackComponent, PackPhase

COMPARE_WITH_INDEX = """
    WITH planned AS (
        SELECT
            pack,
            {'documents': count(*), 'tokens': sum(num_tokens)::BIGINT,
                'loss': sum(num_loss)::BIGINT, 'pairs': sum(num_pairs)::BIGINT} AS counts
        FROM plan
        WHERE pack IS NOT NULL
        GROUP BY pack
    ),
    indexed AS (
        SELECT
            pack,
            {'documents': num_documents::BIGINT, 'tokens': num_tokens,
                'loss': num_loss, 'pairs': num_pairs} AS counts
        FROM packs
    )
    SELECT format(
        'pack {}: the plan has {}, the index has {}',
        pack,
        coalesce(planned.counts::VARCHAR, 'no documents'),
        coalesce(indexed.counts::VARCHAR, 'no such pack')
    )
    FROM planned
    FULL JOIN indexed USING (pack)
    WHERE planned.counts IS DISTINCT FROM indexed.counts
        -- `forget` may have removed all documents of a pack
        AND (planned.counts IS NOT NULL OR indexed.counts.documents > 0)
    ORDER BY pack
"""

# A quota may leave out documents, so that only surplus copies are errors there.
COMPARE_WITH_TOKENS = """
    WITH planned AS (
        SELECT component, part, token_row, doc_id, count(*) FILTER (piece = 0) AS copies
        FROM plan
        WHERE pack IS NOT NULL OR reason IS NOT NULL
        GROUP BY ALL
    )
    SELECT if(
        documents.copies IS NULL,
        format('document {}: in the plan, but missing or failed in the tokens', doc_id),
        format(
            'document {}: the plan has {} copies, expected {}',
            doc_id, coalesce(planned.copies, 0), documents.copies
        )
    )
    FROM planned
    FULL JOIN documents USING (component, part, token_row, doc_id)
    WHERE documents.copies IS NULL
        OR planned.copies > documents.copies
        OR (NOT $has_quota AND coalesce(planned.copies, 0) < documents.copies)
    ORDER BY doc_id
"""

FIND_UNPACKED = """
    SELECT format('document {}: it is not in any pack', doc_id)
    FROM documents
    ANTI JOIN plan USING (doc_id)
    WHERE copies > 0 AND NOT $has_quota
    ORDER BY doc_id
"""


def create_views(
    con: duckdb.DuckDBPyConnection, storage: Storage, phase: PackPhase, index: pa.Table
) -> bool:
    """Create the views ``plan``, ``packs`` (the index) and ``documents`` (see `_documents`).

    Returns whether the packs were written from several versions of the tokens.
    """
    record = records.load_record(storage, phase.table)
    assert record is not None
    con.execute(f"CREATE VIEW plan AS FROM {scan_files(storage, record.metadata['plan'])}")
    con.register("packs", index)
    selects = [_documents(con, storage, *item) for item in enumerate(phase.components)]
    con.execute(f"CREATE VIEW documents AS {' UNION ALL '.join(selects)}")
    planned = [component["versions"] for component in record.metadata["components"]]
    current = [[table.version for table in component.tables] for component in phase.components]
    return len(record.parts) > 1 or planned != current


def compare_plan(
    con: duckdb.DuckDBPyConnection, phase: PackPhase, is_appended: bool
) -> Iterator[str]:
    """Yield an error for each difference between the plan and the index, or the tokens.

    If packs were written from several versions of the tokens, only missing documents are errors.
    """
    has_quota = len(phase.components) > 1 or phase.num_tokens is not None
    compare_with_tokens = FIND_UNPACKED if is_appended else COMPARE_WITH_TOKENS
    for query, parameters in (
        (COMPARE_WITH_INDEX, {}),
        (compare_with_tokens, {"has_quota": has_quota}),
    ):
        result = con.execute(query, parameters)
        while row := result.fetchone():
            yield row[0]


def sample_plan(con: duckdb.DuckDBPyConnection, size: int, seed: int) -> list[dict[str, Any]]:
    """Return ``size`` packed rows of the plan with the shard, offset and length of their packs."""
    rows = con.sql(f"""
        SELECT plan.*, packs.shard, packs."offset", packs.length
        FROM plan
        JOIN packs ON packs.pack = plan.pack
        ORDER BY {uniform_sql("doc_id", seed)}, copy, piece
        LIMIT {size}
    """)
    return rows.to_arrow_table().to_pylist()


def _documents(
    con: duckdb.DuckDBPyConnection, storage: Storage, number: int, component: PackComponent
) -> str:
    """Return SQL for the documents of a component, with the number of copies over all epochs."""
    count_copies(con, storage, component, number)
    return f"""
        SELECT
            {number} AS component, part, token_row, doc_id,
            coalesce(copies, 1) * {component.copies * component.max_epochs} AS copies
        FROM ({scan_documents(storage, component, "doc_id")})
        LEFT JOIN copies_{number} USING (part, token_row)
    """
