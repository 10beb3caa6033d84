"""The funnel of a dataset: what happened to every sample, and how the scores are distributed.

DuckDB computes all aggregates, so that no table is loaded.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import duckdb
import pyarrow as pa

from nextscale.infra.schema import FORGOTTEN, LEFT_OUT, NO_CLIP, OVERRIDE, UNCERTAIN_COPY
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import quote, scan
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.decisions.snapshot import Decided
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.summary.counts import (
    NOT_PACKED,
    End,
    count_outcomes,
    lost_sql,
    outcome_tables,
    source_of,
    tokens_of,
)

NOT_SAMPLES = ("frames ", "tokens ", "packs ")
"""Prefixes of funnel steps that do not count samples."""
BEFORE_RULES = (FORGOTTEN, UNCERTAIN_COPY, *LEFT_OUT, f"shots:{NO_CLIP}")
"""The reasons of rejected samples that have no scores, and reach no rule."""
IS_SCORED = f"status <> 'failed' AND coalesce(reason, '') NOT IN {BEFORE_RULES}"
"""The SQL condition that a row of the decisions has reached the rules."""
RESAMPLED = "rejected balance"
"""The step of all samples with a reason ``balance:<topic>``."""
OTHER_TOPICS = "rejected by resampling of other topics"
LOSSES = ("failed ", "rejected ")
"""Prefixes of funnel steps that remove samples."""
MAX_TOPIC_STEPS = 10  # Resampling may drop samples of thousands of topics.
MAX_WIDTH = 140  # The characters of a funnel with a column for each source.
MAX_SOURCE_LOSSES = 2  # A source that has a line instead of a column names this many losses.
QUANTILES = (0.05, 0.25, 0.5, 0.75, 0.95)
MAX_CELL = 100  # Cells of text tables are truncated to this many characters.
STALE = "note: samples, scores or rules have changed since these decisions: run `nextscale curate`"


@dataclass(frozen=True)
class Funnel:
    """The funnel of a dataset, and of each of its sources."""

    steps: list[tuple[str, int]]  # See `funnel`.
    # The count of each step except for packs, which mix the sources. It is empty for one source.
    by_source: dict[str, dict[str, int]]


class Distribution(NamedTuple):
    """The distribution of a numeric score over the samples that did not fail."""

    column: str
    low: float | None
    quantiles: tuple[float, ...]  # The approximate values at `QUANTILES`.
    high: float | None
    missing: int


class TopicCount(NamedTuple):
    """The number of samples with one topic, at each step of the selection."""

    topic: str
    passed: int  # The samples that pass all rules.
    selected: int  # The samples that remain after balancing.
    kept: int  # The samples that end up in the dataset.
    repeats: int  # The total number of uses of the kept samples.


def funnel(storage: Storage, dataset: str) -> list[tuple[str, int]]:
    """Return (step, count) of a dataset in the order of the data flow. Step names are unique.

    The steps are:

        seen                          all samples
        failed <stage>:<type>         samples with an error before the decisions
        rejected <rule>               samples for which this rule is the first that they fail
        selected                      samples that remain after rules and balancing
        failed later, rejected later  selected samples that a later phase has lost
        kept                          the remaining samples, as in the view `results`
        not packed <stage>:<type>     kept samples that are exported, but get no tokens
        documents                     the documents of the kept samples
        frames, tokens, packs <name>  the kept frames, the tokens and the packs of each table
        packs <name> lack <reason>    the documents, with repeats, that do not fit into a pack

    Raises ConfigError if there are no decisions.
    """
    return count_funnel(storage, dataset).steps


def count_funnel(storage: Storage, dataset: str) -> Funnel:
    """Return the steps of `funnel`, and their counts for each source."""
    rules = [rule.name for rule in snapshot.rules(storage, dataset)]
    parts, totals = count_outcomes(storage, dataset)
    ends: dict[str, list[End]] = defaultdict(list)
    for part in parts:
        ends[source_of(part.origin)] += part.ends
    steps = _sample_steps(rules, [end for part in parts for end in part.ends])
    zeros = {step: 0 for step, _ in steps}
    by_source = {
        source: zeros | dict(_sample_steps(rules, ends[source])) for source in sorted(ends)
    }

    for record in outcome_tables(storage, dataset):
        step = record.table.replace("/", " ", 1)
        counts: Counter[str] = Counter()
        if Tables.DOCUMENTS.includes(record.table):
            step = "documents"
            for file in record.parts:
                counts[source_of(file.origin)] += file.num_rows - file.num_failed
        elif step.startswith(NOT_SAMPLES):  # The step counts frames or tokens.
            counts = totals[record.table]
        else:
            continue
        steps.append((step, counts.total()))
        for source, column in by_source.items():
            column[step] = counts[source]
    for packs in packs_of(storage, dataset):
        step = packs.table.replace("/", " ", 1)
        steps.append((step, packs.num_rows))
        for reason, count in sorted(packs.metadata.get("rejected", {}).items()):
            steps.append((f"{step} lack {reason}", count))
    return Funnel(steps, by_source if len(by_source) > 1 else {})


def _sample_steps(rules: Sequence[str], ends: Sequence[End]) -> list[tuple[str, int]]:
    """Return the funnel's steps from ``seen`` to ``not packed``, given the names of the rules."""
    decisions: Counter[tuple[str, str | None]] = Counter()
    lost: Counter[str] = Counter()
    first_table: dict[str, int] = {}
    for ended_in, status, reason, count in ends:
        if ended_in == Tables.DECISIONS:
            decisions[status, reason] += count
            continue
        decisions["kept", None] += count
        if ended_in is not None:
            step = f"{NOT_PACKED} {reason}" if status == "kept" else f"{status} later {reason}"
            lost[step] += count
            position = list(Tables).index(Tables(ended_in))
            first_table[step] = min(position, first_table.get(step, position))

    steps = steps_of(rules, decisions)
    _, num_selected = steps[-1]
    # Order the later losses by the first table in which they occur, and then by size.
    ordered = sorted(lost, key=lambda name: (first_table[name], -lost[name], name))
    removed = {step: lost[step] for step in ordered if not step.startswith(NOT_PACKED)}
    steps += removed.items()
    steps.append(("kept", num_selected - sum(removed.values())))
    steps += [(step, lost[step]) for step in ordered if step not in removed]
    return steps


