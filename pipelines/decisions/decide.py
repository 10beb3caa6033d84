"""Filtering: apply a recipe's SQL rules and topic balancing to every sample of a dataset.

Rules apply in order. A rule with ``top`` keeps the best fraction of the rows that passed all
earlier rules. NULL fails a rule with the reason `<rule>:missing`. Afterwards, topics are balanced.
A person's overrides outrank both, but they clear no error and move no cut-off.

The first passes over the parts compute the *cut-offs* ("cuts"), which depend on all rows: the
quantiles of ``top`` rules, and the topic quotas (see `ranks`). The last pass applies them.

A part's fingerprint covers its inputs, the cut-offs, and the duplicate columns that rules read. If
it is unchanged, the part is not recomputed. A recomputed part with the same result keeps its
version, so later tables stay up to date.
"""

import json
import logging
import math
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from functools import cached_property, partial
from itertools import chain, takewhile
from typing import Any, ClassVar, Literal, TypeVar

import duckdb
import pyarrow as pa
import xxhash

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import DECISIONS, FORGOTTEN, NO_CLIP, NOT_IN_SUBSET, OVERRIDE, digest
from nextscale.infra.sql import databases
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import (
    Part,
    TableRecord,
    fingerprint,
    finish,
    load_record,
    row_spec,
)
from nextscale.pipelines.decisions import balance
from nextscale.pipelines.decisions.balance import Balance, absent_topics, prepare_quota, repeats_sql
from nextscale.pipelines.decisions.columns import (
    SAMPLE_COLUMNS,
    ScoredPart,
    duplicates_in,
    has_override_sql,
    scores_and_topic_sql,
    scores_sql,
)
from nextscale.pipelines.decisions.ranks import Scan, find_ranked_rows
from nextscale.pipelines.decisions.rules import Rule, check_expression, check_rule, failure_sql
from nextscale.pipelines.decisions.values import VERSION, value_sql
from nextscale.pipelines.engine.pool import Retry, RunCosts
from nextscale.pipelines.engine.progress import Progress
from nextscale.pipelines.engine.table import Table
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.engine.whole_table import WholeTable

logger = logging.getLogger(__name__)

MIN_PARTS_FOR_TASKS = 32  # Fewer parts are decided faster than workers can start.
# Opening a DuckDB connection takes longer than deciding a small part, so small parts share a task.
ROWS_PER_TASK = 50_000  # A task gets no further part once it has this many rows.
MAX_PARTS_PER_TASK = 16  # Many tiny parts still spread over several workers.
_QUOTA_COLUMNS = "topic, repeats, rate, last_u, last_id"  # These decide a row's repeats.

T = TypeVar("T")
Stage = Literal["decisions", "caption_decisions", "component_decisions"]


@dataclass(frozen=True, kw_only=True)
class Decide:
    """The rules of a dataset, and how its topics are balanced."""

    not_in_output: ClassVar[tuple[str, ...]] = ("hold_cuts",)
    version: ClassVar[int] = VERSION + 1

    # Filter rules, which apply in order, except that those which need no media come first. The
    # first rule that a sample fails is the reason for its rejection.
    rules: tuple[Rule, ...] = ()
    # Resampling of topics among the samples that pass all rules. With null, nothing is balanced.
    balance: Balance | None = None
    # Keep the cut-offs of `top` and `balance` when the dataset grows, so that earlier decisions do
    # not change. Set it to false once to recompute them from all rows.
    hold_cuts: bool = False

    def __post_init__(self) -> None:
        names = [rule.name for rule in self.rules]
        for name in names:
            if names.count(name) > 1:
                raise ConfigError(f"duplicate rule name `{name}`: rename one")

    @property
    def topic(self) -> str:
        """The SQL expression for a row's topic: ``balance.by``, or else the column ``topic``."""
        return f"{value_sql(self.balance.by if self.balance else 'topic')}::VARCHAR"

    @property
    def expressions(self) -> list[str]:
        """All SQL expressions that the decisions evaluate: those of the rules, and the topic."""
        topic = self.balance.by if self.balance else "topic"
        exemptions = [rule.unless for rule in self.rules if rule.unless]
        return [*(rule.expression for rule in self.rules), *exemptions, topic]

    @cached_property
    def early_rules(self) -> tuple[Rule, ...]:
        """The validated rules that need no media, and that can apply first without another result.

        A rule after one with ``top`` would move its cut-off.
        """
        rules = takewhile(lambda rule: rule.top is None, self.rules)
        return tuple(rule for rule in rules if rule.columns and rule.columns <= {*SAMPLE_COLUMNS})

    @property
    def applied_rules(self) -> tuple[Rule, ...]:
        """All rules in the order in which they apply. Those with ``top`` keep their positions."""
        return (*self.early_rules, *(rule for rule in self.rules if rule not in self.early_rules))

    def check(self, columns: pa.Schema) -> None:
        """Raise ConfigError if a rule cannot be applied to these columns."""
        for rule in self.rules:
            check_rule(rule, columns)
        if self.balance:
            sql_type = check_expression(self.balance.by, columns, "decide.balance.by")
            if sql_type != "VARCHAR":
                raise ConfigError(
                    f"decide.balance.by: `{self.balance.by}` is {sql_type}, expected text"
                )


