"""Decisions: SQL rules over all score groups, for every sample of a dataset.

Rules apply in order, and a quantile is computed over the rows that passed all earlier rules. NULL
fails a rule with the reason `<rule>:missing`. Afterwards, topics are balanced. The first pass over
the parts computes quantiles and quotas, and the second pass applies them to each part. A part
whose inputs and cut-offs are unchanged is not computed again.
"""

import json
import logging
import math
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from fractions import Fraction
from functools import cached_property
from typing import Any, ClassVar, Literal, TypeVar

import duckdb
import pyarrow as pa
import xxhash

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import DECISIONS, FORGOTTEN, digest
from nextscale.infra.sql import catalog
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
from nextscale.pipelines.decisions.balance import Balance, absent_topics, prepare_quota, repeats_sql
from nextscale.pipelines.decisions.columns import (
    ScoredPart,
    duplicates_in,
    scores_and_topic_sql,
    scores_sql,
)
from nextscale.pipelines.decisions.rules import Rule, check_expression, check_rule, failure_sql
from nextscale.pipelines.decisions.values import VERSION, value_sql
from nextscale.pipelines.engine.pool import Retry, RunCosts
from nextscale.pipelines.engine.progress import Progress
from nextscale.pipelines.engine.table import Table
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.engine.whole_table import WholeTable

logger = logging.getLogger(__name__)

MIN_PARTS_FOR_TASKS = 32  # fewer are decided faster than workers start

T = TypeVar("T")
Stage = Literal["decisions", "caption_decisions", "component_decisions"]


@dataclass(frozen=True, kw_only=True)
class Decide:
    """The rules of a dataset, and how its topics are balanced."""

    not_in_output: ClassVar[tuple[str, ...]] = ("hold_cuts",)
    version: ClassVar[int] = VERSION + 1

    rules: tuple[Rule, ...] = ()  # applied in order; the first that fails is the reason
    balance: Balance | None = None
    # Keep the cut-offs of `top` and `balance` when the dataset grows, so that earlier decisions do
    # not change. Set it to false once to compute them again from all rows.
    hold_cuts: bool = False

    def __post_init__(self) -> None:
        names = [rule.name for rule in self.rules]
        for name in names:
            if names.count(name) > 1:
                raise ConfigError(f"duplicate rule name `{name}`: rename one")

    @property
    def topic(self) -> str:
        """SQL expression of a row's topic: what balancing uses, or else the score ``topic``."""
        return f"{value_sql(self.balance.by if self.balance else 'topic')}::VARCHAR"

    @property
    def expressions(self) -> list[str]:
        return [
            *(rule.expression for rule in self.rules),
            self.balance.by if self.balance else "topic",
        ]

    def check(self, columns: pa.Schema) -> None:
        """Raise ConfigError if a rule cannot be applied to these columns."""
        for rule in self.rules:
            check_rule(rule, columns)
        if self.balance:
            kind = check_expression(self.balance.by, columns, "decide.balance.by")
            if kind != "VARCHAR":
                raise ConfigError(
                    f"decide.balance.by: `{self.balance.by}` is {kind}, expected text"
                )


@dataclass(frozen=True)
class Decision(Table):
    """The table of decisions of a dataset: its inputs and its rules."""

    dataset: str
    parts: tuple[ScoredPart, ...]
    config: Decide
    # caption_decisions: rules for captioned samples; component_decisions: `where` of a mixture
    stage: Stage = "decisions"

    @property
    def table(self) -> str:
        return Tables(self.stage).of(self.dataset)

    @property
    def inputs(self) -> tuple[TableRecord, ...]:
        records = {record.table: record for part in self.parts for record in part.tables}
        return tuple(records.values())

    @cached_property
    def row_spec(self) -> str:
        return row_spec({"decide": self.config})

    @cached_property
    def fingerprint(self) -> str:
        # Quantiles and caps depend on all rows, so that new rows may change every decision.
        return fingerprint(self.row_spec, self.inputs)

    def has_work_left(self, old: TableRecord, retry: Retry | None) -> bool:
        return bool(old.metadata["cuts"]["held"]) and not self.config.hold_cuts

    def update(self, storage: Storage, retry: Retry | None, costs: RunCosts | None) -> TableRecord:
        return decide(storage, self)


