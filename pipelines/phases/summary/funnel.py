"""``nextscale stats RECIPE``: what happened to every sample, and how the scores are distributed.

DuckDB computes all aggregates, so that no table is loaded.
"""

from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from typing import NamedTuple

import duckdb
import pyarrow as pa

from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import literal, quote, scan
from nextscale.infra.sql.results import is_rejection
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.decisions.snapshot import Decided
from nextscale.pipelines.pages.charts import number
from nextscale.pipelines.phases.summary.motion_classes import class_counts
from nextscale.pipelines.recipes.recipe import Recipe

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
    copies: int  # how often those are used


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
    [decisions] = _tables(storage, "decisions", dataset)
    with nullcontext(con) if con else catalog.connect(storage, views=False) as con:
        ends = con.execute(
            "SELECT status, reason, count(*) AS n "
            f"FROM {scan(storage, decisions)} GROUP BY ALL ORDER BY n DESC, reason"
        ).fetchall()
        steps = steps_of(rules, ends)
        return steps + _later_steps(con, storage, dataset, steps[-1][1])


def steps_of(
    rules: Sequence[str], ends: Sequence[tuple[str, str | None, int]]
) -> list[tuple[str, int]]:
    """Return the steps up to ``selected`` from (status, reason, count), the highest count first."""
    steps = [("seen", sum(count for *_, count in ends))]
    steps += [(f"failed {reason}", n) for status, reason, n in ends if status == "failed"]
    rejected = {reason or "": n for status, reason, n in ends if status == "rejected"}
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
    """Return the query for samples that the decisions select, but that are not kept.

    Its columns are sample_id, status, reason, and the ``place`` and the ``number`` of the first
    table that has lost the sample. Unlike the view `results`, it does not join complete tables.
    """
    captions, judged, documents = (
        _tables(storage, kind, dataset) for kind in ("captions", "caption_decisions", "documents")
    )
    # Documents contain the errors of frames and captions. If captions were judged, the failed ones
    # do not become documents. Tokens may be those of other documents, such as of another level.
    tables = [
        *([] if documents else frames_of(storage, dataset)),
        *(captions if judged or not documents else []),
        *judged,
        *documents,
        *(r for r in tokens_of(storage, dataset) if not any(map(r.has_other_settings, documents))),
    ]
    selects = [
        "SELECT '' AS sample_id, '' AS status, '' AS reason, '' AS place, 0 AS number WHERE false"
    ]
    for index, record in enumerate(tables):
        place = literal(record.table if Tables.TOKENS.includes(record.table) else "later")
        if record in judged and record.parts:
            values, is_lost = "sample_id, status, reason", "status = 'rejected'"
        elif record.num_failed:
            id_ = "unnest(sample_ids)" if record.key == "doc_id" else "sample_id"
            status = f"if({is_rejection('error')}, 'rejected', 'failed')"
            values, is_lost = f"{id_}, {status}, error.stage || ':' || error.type", "error NOTNULL"
        else:
            continue
        selects.append(
            f"SELECT {values}, {place}, {index} FROM {scan(storage, record)} WHERE {is_lost}"
        )
    if len(selects) == 1:
        return selects[0]
    [decisions] = _tables(storage, "decisions", dataset)
    return (
        f"SELECT DISTINCT ON (sample_id) * FROM ({' UNION ALL '.join(selects)}) "
        f"SEMI JOIN (FROM {scan(storage, decisions)} WHERE status = 'kept') USING (sample_id) "
        "ORDER BY number"
    )


def is_kept(storage: Storage, dataset: str) -> str:
    """Return the SQL condition that a row of the dataset's decisions is kept in the end."""
    lost = f"SELECT sample_id FROM ({lost_later(storage, dataset)})"
    return f"(status = 'kept' AND sample_id NOT IN ({lost}))"


