"""Count the generated texts that have failed a check, or that no check could judge."""

from collections import Counter
from collections.abc import Callable, Iterator

import duckdb

from nextscale.operators.vlm.answer_watch import suggest_fix

COLUMNS = ("engine", "style", "checks", "variants", "unchecked")
"""The columns of captions that `count_text_faults` reads."""

FAILED = "failed"
REPLACED = "replaced"  # These failed texts have given way to their sample's given caption.
UNCHECKED = "unchecked"
_REASONS = {
    "language": "the encoder cannot judge its language",
    "ocr": "the OCR cannot read their page or their script",
}

TextFaults = Counter[tuple[str, str]]
"""The samples by `FAILED` or `REPLACED` and a check, or by `UNCHECKED` and a reason."""


def count_text_faults(con: duckdb.DuckDBPyConnection, captions: str) -> TextFaults:
    """Count the faults in a table of captions, which is given as SQL."""
    rows = con.execute(f"""
        WITH failed AS (
            SELECT engine, coalesce(
                list_filter(
                    variants, lambda v: len(v.checks) > 0 AND v.style IS DISTINCT FROM 'given'
                )[1].checks,
                if(engine <> 'given' AND style IS DISTINCT FROM 'given', checks, NULL)
            )[1] AS name
            FROM {captions}
        )
        SELECT unnest(if(engine = 'given', ['{FAILED}', '{REPLACED}'], ['{FAILED}'])), name, num
        FROM (SELECT engine, name, count(*) AS num FROM failed WHERE name IS NOT NULL GROUP BY ALL)
        UNION ALL
        SELECT '{UNCHECKED}', unchecked, count(*) FROM {captions}
        WHERE unchecked IS NOT NULL AND len(checks) = 0 GROUP BY ALL
    """).fetchall()
    faults: TextFaults = Counter()
    for kind, name, count in sorted(rows):
        faults[kind, name] += count
    return faults


def select_counts(faults: TextFaults, kind: str) -> dict[str, int]:
    """Return the counts of one kind by their names, the largest first."""
    return {name: count for (other, name), count in faults.most_common() if other == kind}


def describe_text_faults(
    faults: TextFaults, dataset: str, format_count: Callable[[int], str], remark: str = ""
) -> Iterator[str]:
    """Yield a line with advice for each fault. ``remark`` may label the counts as estimates."""
    for reason, count in select_counts(faults, UNCHECKED).items():
        yield (
            f"{format_count(count)} samples of {dataset} keep a text that is unchecked, because "
            f"{_REASONS[reason]}{remark}"
        )
    for check, count in select_counts(faults, FAILED).items():
        num_given = faults[REPLACED, check]
        given = f", and {format_count(num_given)} keep their given caption" if num_given else ""
        yield (
            f"{format_count(count)} samples of {dataset} have a generated text that fails the "
            f"check `{check}`{given}{remark}. If these are too many, {suggest_fix(check)}"
        )