def name_resampled_topics(counted: Funnel, storage: Storage, dataset: str) -> Funnel:
    """Split the step `RESAMPLED` into the reasons that SQL finds, such as ``balance:human``.

    The stored counts merge all topics, so this reads the decisions.
    """
    if RESAMPLED not in dict(counted.steps):
        return counted
    record = load_existing(storage, Tables.DECISIONS.of(dataset))
    rows = []
    with databases.borrow(storage) as con:
        for source in {source_of(part.origin) for part in record.parts}:
            parts = tuple(part for part in record.parts if source_of(part.origin) == source)
            rows += con.execute(
                f"SELECT reason, ?, count(*) FROM {scan(storage, replace(record, parts=parts))} "
                "WHERE starts_with(reason, 'balance:') GROUP BY reason",
                [source],
            ).fetchall()
    by_reason: Counter[str] = Counter()
    for reason, _, count in sorted(rows):
        by_reason[reason] += count
    named = {reason: f"rejected {reason}" for reason, _ in by_reason.most_common(MAX_TOPIC_STEPS)}

    new_steps = dict.fromkeys(named.values(), 0)
    if len(by_reason) > len(named):
        new_steps[OTHER_TOPICS] = 0
    by_source = {
        source: {step: count for step, count in column.items() if step != RESAMPLED} | new_steps
        for source, column in counted.by_source.items()
    }
    for reason, source, count in rows:
        step = named.get(reason, OTHER_TOPICS)
        new_steps[step] += count
        if by_source:
            by_source[source][step] += count

    steps: list[tuple[str, int]] = []
    for step, count in counted.steps:
        steps += new_steps.items() if step == RESAMPLED else [(step, count)]
    return Funnel(steps, by_source)