def decide(storage: Storage, decision: Decision) -> TableRecord:
    """Write ``decisions/<dataset>``, and return its record."""
    table, config = decision.table, decision.config
    old = load_record(storage, table)
    held = old.metadata["cuts"] if old and old.row_spec == decision.row_spec else None
    started = time.time()
    parts = tuple(_without_unused(part, config) for part in decision.parts)
    con = catalog.connect(storage, *catalog.machine_limits(), views=False)
    failures = prepare_cuts(con, storage, parts, config)
    cuts = read_cuts(con, config)
    if config.hold_cuts and held is not None:
        for name, change in changed_cuts(held, cuts).items():
            logger.warning(f"  note: {table} keeps the cut-off of `{name}`: {change} from all rows")
        hold(con, config, held)
        cuts = read_cuts(con, config) | {"held": True}
    for topic in absent_topics(con, config.balance) if config.balance else ():
        logger.warning(
            f"  note: decide.balance names the topic `{topic}`, which no kept row of {table} has"
        )
    written = _update_parts(con, storage, replace(decision, parts=parts), failures, cuts, old)
    con.close()
    metadata = {"cuts": cuts}
    record = TableRecord(
        table, decision.fingerprint, decision.row_spec, "sample_id", written, metadata
    )
    return finish(storage, record, {"decide": config}, decision.inputs, started)


def _without_unused(part: ScoredPart, config: Decide) -> ScoredPart:
    """Return a part without the duplicates that no rule reads. Any score group may fail a row."""
    used = (record for record in part.duplicates if duplicates_in(record, config.expressions))
    return replace(part, duplicates=tuple(used))


def _update_parts(
    con: duckdb.DuckDBPyConnection,
    storage: Storage,
    decision: Decision,
    failures: list[str],
    cuts: dict[str, Any],
    old: TableRecord | None,
) -> tuple[Part, ...]:
    """Compute the parts whose inputs or cut-offs have changed, and return all parts in order."""
    parts, config = decision.parts, decision.config
    rules = digest(decision.row_spec, json.dumps([cuts["quantiles"], cuts["quota"]]))
    # New repeats change the sizes of groups in nearly all parts, but rules rarely read them.
    columns = (
        ([(r.path(p.place.index), duplicates_in(r, config.expressions)) for r in p.duplicates],)
        for p in parts
    )
    digests = _each_part(con, storage, _digest_columns, columns, len(parts))
    fingerprints = [
        digest(rules, part.place.origin, *part.versions, duplicates)
        for part, duplicates in zip(parts, digests, strict=True)
    ]
    done = {part.fingerprint: part for part in old.parts} if old else {}
    outdated = {f: part for f, part in zip(fingerprints, parts, strict=True) if f not in done}
    places = [part.place for part in outdated.values()]
    progress = Progress(decision.table, sum(p.samples.parts[p.part].num_rows for p in places))
    writer = WholeTable(storage, decision.table, decision.fingerprint, DECISIONS, "sample_id")
    tasks = (
        (
            writer.for_part(part.place.origin, fingerprint),
            part.place.origin,
            decisions_sql(storage, (part,), config, failures),
        )
        for fingerprint, part in outdated.items()
    )
    tables = [name for (name,) in con.execute("SHOW TABLES").fetchall()]
    for written in _each_part(con, storage, _write_part, tasks, len(outdated), tables):
        done[written.fingerprint] = written
        progress.add(written.num_rows)
    progress.close()
    return tuple(done[fingerprint] for fingerprint in fingerprints)


def _each_part(
    con: duckdb.DuckDBPyConnection,
    storage: Storage,
    work: Callable[..., T],
    arguments: Iterable[tuple[Any, ...]],
    num_parts: int,
    tables: Iterable[str] = (),
) -> Iterator[T]:
    """Yield ``work(con, storage, *values)``. Tasks get a copy of these small ``tables``."""
    if num_parts < MIN_PARTS_FOR_TASKS:
        return (work(con, storage, *values) for values in arguments)
    repeats = {name: con.table(name).to_arrow_table() for name in tables}
    return parallel_map(_run_task, ((storage, repeats, work, values) for values in arguments))


