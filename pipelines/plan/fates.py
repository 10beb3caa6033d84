"""Compare two states of some samples. The plan, `stats --since` and the reports all ask `compare`.

Samples are compared by their ids, so growth hides no loss. A sample that is no longer kept is
*lost*, unless it was withdrawn, or has been displaced by one that has arrived.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple

import duckdb

from nextscale.infra.schema import FORGOTTEN
from nextscale.operators.image.blocklist import STAGE as BLOCKLIST

NO_IDS = "SELECT '' AS sample_id WHERE false"


class Fate(StrEnum):
    """What has become of a sample. It only has one fate, and most samples have none."""

    ADDED = "added"  # It is new in the sources.
    DELETED = "deleted"  # The sources no longer have it.
    REPLACED = "replaced"  # It has other content under its name.
    REJECTED = "newly rejected"  # This includes the samples that fail.
    KEPT = "newly kept"
    RECAPTIONED = "recaptioned"
    DISPLACED = "displaced"  # An arrival has its place in a ranking, a quota or among duplicates.
    WITHDRAWN = "withdrawn"  # A takedown or a blocklist has removed it.


@dataclass(frozen=True)
class State:
    """Queries for the column ``sample_id``, which say what is known about some samples."""

    present: str  # The sources have these samples.
    kept: str  # An output has these samples.
    reasons: tuple[str, ...] = ()  # These have the ``reason`` why a sample is out. The first wins.
    # These samples are only out because of others. A duplicate has the id of its ``original``.
    outranked: tuple[str, ...] = ()
    waived: str = NO_IDS  # These are already displaced, and only kept because packs have them.
    erased: str = ""  # These rows stand for the samples that takedowns have since erased from it.
    contents: str = ""  # It has a ``value`` that identifies what each sample contains.
    captions: str = ""  # It has each sample's caption as its ``value``.


class Count(NamedTuple):
    """The number of samples with a fate."""

    total: int = 0
    num_kept: int = 0  # These are kept in either state.


def union(queries: Iterable[str]) -> str:
    """Return a query for the ids of any of some queries."""
    return " UNION ALL ".join(f"SELECT sample_id FROM ({query})" for query in (NO_IDS, *queries))


def combine(states: Sequence[State]) -> State:
    """Return the state of an output that takes the samples of several others."""
    return State(
        union(state.present for state in states),
        union(state.kept for state in states),
        tuple(query for state in states for query in state.reasons),
        tuple(query for state in states for query in state.outranked),
    )


def compare(
    con: duckdb.DuckDBPyConnection,
    before: State,
    after: State,
    condition: str = "true",
    *,
    has_new_rules: bool = False,
) -> dict[Fate, Count]:
    """Count each fate, and leave the samples that have one in the table ``fates``.

    Its columns are ``sample_id``, ``fate``, ``was_kept``, ``is_kept`` and ``reason``.

    Args:
        con: The connection in which the queries of both states work.
        before: The earlier state.
        after: The later state.
        condition: SQL over ``sample_id`` that selects the compared samples.
        has_new_rules: Whether the user has changed the rules. Any newly kept sample has then
            arrived. Otherwise, it takes a new sample in the sources to displace one.
    """
    sets = (before.present, before.kept, after.present, after.kept)
    members = " UNION ALL ".join(
        f"SELECT sample_id, {number} AS list FROM ({query}) WHERE {condition}"
        for number, query in enumerate(sets)
    )
    con.execute(f"""
        CREATE OR REPLACE TEMP TABLE fates AS
        SELECT sample_id, was_kept, is_kept, NULL::VARCHAR AS reason,
            CASE WHEN NOT was_present THEN '{Fate.ADDED}' WHEN NOT is_present THEN '{Fate.DELETED}'
                WHEN was_kept THEN '{Fate.REJECTED}' ELSE '{Fate.KEPT}' END AS fate
        FROM (
            SELECT sample_id, bool_or(list < 2) AS was_present, bool_or(list = 1) AS was_kept,
                bool_or(list >= 2) AS is_present, bool_or(list = 3) AS is_kept
            FROM ({members}) GROUP BY sample_id
        ) WHERE was_present <> is_present OR was_kept <> is_kept
    """)
    if con.execute("FROM fates WHERE was_kept LIMIT 1").fetchall():
        _add_reasons(con, after)
        _find_displaced(con, before, after, has_new_rules=has_new_rules)

    if before.erased:
        erased = f"({union([before.erased])}) EXCEPT ({union([after.erased or NO_IDS])})"
        con.execute(f"DELETE FROM fates WHERE sample_id IN ({erased})")
        con.execute(f"""
            INSERT INTO fates BY NAME
            SELECT sample_id, false AS was_kept, false AS is_kept, '{Fate.WITHDRAWN}' AS fate
            FROM ({erased}) WHERE {condition}
        """)

    both_kept = f"({union([before.kept])}) INTERSECT ({union([after.kept])})"
    for fate, old, new, among in (
        (Fate.REPLACED, before.contents, after.contents, "true"),
        (Fate.RECAPTIONED, before.captions, after.captions, "is_kept"),
    ):
        if old and new:
            con.execute(f"""
                INSERT INTO fates BY NAME
                SELECT *, is_kept AS was_kept, '{fate}' AS fate FROM (
                    SELECT sample_id, sample_id IN ({both_kept}) AS is_kept
                    FROM ({old}) AS old JOIN ({new}) AS new USING (sample_id)
                    ANTI JOIN fates USING (sample_id)
                    WHERE {condition} AND old.value IS DISTINCT FROM new.value
                ) WHERE {among}
            """)

    query = "SELECT fate, count(*), count(*) FILTER (was_kept OR is_kept) FROM fates GROUP BY fate"
    counts = {fate: Count(*numbers) for fate, *numbers in con.execute(query).fetchall()}
    return {fate: counts.get(fate, Count()) for fate in Fate}


def _add_reasons(con: duckdb.DuckDBPyConnection, after: State) -> None:
    """Note why samples have left, and mark those that were withdrawn."""
    if not after.reasons:
        return
    reasons = " UNION ALL ".join(
        f"SELECT sample_id, reason, {number} AS priority FROM ({query})"
        for number, query in enumerate(after.reasons)
    )
    is_withdrawn = f"reason = '{FORGOTTEN}' OR starts_with(reason, '{BLOCKLIST}:')"
    con.execute(f"""
        UPDATE fates
        SET reason = found.reason, fate = if(is_withdrawn, '{Fate.WITHDRAWN}', fate)
        FROM (
            SELECT sample_id, arg_min(reason, priority) AS reason,
                bool_or({is_withdrawn}) AS is_withdrawn
            FROM ({reasons}) SEMI JOIN (FROM fates WHERE was_kept) USING (sample_id)
            GROUP BY sample_id
        ) AS found
        WHERE fates.sample_id = found.sample_id
    """)


def _find_displaced(
    con: duckdb.DuckDBPyConnection,
    before: State,
    after: State,
    *,
    has_new_rules: bool,
) -> None:
    """Mark as many outranked samples as displaced as others have arrived."""
    [(num_gained,)] = con.execute("SELECT count(*) FROM fates WHERE is_kept").fetchall()
    if not after.outranked:
        return
    outranked = " UNION ALL ".join(f"({query})" for query in after.outranked)
    con.execute(f"CREATE OR REPLACE TEMP VIEW outranked AS {outranked}")
    # These samples compete for the places, although a ranking or a quota may leave them out.
    rivals = union([after.kept, "FROM outranked WHERE original IS NULL"])

    num_places = num_gained
    if not has_new_rules:
        query = f"""
            SELECT count(*) FROM fates SEMI JOIN ({rivals}) USING (sample_id)
            WHERE fate = '{Fate.ADDED}'
        """
        [(num_new,)] = con.execute(query).fetchall()
        num_places = min(num_gained, num_new)

    con.execute(f"""
        UPDATE fates SET fate = '{Fate.DISPLACED}' WHERE fate = '{Fate.REJECTED}'
            AND sample_id IN ({union([before.waived])})
            AND sample_id IN (SELECT sample_id FROM outranked WHERE original IS NULL)
    """)
    # An arrival only replaces one of its duplicates. The others have become equal to each other.
    con.execute(f"""
        UPDATE fates SET fate = '{Fate.DISPLACED}' WHERE sample_id IN (
            WITH candidates AS (
                FROM outranked
                SEMI JOIN (FROM fates WHERE fate = '{Fate.REJECTED}') USING (sample_id)
            )
            SELECT sample_id FROM candidates WHERE original IS NULL
            UNION
            SELECT min(sample_id) FROM candidates
            WHERE original IN ({rivals}) AND original NOT IN ({union([before.kept])})
            GROUP BY original
            ORDER BY 1 LIMIT {num_places}
        )
    """)