def steps_of(
    rules: Sequence[str], counts: Counter[tuple[str, str | None]]
) -> list[tuple[str, int]]:
    """Return the funnel's steps from ``seen`` to ``selected``, with their sample counts.

    Args:
        rules: The names of the rules, in the order in which they apply.
        counts: The number of samples for each status and reason of a decision.
    """

    def most_frequent_first(decision: tuple[str, str | None]) -> tuple[int, str]:
        _, reason = decision
        return -counts[decision], reason or ""

    steps = [("seen", sum(counts.values()))]
    rejected = {}
    num_selected = 0
    for status, reason in sorted(counts, key=most_frequent_first):
        count = counts[status, reason]
        if status == "failed":
            steps.append((f"failed {reason}", count))
        elif status == "rejected":
            rejected[reason or ""] = count
        elif status == "kept":
            num_selected += count

    for reason in (*BEFORE_RULES, OVERRIDE):
        if reason in rejected:
            steps.append((f"rejected {reason}", rejected[reason]))
    for rule in rules:
        steps.append((f"rejected {rule}", rejected.get(rule, 0)))
        if f"{rule}:missing" in rejected:
            steps.append((f"rejected {rule}:missing", rejected[f"{rule}:missing"]))
    num_dropped = sum(count for reason, count in rejected.items() if reason.startswith("balance:"))
    if num_dropped:
        steps.append((RESAMPLED, num_dropped))
    steps.append(("selected", num_selected))
    return steps


def lost_later(storage: Storage, dataset: str) -> str:
    """Return SQL for the samples that were selected, but are not kept (see `lost_sql`)."""
    return f"FROM ({lost_sql(storage, outcome_tables(storage, dataset))}) WHERE status <> 'kept'"


def is_kept(storage: Storage, dataset: str) -> str:
    """Return the SQL condition that a row of the dataset's decisions is kept in the end."""
    lost = f"SELECT sample_id FROM ({lost_later(storage, dataset)})"
    return f"(status = 'kept' AND sample_id NOT IN ({lost}))"


def packs_of(storage: Storage, dataset: str) -> list[TableRecord]:
    """Return the packs that contain tokens of a dataset, by name."""
    token_tables = {record.table for record in tokens_of(storage, dataset)}
    packs = []
    for name in storage.names(Tables.PACKS):
        record = records.load_record(storage, Tables.PACKS.of(name))
        if record is None:
            continue
        run = records.run_of(storage, record) or {}
        if token_tables.intersection(run.get("inputs", ())):
            packs.append(record)
    return packs


def distributions(con: duckdb.DuckDBPyConnection, decided: Decided) -> list[Distribution]:
    """Return the range, quantiles and missing count of every numeric score, in a single scan."""
    names = [field.name for field in decided.columns(con) if _is_quantity(field.type)]
    if not names:
        return []

    values = ", ".join(
        f"CASE WHEN isfinite({name}::DOUBLE) THEN {name} END AS {name}"
        for name in map(quote, names)
    )
    # Exact quantiles would hold all values in memory.
    quantiles_sql = f"approx_quantile(COLUMNS(*), {list(QUANTILES)})"
    [[num_rows, *row]] = con.execute(
        f"SELECT count(*), min(COLUMNS(*)), {quantiles_sql}, max(COLUMNS(*)), count(COLUMNS(*)) "
        f"FROM (SELECT {values} FROM ({decided.scores}) WHERE error IS NULL)"
    ).fetchall()

    # The row has all minima, then all quantiles, then all maxima, and then all counts.
    results = []
    for index, name in enumerate(names):
        low, quantiles, high, count = row[index :: len(names)]
        results.append(Distribution(name, low, tuple(quantiles or ()), high, num_rows - count))
    return results


def _is_quantity(type_: pa.DataType) -> bool:
    """Return whether statistics make sense for a column of this type."""
    is_number = pa.types.is_integer(type_) or pa.types.is_floating(type_)
    return is_number and type_ != pa.uint64()  # Columns of uint64 contain hashes.


