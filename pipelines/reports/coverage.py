"""Which clusters and which words of captions the rules remove."""

from typing import NamedTuple

import duckdb

from nextscale.infra.schema import FORGOTTEN
from nextscale.infra.sql.queries import literal
from nextscale.pipelines.decisions.snapshot import Decided
from nextscale.pipelines.phases.summary.funnel import is_kept
from nextscale.pipelines.reports.contact_sheets import PICK_ORDER

MIN_SAMPLES = 10  # of a cluster or word with a warning
MAX_PASSED = 0.2  # of the share of all samples that pass the rules, for a warning
MAX_CLUSTERS, MAX_WARNINGS = 100, 30
_MAX_CAPTIONS = 200_000  # whose words are counted


class Coverage(NamedTuple):
    """The samples of a cluster, or with a word. Failed ones are not counted."""

    label: str  # the cluster's numbers, or the word
    name: str  # of a cluster
    seen: int
    passed: int  # all rules
    kept: int  # are in the dataset


def cluster_coverage(con: duckdb.DuckDBPyConnection, decided: Decided) -> list[Coverage]:
    """Return all clusters of all levels, the largest first; none if the dataset has none."""
    if "cluster_top" not in decided.columns(con).names:
        return []
    starts = "list_transform(path, lambda _, i: array_to_string(path[:i], '.'))"
    rows = f"SELECT *, string_split(cluster, '.') AS path FROM ({_outcomes(decided, 'cluster')})"
    names = (
        f"SELECT cluster AS label, name FROM clusters WHERE dataset = {literal(decided.dataset)}"
    )
    counted = _count(f"SELECT unnest({starts}) AS label, passed, kept FROM ({rows})")
    found = con.execute(
        f"SELECT label, coalesce(name, ''), seen, passed, kept FROM ({counted}) "
        f"LEFT JOIN ({names}) USING (label) ORDER BY seen DESC, label"
    )
    return [Coverage(*row) for row in found.fetchall()]


def word_coverage(con: duckdb.DuckDBPyConnection, decided: Decided) -> list[Coverage]:
    """Return the frequent words of a sample of the given captions, the most frequent first."""
    rows = f"FROM ({_outcomes(decided, 'caption')}) ORDER BY {PICK_ORDER} LIMIT {_MAX_CAPTIONS}"
    words = r"list_distinct(regexp_extract_all(lower(left(caption, 1000)), '\pL{3,}'))"
    counted = _count(f"SELECT unnest({words}) AS label, passed, kept FROM ({rows})")
    found = con.execute(
        f"SELECT label, '', seen, passed, kept FROM ({counted}) WHERE seen >= {MIN_SAMPLES} "
        "ORDER BY seen DESC, label"
    )
    return [Coverage(*row) for row in found.fetchall()]


def almost_removed(
    con: duckdb.DuckDBPyConnection, decided: Decided, groups: list[Coverage]
) -> list[Coverage]:
    """Return those of which much fewer samples pass the rules than of the whole dataset."""
    [(share,)] = con.execute(
        f"SELECT avg(passed::INTEGER) FROM ({_outcomes(decided, 'key')})"
    ).fetchall()
    lost = [c for c in groups if c.seen >= MIN_SAMPLES and c.passed < MAX_PASSED * share * c.seen]
    return lost[:MAX_WARNINGS]


def _outcomes(decided: Decided, column: str) -> str:
    kept = is_kept(decided.storage, decided.dataset)
    decisions = (
        f"SELECT sample_id, len(failed_rules) = 0 AS passed, {kept} AS kept FROM decisions "
        f"WHERE dataset = {literal(decided.dataset)} AND status <> 'failed' "
        f"AND reason IS DISTINCT FROM '{FORGOTTEN}'"
    )
    return (
        f"SELECT sample_id, {column}, d.passed, d.kept FROM ({decided.scores}) "
        f"JOIN ({decisions}) AS d USING (sample_id) WHERE {column} IS NOT NULL"
    )


def _count(rows: str) -> str:
    counts = "count(*) AS seen, count(*) FILTER (passed) AS passed, count(*) FILTER (kept) AS kept"
    return f"SELECT label, {counts} FROM ({rows}) GROUP BY label"
