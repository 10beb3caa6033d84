"""The funnel of a dataset: what happened to every sample, and how the scores are distributed.

DuckDB computes all aggregates, so that no table is loaded.
"""

from collections import Counter
from collections.abc import Sequence
from contextlib import nullcontext
from typing import NamedTuple

import duckdb
import pyarrow as pa

from nextscale.infra.schema import FORGOTTEN
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import quote, scan
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.decisions.snapshot import Decided
from nextscale.pipelines.phases.summary.counts import (
    count_parts,
    count_rows,
    is_large,
    lost_sql,
    outcome_tables,
    tokens_of,
)

NOT_SAMPLES = ("frames ", "tokens ", "packs ")
"""Prefixes of funnel steps that do not count samples."""
QUANTILES = (0.05, 0.25, 0.5, 0.75, 0.95)
MAX_CELL = 100  # characters
STALE = "note: samples, scores or rules have changed since these decisions: run `nextscale curate`"


class Distribution(NamedTuple):
    """A numeric score of the samples that did not fail."""

    column: str
    low: float | None
    quantiles: tuple[float, ...]  # approximate, see `QUANTILES`
    high: float | None
    missing: int


class TopicCount(NamedTuple):
    """Samples of a topic."""

    topic: str
    passed: int  # pass all rules
    selected: int  # after balancing
    kept: int  # are in the dataset
    repeats: int  # how often those are used


def funnel(
    storage: Storage, dataset: str, con: duckdb.DuckDBPyConnection | None = None
) -> list[tuple[str, int]]:
    """Return (step, count) of a dataset in the order of the data flow. Step names are unique.

    ``seen`` samples are ``failed <stage>:<type>``, ``rejected <rule>`` (the first rule that they
    fail) or ``selected`` by rules and balancing. These may be ``failed later`` or ``rejected
    later``. The others are ``kept``, as in the view `results`, and form the ``documents``.
    ``frames <table>`` counts kept frames, ``tokens <table>`` positions, and ``packs <table>``
    packs. Raises ConfigError without decisions.
    """
    rules = [rule.name for rule in snapshot.rules(storage, dataset)]
    outcomes = outcome_tables(storage, dataset)
    if is_large(outcomes[0]):
        parts = [part.counts for part in count_parts(storage, outcomes)]
    else:
        with nullcontext(con) if con else catalog.connect(storage, views=False) as con:
            parts = [count_rows(con, storage, outcomes)]
    ends, totals = Counter[tuple[str, str | None]](), Counter[str]()
    lost, first_table = Counter[str](), dict[str, int]()
    for counts in parts:
        ends.update({(status, reason): count for status, reason, count in counts.ends})
        totals.update(counts.totals)
        for step, number, count in counts.lost:
            lost[step] += count
            first_table[step] = min(number, first_table.get(step, number))
    steps = steps_of(rules, ends)
    num_kept = steps[-1][1] - lost.total()
    steps += sorted(lost.items(), key=lambda step: (first_table[step[0]], -step[1], step[0]))
    steps.append(("kept", num_kept))
    for record in outcomes:
        if Tables.DOCUMENTS.includes(record.table):
            steps.append(("documents", record.num_rows - record.num_failed))
        elif (step := record.table.replace("/", " ", 1)).startswith(NOT_SAMPLES):
            steps.append((step, totals[record.table]))
    return steps + [(p.table.replace("/", " ", 1), p.num_rows) for p in packs_of(storage, dataset)]


def steps_of(
    rules: Sequence[str], counts: Counter[tuple[str, str | None]]
) -> list[tuple[str, int]]:
    """Return the steps up to ``selected``, given the number of samples by status and reason."""
    ends = sorted(((*end, n) for end, n in counts.items()), key=lambda e: (-e[2], e[1] or ""))
    steps = [("seen", sum(count for *_, count in ends))]
    steps += [(f"failed {reason}", n) for status, reason, n in ends if status == "failed"]
    rejected = {reason or "": n for status, reason, n in ends if status == "rejected"}
    if FORGOTTEN in rejected:
        steps.append((f"rejected {FORGOTTEN}", rejected[FORGOTTEN]))
    for rule in rules:
        steps.append((f"rejected {rule}", rejected.get(rule, 0)))
        if f"{rule}:missing" in rejected:
            steps.append((f"rejected {rule}:missing", rejected[f"{rule}:missing"]))
    balanced = sum(n for reason, n in rejected.items() if reason.startswith("balance:"))
    if balanced:
        steps.append(("rejected balance", balanced))
    steps.append(("selected", sum(n for status, _, n in ends if status == "kept")))
    return steps