@dataclass(frozen=True)
class Decision(Table):
    """The table of decisions of a dataset: its inputs and its rules."""

    dataset: str
    parts: tuple[ScoredPart, ...]
    config: Decide
    # The kind of table. "caption_decisions" has the rules that apply after captioning, and
    # "component_decisions" has the `where` condition of a mixture component.
    stage: Stage = "decisions"
    # An SQL condition for the rows that can become documents. Only they count for the quotas.
    usable: str = "true"

    @property
    def table(self) -> str:
        return Tables(self.stage).of(self.dataset)

    @property
    def inputs(self) -> tuple[TableRecord, ...]:
        """The tables that the rules may read, each listed once."""
        records = {record.table: record for part in self.parts for record in part.tables}
        return tuple(records.values())

    @cached_property
    def row_spec(self) -> str:
        return row_spec({"decide": self.config})

    @cached_property
    def fingerprint(self) -> str:
        # Quantiles and caps depend on all rows, so that new rows may change every decision.
        of_inputs = fingerprint(self.row_spec, self.inputs)
        if self.config.balance is None or not self.config.balance.depends_on_counts:
            return of_inputs
        # These are not in `row_spec`, because `hold_cuts` must survive their changes.
        return digest(of_inputs, str(balance.VERSION), self.usable)

    def has_work_left(self, old: TableRecord, retry: Retry | None) -> bool:
        """Return whether the table still uses frozen cut-offs, although ``hold_cuts`` is off."""
        return bool(old.metadata["cuts"]["held"]) and not self.config.hold_cuts

    def update(self, storage: Storage, retry: Retry | None, costs: RunCosts | None) -> TableRecord:
        return decide(storage, self)


def decide(storage: Storage, decision: Decision) -> TableRecord:
    """Apply the rules and balancing to all samples, and return the written table's record."""
    table = decision.table
    config = decision.config
    old = load_record(storage, table)
    # "Cuts" are the cut-offs that depend on all rows: the quantiles of `top` rules, and the topic
    # quotas. With unchanged rules, `hold_cuts` keeps the cut-offs of the previous run.
    previous_cuts = old.metadata["cuts"] if old and old.row_spec == decision.row_spec else None
    started_s = time.time()
    parts = tuple(_without_unused_duplicates(part, config) for part in decision.parts)
    decision_of_parts = replace(decision, parts=parts)

    with databases.borrow(storage, *databases.machine_limits()) as con:
        # This also stores the new cut-offs in temporary tables of `con`, which `read_cuts` reads.
        rejection_sqls = prepare_cuts(con, storage, parts, config, decision.usable)
        cuts = read_cuts(con, config)
        metadata = _describe_balance(con, decision)
        if config.hold_cuts and previous_cuts is not None:
            for name, change in changed_cuts(previous_cuts, cuts).items():
                logger.warning(
                    f"  note: {table} keeps the cut-off of `{name}`: {change} from all rows"
                )
            restore_cuts(con, config, previous_cuts)
            cuts = read_cuts(con, config) | {"held": True}
        if config.balance:
            for topic in absent_topics(con, config.balance):
                logger.warning(
                    f"  note: decide.balance names the topic `{topic}`, which no kept row of "
                    f"{table} has"
                )

        written = _update_parts(con, storage, decision_of_parts, rejection_sqls, cuts, old)

    metadata["cuts"] = cuts
    record = TableRecord(
        table, decision.fingerprint, decision.row_spec, "sample_id", written, metadata
    )
    return finish(storage, record, {"decide": config}, decision.inputs, started_s)