def _run_task(
    storage: Storage, tables: dict[str, pa.Table], work: Callable[..., T], values: tuple[Any, ...]
) -> T:
    with catalog.connect(storage, threads=1, views=False) as con:
        for name, rows in tables.items():
            con.register(name, rows)
        return work(con, storage, *values)


def _digest_columns(
    con: duckdb.DuckDBPyConnection, storage: Storage, files: list[tuple[str, list[str]]]
) -> str:
    """Return a digest of the ids and of some columns of files."""
    hash_ = xxhash.xxh3_128()
    for path, columns in files:
        rows = storage.read_table(path, ["sample_id", *columns]).combine_chunks()
        for batch in rows.to_batches():
            hash_.update(batch.serialize())
    return hash_.hexdigest()


def _write_part(
    con: duckdb.DuckDBPyConnection, storage: Storage, writer: WholeTable, origin: str, query: str
) -> Part:
    return writer.write(origin, lambda: _fetch(con, storage, query))


def _fetch(con: duckdb.DuckDBPyConnection, storage: Storage, query: str) -> pa.Table:
    return con.sql(query).to_arrow_table()


def prepare_cuts(
    con: duckdb.DuckDBPyConnection, storage: Storage, parts: tuple[ScoredPart, ...], config: Decide
) -> list[str]:
    """Create the one-row tables of quantiles (``cut_0``, …) and the quota of topics in ``con``.

    Returns each rule's failure expression over `scores_sql`. Replaces the tables of earlier calls.
    """
    cuts = {n: f"cut_{n}" for n, rule in enumerate(config.rules) if rule.top is not None}
    if cuts or config.balance:
        _collect(con, storage, parts, config)
    passed = "true"
    for number, cut in cuts.items():
        rule = config.rules[number]
        scored = (
            f"SELECT score_{number} AS score, sample_id FROM judged "
            f"WHERE {passed} AND first_failed > {number} AND score IS NOT NULL"
        )
        [(total,)] = con.execute(f"SELECT count(*) FROM ({scored})").fetchall()
        # The rank of the last kept row. Fractions are exact: 0.07 of 100 rows is 7, not 8.
        last = max(math.ceil(Fraction(str(rule.top)) * total), 1) - 1
        # Only scores are sorted, and then the ids of rows whose score is equal to that of the last.
        con.execute(
            f"CREATE OR REPLACE TEMP TABLE {cut} AS "
            f"WITH scored AS NOT MATERIALIZED ({scored}), "
            f"bound AS (SELECT score FROM scored ORDER BY score DESC LIMIT 1 OFFSET {last}), "
            "above AS (SELECT count(*) FROM scored WHERE score > (FROM bound)) "
            "SELECT score, sample_id FROM scored WHERE score = (FROM bound) "
            f"ORDER BY sample_id LIMIT 1 OFFSET ({last} - (FROM above))"
        )
        passed += f" AND ({failure_sql(replace(rule, by=f'score_{number}'), cut)}) IS NULL"
    if config.balance:
        rows = f"SELECT topic, sample_id FROM judged WHERE {passed}"
        prepare_quota(con, f"{rows} AND first_failed = {len(config.rules)}", config.balance)
    con.execute("DROP TABLE IF EXISTS judged")
    return [failure_sql(rule, cuts.get(number)) for number, rule in enumerate(config.rules)]


def read_cuts(con: duckdb.DuckDBPyConnection, config: Decide) -> dict[str, Any]:
    """Return the cut-offs that `prepare_cuts` has computed, as JSON values."""
    quantiles = {
        rule.name: con.execute(f"FROM cut_{number}").fetchall()
        for number, rule in enumerate(config.rules)
        if rule.top is not None
    }
    quota = con.execute("FROM quota ORDER BY topic").fetchall() if config.balance else []
    as_lists = {name: [list(row) for row in rows] for name, rows in quantiles.items()}
    return {"quantiles": as_lists, "quota": [list(row) for row in quota], "held": False}


def changed_cuts(held: dict[str, Any], cuts: dict[str, Any]) -> dict[str, str]:
    """Return the quantiles whose cut-off would change, with the old and the new score."""
    changes = {}
    for name, rows in held["quantiles"].items():
        scores = [row[0][0] if row else None for row in (rows, cuts["quantiles"][name])]
        if scores[0] != scores[1]:
            changes[name] = " instead of ".join(f"{s:.4g}" if s else "none" for s in scores)
    return changes