def topics(con: duckdb.DuckDBPyConnection, decided: Decided) -> list[TopicCount]:
    """Count the samples of the 100 most frequent topics, before and after balancing."""
    record = records.load_record(decided.storage, Tables.DECISIONS.of(decided.dataset))
    assert record is not None
    # `repeats > 0` holds after balancing. `is_kept` also excludes samples that were lost later.
    # Samples that only balancing has rejected have passed all rules, so they count as `passed`.
    counts = con.execute(
        "SELECT topic, count(*) AS passed, count(*) FILTER (repeats > 0), "
        "count(*) FILTER (is_kept AND repeats > 0), sum(if(is_kept, repeats, 0))::BIGINT "
        f"FROM (SELECT *, {is_kept(decided.storage, decided.dataset)} AS is_kept "
        f"FROM {scan(decided.storage, record)}) "
        "WHERE topic IS NOT NULL AND (status = 'kept' OR starts_with(reason, 'balance:')) "
        "GROUP BY topic ORDER BY passed DESC, topic LIMIT 100"
    ).fetchall()
    return [TopicCount(*row) for row in counts]


def step_label(step: str) -> str:
    """Return the name under which a step is shown, which ends with its reason if it has one."""
    if step == RESAMPLED:
        return "rejected by topic resampling"
    if step == "selected":  # These samples are kept, unless a later stage loses them.
        return "remaining"
    # The line's place below "remaining" shows that a loss is a later one.
    return re.sub(r"^(failed|rejected) later ", r"\1 ", step)


def funnel_lines(
    steps: Sequence[tuple[str, int]], by_source: Mapping[str, Mapping[str, int]] | None = None
) -> list[str]:
    """Format the funnel as a text table. Sample counts also get their percentage of all samples.

    Each source in ``by_source`` adds a column. If they do not fit, each gets a line instead.
    """
    _, num_seen = steps[0]
    columns = by_source.values() if by_source else ()
    rows = []
    wide_rows = []
    for step, count in steps:
        if step == "selected" and ("kept", count) in steps:
            continue  # The two steps only differ after later losses.
        percentage = "" if step.startswith(NOT_SAMPLES) else f"{count / max(num_seen, 1):.1%}"
        rows.append((step_label(step), f"{count:,}", percentage))
        cells = [f"{column[step]:,}" if step in column else "" for column in columns]
        wide_rows.append((*rows[-1], *cells))
        if step == "kept":
            wide_rows.append(("kept of seen", "", "", *map(_kept_percentage, columns)))

    heads = ("step", "count", "of seen")
    if not by_source:
        return text_table(heads, rows)
    wide = text_table((*heads, *by_source), wide_rows)
    if len(wide[0]) <= MAX_WIDTH:
        return wide
    head, *lines = summary_lines("source", by_source)
    return [*text_table(heads, rows), "", f"{head} (`nextscale report` has all)", *lines]


def _kept_percentage(counts: Mapping[str, int]) -> str:
    return f"{counts['kept'] / max(counts['seen'], 1):.1%}"


def summary_lines(heading: str, funnels: Mapping[str, Mapping[str, int]]) -> list[str]:
    """Format a line for each source or dataset, with the reasons that cost it the most samples."""
    rows = [
        (name, f"{counts['seen']:,}", f"{counts['kept']:,}", _kept_percentage(counts))
        for name, counts in funnels.items()
    ]
    head, *table = text_table((heading, "seen", "kept", "of seen"), rows)
    lines = [f"{head}  largest losses"]
    for line, counts in zip(table, funnels.values(), strict=True):
        losses = Counter({step: n for step, n in counts.items() if step.startswith(LOSSES)})
        largest = losses.most_common(MAX_SOURCE_LOSSES)
        named = ", ".join(f"{count:,} {step_label(step)}" for step, count in largest if count)
        lines.append(" ".join([line, "", *named.split()]).rstrip())  # Topics may have line breaks.
    return lines


def text_table(
    heads: Sequence[str], rows: Sequence[Sequence[str]], right: bool = True
) -> list[str]:
    """Return the lines of a plain-text table with aligned columns.

    Args:
        heads: The column headings.
        rows: The cells. Their whitespace is collapsed, and long cells are truncated.
        right: Whether to right-align all columns except the first.
    """
    table = []
    for row in (heads, *rows):
        table.append([" ".join(str(cell).split())[:MAX_CELL] for cell in row])
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]

    lines = []
    for cells in table:
        padded = []
        for index, (cell, width) in enumerate(zip(cells, widths, strict=True)):
            padded.append(cell.rjust(width) if right and index > 0 else cell.ljust(width))
        lines.append("  ".join(padded).rstrip())
    return lines
