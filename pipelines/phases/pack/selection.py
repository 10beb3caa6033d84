"""Count the documents to pack, their copies and their cost, before the manifest is written.

DuckDB reads the columns without segments once. All sums are integers, so that the budget does not
depend on the number of threads or the order of rows.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import duckdb
import numpy as np
from numpy.typing import NDArray

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import uniform_sql
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import scan, scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.packing.cost import Coefficients, cost
from nextscale.packing.slices import COUNTS
from nextscale.packing.strategies import Packing, pack_budget
from nextscale.pipelines.phases.pack.spec import PackComponent, group_parts

GROUPED_ROWS = 1 << 21  # rows that DuckDB joins or groups at a time, because it does so in memory


@dataclass(frozen=True)
class Totals:
    """Totals of one epoch of a component. The sums include all copies."""

    max_copies: int  # of one document
    num_tokens: int
    num_loss: int
    num_pairs: int
    max_cost: float  # of a document within the token cap; 0 if there is none


def count_copies(
    con: duckdb.DuckDBPyConnection, storage: Storage, component: PackComponent, number: int
) -> None:
    """Create the table ``copies_<number>`` with the documents whose number of copies is not 1.

    Its columns are part, token_row and copies. The copies of a sample are the product over all
    decisions, and 0 if it has none any more. Those of a document are the minimum over its samples.
    Both sides of the join are split into buckets by sample, and the result into ranges of parts
    (see `GROUPED_ROWS`).
    """
    columns = "(part INTEGER, token_row INTEGER, copies BIGINT)"
    con.execute(f"CREATE TABLE copies_{number} {columns}")
    if not (component.all_decisions or component.held_out or component.subset):
        return
    if not component.tokens.parts:
        return
    num_rows = sum(record.num_rows for record in (component.tokens, *component.all_decisions))
    num_buckets = max(1, num_rows // GROUPED_ROWS)
    samples = scan_documents(storage, component, "unnest(sample_ids) AS sample_id")
    factors = [f"SELECT sample_id, copies FROM {scan(storage, r)}" for r in component.all_decisions]
    for record in component.held_out:
        left_out = scan(storage, record)
        if component.is_validation:
            left_out = (
                f"samples ANTI JOIN (FROM {left_out} WHERE role = 'validation') USING (sample_id)"
            )
        factors.append(f"SELECT sample_id, 0 AS copies FROM {left_out}")
    if subset := component.subset:
        first = scan_documents(storage, component, "sample_ids[1] AS sample_id")
        is_outside = f"{uniform_sql('sample_id', subset.seed)} >= '{subset.limit!r}'::DOUBLE"
        factors.append(f"SELECT sample_id, 0 AS copies FROM ({first}) WHERE {is_outside}")
    decisions = " UNION ALL ".join(factors)
    for name, query in (("samples", samples), ("decisions", decisions)):
        con.execute(f"""
            CREATE TABLE {name} AS
            SELECT *, (hash(sample_id) % {num_buckets})::INTEGER AS bucket
            FROM ({query})
            ORDER BY bucket
        """)
    con.execute(f"CREATE TABLE unsorted {columns}")
    for bucket in range(num_buckets):
        con.execute(f"""
            INSERT INTO unsorted
            SELECT part, token_row, coalesce(copies, {0 if component.all_decisions else 1})
            FROM (FROM samples WHERE bucket = {bucket})
            LEFT JOIN (
                SELECT sample_id, product(copies)::BIGINT AS copies
                FROM decisions
                WHERE bucket = {bucket}
                GROUP BY sample_id
            ) USING (sample_id)
        """)
    con.execute("CREATE TABLE sorted AS FROM unsorted ORDER BY part, token_row")
    for parts in group_parts(component.tokens, GROUPED_ROWS):
        con.execute(f"""
            INSERT INTO copies_{number}
            SELECT part, token_row, min(copies)
            FROM sorted
            WHERE part BETWEEN {parts.start} AND {parts.stop - 1}
            GROUP BY part, token_row
            HAVING min(copies) <> 1
            ORDER BY part, token_row
        """)
    for name in ("samples", "decisions", "unsorted", "sorted"):
        con.execute(f"DROP TABLE {name}")


def has_documents(storage: Storage, component: PackComponent, token_cap: int) -> bool:
    """Return whether a component has a copy of a document with at most ``token_cap`` tokens."""
    with catalog.connect(storage, *catalog.machine_limits(), views=False) as con:
        count_copies(con, storage, component, 0)
        first = con.sql(f"""
            FROM ({scan_documents(storage, component, "num_tokens")})
            ANTI JOIN (FROM copies_0 WHERE copies = 0) USING (part, token_row)
            WHERE num_tokens <= {token_cap} LIMIT 1
        """)
        return bool(first.fetchall())


def leave_out_packed(
    con: duckdb.DuckDBPyConnection, storage: Storage, component: PackComponent, earlier: TableRecord
) -> int:
    """Set the copies of documents in ``earlier`` packs to 0. Returns the number of other documents.

    ``component`` is the only one of its packs, and `count_copies` has counted its copies.
    """
    plan = scan_files(storage, earlier.metadata["plan"])
    con.execute(f"CREATE TABLE planned AS SELECT DISTINCT doc_id FROM {plan}")
    con.execute(f"""
        CREATE TABLE packed AS
        SELECT part, token_row
        FROM ({scan_documents(storage, component, "doc_id")})
        SEMI JOIN planned USING (doc_id)
    """)
    con.execute("DROP TABLE planned")
    con.execute("""
        CREATE OR REPLACE TABLE copies_0 AS
        SELECT part, token_row, copies FROM copies_0 ANTI JOIN packed USING (part, token_row)
        UNION ALL
        SELECT part, token_row, 0::BIGINT FROM packed
        ORDER BY part, token_row
    """)
    [(num_new,)] = con.execute(f"""
        SELECT count(*)
        FROM ({scan_documents(storage, component, "doc_id")})
        ANTI JOIN (FROM copies_0 WHERE copies = 0) USING (part, token_row)
    """).fetchall()
    con.execute("DROP TABLE packed")
    return int(num_new)


def read_copies(
    con: duckdb.DuckDBPyConnection, component: PackComponent, number: int, part: int
) -> NDArray[np.int64]:
    """Return the number of copies of each row in a part of the tokens, from `count_copies`."""
    copies = np.ones(component.tokens.parts[part].num_rows, np.int64)
    rows = con.execute(f"SELECT token_row, copies FROM copies_{number} WHERE part = {part}")
    changed = rows.fetchnumpy()
    copies[changed["token_row"]] = changed["copies"]
    return copies * component.copies


def add_up(
    con: duckdb.DuckDBPyConnection,
    storage: Storage,
    component: PackComponent,
    number: int,
    packing: Packing,
    coefficients: Coefficients,
) -> Totals:
    """Return the totals of a component, whose copies `count_copies` has counted.

    Raises ConfigError if the component does not have any documents, or any copies of them.
    """
    parameters = {
        "token": coefficients.per_token,
        "pair": coefficients.per_pair,
        "loss": coefficients.per_loss,
        "cap": packing.token_cap,
    }
    sums = ", ".join(f"coalesce(sum({name}::HUGEINT * copies), 0)" for name in COUNTS)
    rows = []
    for parts in group_parts(component.tokens, GROUPED_ROWS):
        is_in_parts = f"part BETWEEN {parts.start} AND {parts.stop - 1}"
        # The cost has the order of `packing.cost.cost`, so that both are equal to the last bit.
        rows += con.execute(
            f"""
            SELECT
                count(*),
                coalesce(max(copies), 0),
                {sums},
                coalesce(max(num_tokens * $token + num_pairs * $pair + num_loss * $loss)
                    FILTER (num_tokens <= $cap AND copies > 0), 0)
            FROM (
                SELECT documents.*, coalesce(copies, 1) AS copies
                FROM ({scan_documents(storage, component, ", ".join(COUNTS), parts)}) AS documents
                LEFT JOIN (FROM copies_{number} WHERE {is_in_parts}) USING (part, token_row)
            )
            """,
            parameters,
        ).fetchall()
    if not any(num_documents for num_documents, *_ in rows):
        tasks = f" of task {' or '.join(component.tasks)}" if component.tasks else ""
        raise ConfigError(
            f"{component.tokens.table} has no documents{tasks} to pack: run `nextscale stats`"
        )
    _, max_copies, tokens, loss, pairs, max_cost = zip(*rows, strict=True)
    if not max(max_copies) and component.is_validation:
        raise ConfigError(f"{component.name}: `hold_out` selects none of its documents: raise it")
    if not max(max_copies) and component.where:
        raise ConfigError(f"component {component.name}: `where` leaves no document: relax it")
    if not max(max_copies):
        raise ConfigError(
            f"{component.name}: the decisions leave no copy of any document: relax `balance`"
        )
    copies = component.copies
    num_tokens, num_loss, num_pairs = (copies * int(sum(n)) for n in (tokens, loss, pairs))
    return Totals(copies * max(max_copies), num_tokens, num_loss, num_pairs, max(max_cost))


def mixture_budget(
    components: Sequence[PackComponent],
    totals: Sequence[Totals],
    packing: Packing,
    coefficients: Coefficients,
) -> float:
    """Return the `pack_budget` at the mean cost per token of the mixture."""
    weight = math.fsum(component.share for component in components)
    per_token = [
        component.share
        * float(cost(total.num_tokens, total.num_loss, total.num_pairs, coefficients))
        / total.num_tokens
        for component, total in zip(components, totals, strict=True)
    ]
    max_cost = max(total.max_cost for total in totals)
    return pack_budget(math.fsum(per_token) / weight, max_cost, packing)


def scan_documents(
    storage: Storage, component: PackComponent, columns: str, parts: range | None = None
) -> str:
    """Return SQL for the documents of a component, with their part and row in the tokens table."""
    parts = parts or range(len(component.tokens.parts))
    files = scan_files(storage, [component.tokens.path(part) for part in parts])
    return f"""
        SELECT
            file_index::INTEGER + {parts.start} AS part,
            file_row_number::INTEGER AS token_row,
            {columns}
        FROM {files}
        WHERE {component.row_filter}
    """