def lost_later(storage: Storage, dataset: str) -> str:
    """Return `lost_sql` of a dataset."""
    return lost_sql(storage, outcome_tables(storage, dataset))


def is_kept(storage: Storage, dataset: str) -> str:
    """Return the SQL condition that a row of the dataset's decisions is kept in the end."""
    lost = f"SELECT sample_id FROM ({lost_later(storage, dataset)})"
    return f"(status = 'kept' AND sample_id NOT IN ({lost}))"


def _tables(storage: Storage, kind: str, dataset: str) -> list[TableRecord]:
    record = records.load_record(storage, Tables(kind).of(dataset))
    return [] if record is None else [record]


def packs_of(storage: Storage, dataset: str) -> list[TableRecord]:
    """Return the packs that contain tokens of a dataset, by name."""
    tokens = {record.table for record in tokens_of(storage, dataset)}
    packs = [
        record for name in storage.names(Tables.PACKS) for record in _tables(storage, "packs", name)
    ]
    inputs = [(records.run_of(storage, record) or {}).get("inputs", ()) for record in packs]
    return [record for record, tables in zip(packs, inputs, strict=True) if tokens & set(tables)]


def distributions(con: duckdb.DuckDBPyConnection, decided: Decided) -> list[Distribution]:
    """Return every numeric score of a dataset, from one table_scan."""
    names = [field.name for field in decided.columns(con) if _is_quantity(field.type)]
    if not names:
        return []
    values = ", ".join(
        f"CASE WHEN isfinite({name}::DOUBLE) THEN {name} END AS {name}"
        for name in map(quote, names)
    )
    # Exact quantiles would hold all values in memory.
    quantiles = f"approx_quantile(COLUMNS(*), {list(QUANTILES)})"
    [[num_rows, *row]] = con.execute(
        f"SELECT count(*), min(COLUMNS(*)), {quantiles}, max(COLUMNS(*)), count(COLUMNS(*)) "
        f"FROM (SELECT {values} FROM ({decided.scores}) WHERE error IS NULL)"
    ).fetchall()
    aggregates = (row[start :: len(names)] for start in range(len(names)))  # four of each column
    return [
        Distribution(name, low, tuple(quantiles or ()), high, num_rows - count)
        for name, (low, quantiles, high, count) in zip(names, aggregates, strict=True)
    ]


def _is_quantity(type_: pa.DataType) -> bool:
    is_number = pa.types.is_integer(type_) or pa.types.is_floating(type_)
    return is_number and type_ != pa.uint64()  # a hash


def topics(con: duckdb.DuckDBPyConnection, decided: Decided) -> list[TopicCount]:
    """Return topics before and after balancing, the most frequent first; at most 100."""
    [record] = _tables(decided.storage, "decisions", decided.dataset)
    counts = con.execute(
        "SELECT topic, count(*) AS passed, count(*) FILTER (status = 'kept'), "
        "count(*) FILTER (is_kept), sum(if(is_kept, repeats, 0))::BIGINT "
        f"FROM (SELECT *, {is_kept(decided.storage, decided.dataset)} AS is_kept "
        f"FROM {scan(decided.storage, record)}) "
        "WHERE topic IS NOT NULL AND (status = 'kept' OR starts_with(reason, 'balance:')) "
        "GROUP BY topic ORDER BY passed DESC, topic LIMIT 100"
    ).fetchall()
    return [TopicCount(*row) for row in counts]


def funnel_lines(steps: Sequence[tuple[str, int]]) -> list[str]:
    """Format the funnel as a table, with shares of steps that count samples."""
    seen = max(steps[0][1], 1)
    rows = [
        (step, f"{n:,}", "" if step.startswith(NOT_SAMPLES) else f"{n / seen:.1%}")
        for step, n in steps
    ]
    return text_table(("step", "count", "of seen"), rows)


def text_table(
    heads: Sequence[str], rows: Sequence[Sequence[str]], right: bool = True
) -> list[str]:
    """Align cells in columns: the first to the left, the others to the right if ``right``."""
    cells = [[" ".join(str(cell).split())[:MAX_CELL] for cell in row] for row in (heads, *rows)]
    widths = [max(len(row[i]) for row in cells) for i in range(len(heads))]
    return [
        "  ".join(
            cell.rjust(width) if i and right else cell.ljust(width)
            for i, (cell, width) in enumerate(zip(row, widths, strict=True))
        ).rstrip()
        for row in cells
    ]