def hold(con: duckdb.DuckDBPyConnection, config: Decide, held: dict[str, Any]) -> None:
    """Replace cut-offs by earlier ones. Topics without an earlier quota keep the new one."""
    for number, rule in enumerate(config.rules):
        if rule.top is not None and held["quantiles"][rule.name]:
            con.execute(f"DELETE FROM cut_{number}")
            con.executemany(f"INSERT INTO cut_{number} VALUES (?, ?)", held["quantiles"][rule.name])
    for row in held["quota"]:
        con.execute("DELETE FROM quota WHERE topic = ?", [row[0]])
        con.execute("INSERT INTO quota VALUES (?, ?, ?, ?, ?)", row)


def _collect(
    con: duckdb.DuckDBPyConnection, storage: Storage, parts: tuple[ScoredPart, ...], config: Decide
) -> None:
    """Create the table ``judged`` with the values that quantiles and the quota need.

    Columns are sample_id, topic, ``score_<n>`` of each quantile, and ``first_failed``, the index of
    the first condition that the row fails (or the number of rules). It omits rows that fail before
    the first quantile. Tasks join the tables part by part, and the result may spill to disk.
    """
    rules = config.rules
    quantiles = [n for n, rule in enumerate(rules) if rule.top is not None]
    conditions = {n: failure_sql(r, None) for n, r in enumerate(rules) if r.top is None}
    first = min(quantiles, default=len(rules))
    fails = [f"WHEN ({f}) IS NOT NULL THEN {n}" for n, f in conditions.items() if n > first]
    failed = f"CASE {' '.join(fails)} ELSE {len(rules)} END" if fails else str(len(rules))
    columns = ["sample_id", f"{failed} AS first_failed"]
    columns += [f"{value_sql(rules[n].expression)} AS score_{n}" for n in quantiles]
    if config.balance:
        columns.append(f"{config.topic} AS topic")
    passes = ["error IS NULL", *(f"({f}) IS NULL" for n, f in conditions.items() if n < first)]
    passed = " AND ".join(passes)
    queries = (
        (f"SELECT {', '.join(columns)} FROM ({scores_sql(storage, (part,))}) WHERE {passed}",)
        for part in parts
    )
    for number, rows in enumerate(_each_part(con, storage, _fetch, queries, len(parts))):
        into = "INSERT INTO judged" if number else "CREATE OR REPLACE TEMP TABLE judged AS"
        con.register("judged_part", rows)
        con.execute(f"{into} FROM judged_part")
        con.unregister("judged_part")


def decisions_sql(
    storage: Storage, parts: tuple[ScoredPart, ...], config: Decide, failures: list[str]
) -> str:
    """Return the query for rows of DECISIONS. It needs the tables of `prepare_cuts`."""
    base = scores_and_topic_sql(storage, parts)
    failed = f"list_filter([{', '.join(failures)}]::VARCHAR[], lambda x: x IS NOT NULL)"
    judged = (
        f"SELECT sample_id, error, {config.topic} AS topic, {failed} AS failed_rules FROM ({base})"
    )
    share = "1"
    if config.balance:
        judged = f"SELECT * FROM ({judged}) LEFT JOIN quota USING (topic)"
        # Only passed rows need their u, which costs an MD5 each.
        passed = "error IS NULL AND len(failed_rules) = 0"
        share = f"CASE WHEN {passed} THEN {repeats_sql(config.balance)} END"
    return f"""
        SELECT sample_id,
          CASE WHEN error.type = '{FORGOTTEN}' THEN 'rejected' WHEN error IS NOT NULL THEN 'failed'
               WHEN len(failed_rules) > 0 OR share = 0 THEN 'rejected' ELSE 'kept' END AS status,
          CASE WHEN error.type = '{FORGOTTEN}' THEN error.type
               WHEN error IS NOT NULL THEN error.stage || ':' || error.type
               WHEN len(failed_rules) > 0 THEN failed_rules[1]
               WHEN share = 0 THEN 'balance:' || topic END AS reason,
          CASE WHEN error IS NOT NULL THEN []::VARCHAR[] ELSE failed_rules END AS failed_rules,
          topic, if(status = 'kept', share, 0)::INTEGER AS repeats
        FROM (SELECT *, {share} AS share FROM ({judged}))
    """