def _describe_balance(con: duckdb.DuckDBPyConnection, decision: Decision) -> dict[str, Any]:
    """Return the record's metadata on resampling, with each topic's rows and wanted uses."""
    settings = decision.config.balance
    if settings is None:
        return {}
    topics = con.execute("""
        SELECT topic, num_rows, num_uses FROM quota
        QUALIFY is_usable OR NOT bool_or(is_usable) OVER () ORDER BY topic
    """).fetchall()
    return {
        "balance_spec": row_spec({"balance": settings}),
        "usable": decision.usable,
        "topic_rows": {topic: num_rows for topic, num_rows, _ in topics},
        "topic_uses": {topic: num_uses for topic, _, num_uses in topics},
    }


def _without_unused_duplicates(part: ScoredPart, config: Decide) -> ScoredPart:
    """Return a part without the duplicate tables that no rule reads.

    Score tables always stay, because each of them may contain an error for a row.
    """
    used = (record for record in part.duplicates if duplicates_in(record, config.expressions))
    return replace(part, duplicates=tuple(used))


def _part_fingerprints(
    con: duckdb.DuckDBPyConnection, storage: Storage, decision: Decision, cuts: dict[str, Any]
) -> list[str]:
    """Return for each part a digest of the rules, cut-offs and inputs that decide its rows."""
    parts = decision.parts
    rules_digest = digest(decision.row_spec, json.dumps([cuts["quantiles"], cuts["quota"]]))

    def used_duplicate_columns(part: ScoredPart) -> list[tuple[str, list[str]]]:
        """Return each of the part's duplicate files with the columns that rules read."""
        return [
            (record.path(part.place.index), duplicates_in(record, decision.config.expressions))
            for record in part.duplicates
        ]

    # Only the used columns are hashed. New copies change the group sizes in nearly all parts, but
    # rules rarely read the sizes.
    tasks = ((used_duplicate_columns(part),) for part in parts)
    duplicate_digests = _map_parts(con, storage, _digest_columns, tasks, parts)
    return [
        digest(rules_digest, part.place.origin, *part.versions, duplicate_digest)
        for part, duplicate_digest in zip(parts, duplicate_digests, strict=True)
    ]


def _update_parts(
    con: duckdb.DuckDBPyConnection,
    storage: Storage,
    decision: Decision,
    failures: list[str],
    cuts: dict[str, Any],
    old: TableRecord | None,
) -> tuple[Part, ...]:
    """Compute the parts whose inputs or cut-offs have changed, and return all parts in order.

    ``failures`` has each rule's SQL for the rejection reason, and ``cuts`` has the quantiles and
    topic quotas. ``con`` must contain the temporary tables of `prepare_cuts`.
    ``old`` is the previous version of the table.
    """
    config = decision.config
    is_component = decision.stage == "component_decisions"
    fingerprints = _part_fingerprints(con, storage, decision, cuts)
    stored_parts = {part.fingerprint: part for part in old.parts} if old else {}
    outdated = {
        fingerprint: part
        for fingerprint, part in zip(fingerprints, decision.parts, strict=True)
        if fingerprint not in stored_parts
    }

    num_rows = sum(part.num_rows for part in outdated.values())
    progress = Progress(decision.table, num_rows)
    writer = WholeTable(storage, decision.table, decision.fingerprint, DECISIONS, "sample_id")
    tasks = (
        (
            writer.for_part(part.place.origin, fingerprint),
            part.place.origin,
            decisions_sql(storage, (part,), config, failures, is_component),
        )
        for fingerprint, part in outdated.items()
    )
    cut_tables = [name for (name,) in con.execute("SHOW TABLES").fetchall()]
    for written in _map_parts(con, storage, _write_part, tasks, outdated.values(), cut_tables):
        stored_parts[written.fingerprint] = written
        progress.add(written.num_rows)
    progress.close()
    return tuple(stored_parts[fingerprint] for fingerprint in fingerprints)


