"""Format the rows that `explain` has found for a sample."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from nextscale.infra.plain_text import one_line
from nextscale.infra.sql.results import NOT_SCORES
from nextscale.infra.tables.names import Tables
from nextscale.tools.reports.screen import Block, fit_blocks

MAX_CHARACTERS = 200  # Longer values are truncated.
LINE_WIDTH = 100
# Only programs read these ids, hashes, vectors and codes.
_OPAQUE = frozenset(
    (*NOT_SCORES, *"sample_ids doc_id sha256 phash embedding embeddings segments".split())
)
_FOOTER = "--full shows all values, also hashes, ids and vectors."

TableRow = tuple[str, dict[str, Any]]
"""The name of a table, and one of its rows."""


def describe_values(row: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the name and text of each non-null column but the id, and of each caption variant."""
    for name, value in row.items():
        if name == "variants":
            for variant in value or ():
                yield "variant", _describe_variant(variant)
        elif name == "error" and value:  # Its message ends with the fix.
            yield name, one_line(f"{value['type']} in {value['stage']}: {value['message']}")
        elif value is not None and name != "sample_id":
            yield name, _shorten(value)


def shorten_history(
    heading: Sequence[str], rows: Sequence[TableRow], runs: Sequence[Sequence[str]]
) -> Iterator[str]:
    """Yield a sample's history with several values on a line, so that it fits on a screen.

    Args:
        heading: The lines with the sample's name and its results.
        rows: Its rows in the order of the data flow.
        runs: For each training run, a title and a line for each step.
    """
    # The scores may be long, and the packs and runs may be many. The decisions matter most.
    scores: list[str] = []
    decisions: list[str] = []
    packs: list[str] = []
    for table, row in rows:
        has_no_duplicates = row.get("group_size") == 1 and row.get("representative")
        if has_no_duplicates or Tables.OUTCOMES.includes(table):  # The heading has the outcome.
            continue
        shown = {name: value for name, value in row.items() if name not in _OPAQUE and value != []}
        values = [f"{name}={text}" for name, text in describe_values(shown)]
        if Tables.SAMPLES.includes(table) or Tables.SCORES.includes(table):
            scores += _wrap(table, values)
        elif Tables.PACKS.includes(table):
            packs += _wrap(table, values)
        else:
            decisions += _wrap(table, values)

    steps = [line for run in runs for line in run]
    yield from fit_blocks(
        [
            Block(heading, min_lines=4, last_lines=[""]),
            Block(scores, min_lines=10),
            Block(decisions, min_lines=14),
            Block(packs, min_lines=1),
            Block(steps, min_lines=2, last_lines=["", _FOOTER]),
        ]
    )


def _wrap(table: str, values: Iterable[str]) -> list[str]:
    """Fill lines with a table's name and values. A long value has a line of its own."""
    lines = [table]
    for value in values:
        if len(lines[-1]) + 2 + len(value) > LINE_WIDTH:
            lines.append("  ")
        lines[-1] += f"  {value}"
    return lines


def _describe_variant(variant: dict[str, Any]) -> str:
    """Format one of a sample's alternative captions, with its style, weight and problems."""
    problems = [variant["error"]["type"]] if variant["error"] else variant["checks"]
    weight = f"weight {variant['weight']:.3g}" if variant.get("weight") else None
    facts = ", ".join(fact for fact in (variant["style"], weight, *problems) if fact)
    return f"({facts}) {_shorten(variant['text'] or '')}"


def _shorten(value: Any) -> str:
    """Format a value on one line, truncated to `MAX_CHARACTERS`."""
    text = f"{value:.7g}" if isinstance(value, float) else one_line(value)
    if len(text) <= MAX_CHARACTERS:
        return text
    return f"{text[:MAX_CHARACTERS]}... ({len(text):,} characters)"
