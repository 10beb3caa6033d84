"""Find image types and caption words that the rules remove more often than others."""

from collections import Counter
from typing import NamedTuple

import duckdb

from nextscale.infra.sql.queries import literal
from nextscale.pipelines.decisions.snapshot import Decided
from nextscale.pipelines.summary.counts import REASON
from nextscale.pipelines.summary.funnel import IS_SCORED
from nextscale.tools.reports.contact_sheets import PICK_ORDER

MIN_SAMPLES = 10  # Rarer words never get a warning.
MAX_RELATIVE_PASS_RATE = 0.2  # A warning appears below this fraction of the dataset's pass rate.
MAX_WARNINGS = 30
_MAX_TYPES = 100  # A custom operator may write any values to `image_type`.
_MAX_CAPTIONS = 200_000  # Words are counted in a random sample of this many captions.


class Coverage(NamedTuple):
    """Sample counts for one caption word. Failed samples are not counted."""

    label: str  # The word.
    seen: int
    passed: int  # Samples that pass all rules.


class TypeLosses(NamedTuple):
    """The rejections among the images of one type. Failed samples are not counted."""

    image_type: str
    seen: int
    reasons: dict[str, int]  # The number of rejected images by reason, the most frequent first.

    @property
    def rejected(self) -> int:
        return sum(self.reasons.values())


def losses_by_type(con: duckdb.DuckDBPyConnection, decided: Decided) -> list[TypeLosses]:
    """Count what rules and balancing reject of each `image_type`, the most frequent type first."""
    if "image_type" not in decided.columns(con).names:
        return []

    # `REASON` merges the reasons "balance:TOPIC" of all topics.
    decisions = (
        f"SELECT sample_id, if(status = 'rejected', rtrim({REASON}, ':'), NULL) AS rejection "
        f"FROM decisions WHERE dataset = {literal(decided.dataset)} AND {IS_SCORED}"
    )
    rows = con.execute(
        "SELECT image_type::VARCHAR, count(*) AS seen, histogram(d.rejection) "
        f"FROM ({decided.scores}) JOIN ({decisions}) AS d USING (sample_id) "
        f"WHERE image_type IS NOT NULL GROUP BY 1 ORDER BY seen DESC, 1 LIMIT {_MAX_TYPES}"
    ).fetchall()
    return [
        TypeLosses(image_type, seen, dict(Counter(reasons).most_common()))
        for image_type, seen, reasons in rows
    ]


def word_coverage(con: duckdb.DuckDBPyConnection, decided: Decided) -> list[Coverage]:
    """Count the seen and passing samples for each frequent word in the source captions.

    A passing sample satisfies all rules. The counts come from a random sample of the captions.
    The most frequent word comes first.
    """
    rows = f"FROM ({_outcomes_sql(decided, 'caption')}) ORDER BY {PICK_ORDER} LIMIT {_MAX_CAPTIONS}"
    # A word has at least three letters, and counts once per caption.
    words = r"list_distinct(regexp_extract_all(lower(left(caption, 1000)), '\pL{3,}'))"
    occurrences = f"SELECT unnest({words}) AS label, passed FROM ({rows})"
    result = con.execute(
        f"SELECT label, count(*) AS seen, count(*) FILTER (passed) FROM ({occurrences}) "
        f"GROUP BY label HAVING seen >= {MIN_SAMPLES} ORDER BY seen DESC, label"
    )
    return [Coverage(*row) for row in result.fetchall()]


def almost_removed(
    con: duckdb.DuckDBPyConnection, decided: Decided, words: list[Coverage]
) -> list[Coverage]:
    """Return the words that pass the rules far less often than the whole dataset."""
    [(pass_rate,)] = con.execute(
        f"SELECT avg(passed::INTEGER) FROM ({_outcomes_sql(decided, 'key')})"
    ).fetchall()
    lost = [word for word in words if word.passed < MAX_RELATIVE_PASS_RATE * pass_rate * word.seen]
    return lost[:MAX_WARNINGS]


def _outcomes_sql(decided: Decided, column: str) -> str:
    """Return a query for each sample's ``column``, and whether it passed the rules.

    It leaves out samples that failed, were taken down, or have no value in the column.
    """
    decisions = (
        f"SELECT sample_id, len(failed_rules) = 0 OR status = 'kept' AS passed FROM decisions "
        f"WHERE dataset = {literal(decided.dataset)} AND {IS_SCORED}"
    )
    return (
        f"SELECT sample_id, {column}, d.passed FROM ({decided.scores}) "
        f"JOIN ({decisions}) AS d USING (sample_id) WHERE {column} IS NOT NULL"
    )