def _map_parts(
    con: duckdb.DuckDBPyConnection,
    storage: Storage,
    work: Callable[..., T],
    arguments: Iterable[tuple[Any, ...]],
    parts: Collection[ScoredPart],
    tables: Iterable[str] = (),
) -> Iterator[T]:
    """Yield ``work(con, storage, *values)`` for the ``arguments`` of each of the ``parts``.

    Many parts are processed by tasks. Each task has its own DuckDB connection, with a copy of the
    small ``tables`` in ``con``.
    """
    if len(parts) < MIN_PARTS_FOR_TASKS:
        return (work(con, storage, *values) for values in arguments)
    table_rows = {name: con.table(name).to_arrow_table() for name in tables}
    tasks = ((storage, table_rows, work, batch) for batch in _batch_arguments(arguments, parts))
    return chain.from_iterable(parallel_map(_run_task, tasks))


def _batch_arguments(arguments: Iterable[T], parts: Iterable[ScoredPart]) -> Iterator[list[T]]:
    """Yield the parts' ``arguments`` in one batch per task. Small parts share a batch."""
    batch = []
    num_rows = 0
    for values, part in zip(arguments, parts, strict=True):
        batch.append(values)
        num_rows += part.num_rows
        if num_rows >= ROWS_PER_TASK or len(batch) == MAX_PARTS_PER_TASK:
            yield batch
            batch = []
            num_rows = 0
    if batch:
        yield batch


def _run_task(
    storage: Storage,
    tables: dict[str, pa.Table],
    work: Callable[..., T],
    batch: list[tuple[Any, ...]],
) -> list[T]:
    """Call ``work`` for a batch of parts, with a single-threaded connection that has ``tables``."""
    with databases.borrow(storage, threads=1) as con:
        for name, rows in tables.items():
            con.register(name, rows)
        return [work(con, storage, *values) for values in batch]


def _digest_columns(
    con: duckdb.DuckDBPyConnection, storage: Storage, files: list[tuple[str, list[str]]]
) -> str:
    """Hash the sample ids and the listed columns of ``files``, which are (path, columns) pairs."""
    hasher = xxhash.xxh3_128()
    for path, columns in files:
        rows = storage.read_table(path, ["sample_id", *columns]).combine_chunks()
        for batch in rows.to_batches():
            hasher.update(batch.serialize())
    return hasher.hexdigest()


def _write_part(
    con: duckdb.DuckDBPyConnection, storage: Storage, writer: WholeTable, origin: str, query: str
) -> Part:
    """Write the result of a query as the part with this origin, and return the part's record."""
    return writer.write(origin, lambda: _fetch(con, storage, query))


def _fetch(con: duckdb.DuckDBPyConnection, storage: Storage, query: str) -> pa.Table:
    """Return the result of a query. ``storage`` is unused, but `_map_parts` passes it."""
    return con.sql(query).to_arrow_table()