def _later_steps(
    con: duckdb.DuckDBPyConnection, storage: Storage, dataset: str, num_selected: int
) -> list[tuple[str, int]]:
    """Return the steps after the decisions."""
    steps: list[tuple[str, int]] = con.execute(
        "SELECT concat_ws(' ', status, place, reason) AS step, count(*) AS n "
        f"FROM ({lost_later(storage, dataset)}) GROUP BY step ORDER BY min(number), n DESC, step"
    ).fetchall()
    steps.append(("kept", num_selected - sum(count for _, count in steps)))

    def add_total(record: TableRecord, column: str) -> None:
        table_scan = scan(storage, record)
        [(total,)] = con.execute(f"SELECT coalesce(sum({column}), 0) FROM {table_scan}").fetchall()
        steps.append((record.table.replace("/", " ", 1), int(total)))

    for record in frames_of(storage, dataset):
        add_total(record, "num_kept")
    for record in _tables(storage, "documents", dataset):
        steps.append(("documents", record.num_rows - record.num_failed))
    for record in tokens_of(storage, dataset):
        add_total(record, "if(error IS NULL, num_tokens, 0)")
    return steps + [(p.table.replace("/", " ", 1), p.num_rows) for p in packs_of(storage, dataset)]


def _tables(storage: Storage, kind: str, dataset: str) -> list[TableRecord]:
    record = records.load_record(storage, Tables(kind).of(dataset))
    return [] if record is None else [record]


def frames_of(storage: Storage, dataset: str) -> list[TableRecord]:
    """Return the tables ``frames/<dataset>-<level>``, the lowest level first."""
    return _by_level(storage, "frames", dataset)


def tokens_of(storage: Storage, dataset: str) -> list[TableRecord]:
    """Return the tables ``tokens/<dataset>-<level>`` without noise variants."""
    return _by_level(storage, "tokens", dataset)


def _by_level(storage: Storage, kind: str, dataset: str) -> list[TableRecord]:
    names = [name.rpartition("-") for name in storage.names(kind)]
    levels = [int(level) for name, _, level in names if name == dataset and level.isdigit()]
    return [r for level in sorted(levels) for r in _tables(storage, kind, f"{dataset}-{level}")]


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
        "count(*) FILTER (is_kept), sum(if(is_kept, copies, 0))::BIGINT "
        f"FROM (SELECT *, {is_kept(decided.storage, decided.dataset)} AS is_kept "
        f"FROM {scan(decided.storage, record)}) "
        "WHERE topic IS NOT NULL AND (status = 'kept' OR starts_with(reason, 'balance:')) "
        "GROUP BY topic ORDER BY passed DESC, topic LIMIT 100"
    ).fetchall()
    return [TopicCount(*row) for row in counts]


def stats_lines(recipe: Recipe) -> Iterator[str]:
    """Yield the funnel, distributions, meaning of all scores, and topics. Raises ConfigError."""
    storage = recipe.storage
    decided = snapshot.decided(storage, recipe.dataset, recipe.sources, current=recipe.decide)
    yield f"dataset {recipe.dataset} in {storage.path()}"
    if decided.stale:
        yield STALE
    yield ""
    with catalog.connect(storage, views=False) as con:
        yield from funnel_lines(funnel(storage, recipe.dataset, con))
        scores, topic_counts = distributions(con, decided), topics(con, decided)
    yield ""
    yield from text_table(
        ("score", "min", *(f"~{q:.0%}" for q in QUANTILES), "max", "missing"),
        [
            (name, *map(number, (low, *(quantiles or (None,) * 5), high)), f"{missing:,}")
            for name, low, quantiles, high, missing in scores
        ],
    )
    groups = decided.parts[0].groups if decided.parts else ()
    columns = [column for group in groups for column in group.metadata.get("columns", ())]
    if columns:
        yield ""
        yield from text_table(("score", "type", "unit", "meaning"), columns, right=False)
    for record in frames_of(storage, recipe.dataset):
        yield ""
        yield from text_table(
            (record.table, "candidates", "kept", "share kept"),
            [
                (c.class_, f"{c.candidates:,}", f"{c.kept:,}", f"{c.kept / c.candidates:.1%}")
                for c in class_counts(storage, record)
            ],
        )
    if topic_counts:
        yield ""
        yield from text_table(
            ("topic", "passed the rules", "selected", "kept", "copies"),
            [(topic, *(f"{n:,}" for n in counts)) for topic, *counts in topic_counts],
        )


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