def prepare_cuts(
    con: duckdb.DuckDBPyConnection,
    storage: Storage,
    parts: tuple[ScoredPart, ...],
    config: Decide,
    usable: str = "true",
) -> list[str]:
    """Compute the cut-offs that depend on all rows, and store them as temporary tables.

    If rule n has ``top``, the table ``cut_<n>`` gets the score and id of its last kept row.
    Balancing creates the table ``quota``. Tables from earlier calls are replaced.

    Args:
        con: The connection in which the tables are created.
        storage: The workspace.
        parts: All parts of the dataset.
        config: The rules and the balancing.
        usable: An SQL condition for the rows that count for the quotas (see `prepare_quota`).

    Returns:
        For each of the `Decide.applied_rules`, an SQL expression over the columns of `scores_sql`.
        It gives the reason for a rejection, or NULL if the row passes.
    """
    max_rows = sum(part.num_rows for part in parts)
    cuts: list[str] = []
    failures: list[str] = []

    def scan_passed(topic: str, value: str) -> Scan:
        """Return the scan over the rows that have passed the rules so far."""
        passed = " AND ".join(f"({sql}) IS NULL" for sql in ("error", *failures))
        columns = f"{topic} AS topic, {value} AS value, sample_id"
        return partial(_scan_parts, con, storage, parts, columns, passed, cuts)

    for number, rule in enumerate(config.applied_rules):
        cut = None
        if rule.top is not None:
            cut = f"cut_{number}"
            value = value_sql(rule.expression)
            if rule.unless:
                value = f"CASE WHEN {value_sql(rule.unless)} THEN NULL ELSE {value} END"
            scan = scan_passed("''", value)
            choose_ranks = partial(_rank_of_last_kept, rule.top)
            last_row = find_ranked_rows(con, scan, max_rows, choose_ranks, is_descending=True)
            con.register("last_row", last_row)
            con.execute(
                f"CREATE OR REPLACE TEMP TABLE {cut} AS "
                "SELECT value AS score, sample_id FROM last_row"
            )
            con.unregister("last_row")
            cuts.append(cut)
        failures.append(failure_sql(rule, cut))

    if config.balance:
        topic = f"if({usable}, '', '{balance.UNUSABLE}') || {config.topic}"
        prepare_quota(con, scan_passed(topic, config.balance.u), max_rows, config.balance)
    return failures


def _rank_of_last_kept(fraction: float, counts: Mapping[str, int]) -> dict[str, int]:
    """Return how many rows a ``top`` rule keeps. 0.07 of 100 rows is exactly 7, and not 8."""
    exact = Fraction(str(fraction))
    return {topic: max(1, math.ceil(exact * count)) for topic, count in counts.items()}


def _scan_parts(
    con: duckdb.DuckDBPyConnection,
    storage: Storage,
    parts: tuple[ScoredPart, ...],
    columns: str,
    condition: str,
    cuts: Sequence[str],
    query: str,
    tables: Mapping[str, pa.Table],
) -> Iterator[pa.Table]:
    """Implement `Scan` for some ``columns`` of the rows that meet a condition with the ``cuts``."""

    def query_of(part: ScoredPart) -> str:
        rows = f"SELECT {columns} FROM ({scores_sql(storage, (part,))}) WHERE {condition}"
        return (
            f"WITH ranked AS (FROM ({rows}) WHERE topic IS NOT NULL AND value IS NOT NULL) {query}"
        )

    for name, rows in tables.items():
        con.register(name, rows)
    queries = ((query_of(part),) for part in parts)
    yield from _map_parts(con, storage, _fetch, queries, parts, [*cuts, *tables])
    for name in tables:
        con.unregister(name)


def read_cuts(con: duckdb.DuckDBPyConnection, config: Decide) -> dict[str, Any]:
    """Return the cut-offs that `prepare_cuts` has computed, as JSON values.

    ``quantiles`` has the last kept row [score, sample_id] of each ``top`` rule, and ``quota`` has
    one row per balanced topic. ``held`` is false, because they are not from an earlier run.
    """
    quantiles = {}
    for number, rule in enumerate(config.rules):
        if rule.top is not None:
            rows = con.execute(f"FROM cut_{number}").fetchall()
            quantiles[rule.name] = [list(row) for row in rows]
    query = f"SELECT {_QUOTA_COLUMNS} FROM quota ORDER BY topic"
    quota = con.execute(query).fetchall() if config.balance else []
    return {"quantiles": quantiles, "quota": [list(row) for row in quota], "held": False}


def changed_cuts(held: dict[str, Any], cuts: dict[str, Any]) -> dict[str, str]:
    """Return "<held score> instead of <new score>" for each ``top`` rule whose cut-off differs.

    ``held`` has the cut-offs of an earlier run, and ``cuts`` the new ones (see `read_cuts`).
    """
    changes = {}
    for name, held_rows in held["quantiles"].items():
        # A cut-off is a single row [score, sample_id], or is empty if no row had a score.
        new_rows = cuts["quantiles"][name]
        held_score = held_rows[0][0] if held_rows else None
        new_score = new_rows[0][0] if new_rows else None
        if held_score != new_score:
            scores = (held_score, new_score)
            texts = ["none" if score is None else f"{score:.4g}" for score in scores]
            changes[name] = " instead of ".join(texts)
    return changes


def restore_cuts(con: duckdb.DuckDBPyConnection, config: Decide, held: dict[str, Any]) -> None:
    """Overwrite the cut-off tables in ``con`` with the ``held`` values of an earlier run.

    This keeps decisions stable when a dataset grows. Topics without an earlier quota keep their new
    quota.
    """
    for number, rule in enumerate(config.rules):
        if rule.top is not None and held["quantiles"][rule.name]:
            con.execute(f"DELETE FROM cut_{number}")
            con.executemany(f"INSERT INTO cut_{number} VALUES (?, ?)", held["quantiles"][rule.name])
    for row in held["quota"]:
        topic = row[0]
        con.execute("DELETE FROM quota WHERE topic = ?", [topic])
        con.execute(f"INSERT INTO quota ({_QUOTA_COLUMNS}) VALUES (?, ?, ?, ?, ?)", row)


def decisions_sql(
    storage: Storage,
    parts: tuple[ScoredPart, ...],
    config: Decide,
    failures: list[str],
    is_component: bool = False,
) -> str:
    """Return a query for each sample's status, reason, failed rules, topic and repeats.

    Args:
        storage: The workspace.
        parts: The parts whose samples are decided.
        config: The rules and the balancing.
        failures: The result of `prepare_cuts`, whose temporary tables the query also needs.
        is_component: Whether the rules are the `where` of a mixture. A sample that a person keeps
            in its dataset does not belong to every component.
    """
    base = scores_and_topic_sql(storage, parts)
    is_dropped = has_override_sql(storage, parts, "drop")
    is_rescued = "false" if is_component else has_override_sql(storage, parts, "keep")
    reasons = [f"if(_is_dropped, '{OVERRIDE}', NULL)", *failures]
    base = f"SELECT *, {is_dropped} AS _is_dropped FROM ({base})"
    failed = f"list_filter([{', '.join(reasons)}]::VARCHAR[], lambda x: x IS NOT NULL)"
    judged = (
        f"SELECT sample_id, error, {config.topic} AS topic, {failed} AS failed_rules FROM ({base})"
    )
    uses = "1"
    if config.balance:
        judged = f"SELECT * FROM ({judged}) LEFT JOIN quota USING (topic)"
        # Only passed rows need their random number, which costs an MD5 hash each.
        passed = f"error IS NULL AND (len(failed_rules) = 0 OR {is_rescued})"
        uses = f"CASE WHEN {passed} THEN {repeats_sql(config.balance)} END"
    # Some samples have an error so that nothing reads them, but they count as rejected.
    return f"""
        SELECT sample_id,
          CASE WHEN error.type IN ('{FORGOTTEN}', '{NOT_IN_SUBSET}', '{NO_CLIP}') THEN 'rejected'
               WHEN error IS NOT NULL THEN 'failed'
               WHEN is_rescued THEN 'kept'
               WHEN len(failed_rules) > 0 OR uses = 0 THEN 'rejected' ELSE 'kept' END AS status,
          CASE WHEN error.type IN ('{FORGOTTEN}', '{NOT_IN_SUBSET}') THEN error.type
               WHEN error IS NOT NULL THEN error.stage || ':' || error.type
               WHEN is_rescued THEN '{OVERRIDE}'
               WHEN len(failed_rules) > 0 THEN failed_rules[1]
               WHEN uses = 0 THEN 'balance:' || topic END AS reason,
          CASE WHEN error IS NOT NULL THEN []::VARCHAR[] ELSE failed_rules END AS failed_rules,
          topic, if(status = 'kept', greatest(uses, 1), 0)::INTEGER AS repeats
        FROM (SELECT *, {uses} AS uses, {is_rescued} AS is_rescued FROM ({judged}))
    """
