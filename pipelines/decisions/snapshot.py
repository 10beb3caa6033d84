"""The stored decisions of a dataset, with the rules and the scores that they were computed from.

The rules come from the record of the run, because the recipe may have changed, or may have been
overridden on the command line.
"""

from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

import duckdb
import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.decisions.balance import Balance
from nextscale.pipelines.decisions.columns import ScoredPart, scores_sql
from nextscale.pipelines.decisions.decide import Decide, Decision, Stage, hold, prepare_cuts
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.engine.table import build_described, load_existing, load_run
from nextscale.pipelines.sources.parts import dataset_parts
from nextscale.pipelines.sources.source import Source

ADVICE = "run `nextscale curate` first"


class Arrivals(NamedTuple):
    """The rows that passed all rules before a rule."""

    rule: Rule
    rows: str  # SQL query
    failure: str  # SQL expression over the rows, see `rules.failure_sql`
    cut: str | None  # table (score, sample_id) with the last kept row of a quantile


@dataclass(frozen=True)
class Decided:
    """Decisions with their rules and inputs."""

    storage: Storage
    dataset: str
    config: Decide
    parts: tuple[ScoredPart, ...]
    stale: bool  # whether the inputs or the rules of the recipe have changed since
    held: dict[str, Any] | None = None  # earlier cut-offs that the decisions still use

    @cached_property
    def scores(self) -> str:
        """Query for all samples with the columns of all score groups, and ``error``."""
        return scores_sql(self.storage, self.parts)

    def columns(self, con: duckdb.DuckDBPyConnection) -> pa.Schema:
        """Return the columns that rules may use, with their types."""
        return (
            con.sql(f"SELECT * EXCLUDE (error) FROM ({self.scores}) LIMIT 0")
            .to_arrow_table()
            .schema
        )

    def arrivals(self, con: duckdb.DuckDBPyConnection) -> list[Arrivals]:
        """Return the rows that reached each rule. Creates the tables of `prepare_cuts` in ``con``.

        Raises ConfigError for invalid rules.
        """
        self.config.check(self.columns(con))  # stored rules are not trusted
        failures = prepare_cuts(con, self.storage, self.parts, self.config)
        if self.held is not None:
            hold(con, self.config, self.held)
        arrivals = []
        passed = "error IS NULL"
        for number, (rule, failure) in enumerate(zip(self.config.rules, failures, strict=True)):
            rows = f"SELECT * FROM ({self.scores}) WHERE {passed}"
            cut = None if rule.top is None else f"cut_{number}"
            arrivals.append(Arrivals(rule, rows, failure, cut))
            passed += f" AND ({failure}) IS NULL"
        return arrivals


def decided(
    storage: Storage,
    dataset: str,
    sources: tuple[Source, ...],
    stage: Stage = "decisions",
    current: Decide | None = None,
) -> Decided:
    """Return the stored decisions of a dataset. Raises ConfigError if they do not exist.

    They are ``stale`` if their inputs have changed, or if ``current`` contains other rules.
    """
    record, run = load_run(storage, Tables(stage).of(dataset), ADVICE)
    config = _config(run)

    def load_input(table: str) -> TableRecord:
        # If recipes with other settings use the table, the version that the decisions have read
        return load_existing(storage, table, ADVICE, record.inputs.get(table, ""))

    inputs = run["inputs"]
    used = tuple(source for source in sources if Tables.SAMPLES.of(source.name) in inputs)
    if not used:
        raise ConfigError(
            f"{record.table} was computed from {', '.join(run['inputs'])}, but not from a source "
            "of this recipe: run `nextscale curate`"
        )
    samples = tuple(load_input(Tables.SAMPLES.of(source.name)) for source in used)
    groups = {
        source.name: tuple(
            load_input(table)
            for table in inputs
            if parse_table(table)[:2] == (Tables.SCORES, source.name)
        )
        for source in used
    }
    places = dataset_parts(used, samples)
    duplicates, captions = (
        tuple(load_input(table) for table in inputs if kind.includes(table))
        for kind in (Tables.DUPLICATES, Tables.CAPTIONS)
    )
    parts = tuple(
        ScoredPart(place, groups[place.source.name], duplicates, captions[0] if captions else None)
        for place in places
    )
    num_parts = {source.name: len(r.parts) for source, r in zip(used, samples, strict=True)}
    aligned = [(group, num_parts[name]) for name in groups for group in groups[name]]
    aligned += [(table, len(places)) for table in (*duplicates, *captions)]
    for table, count in aligned:
        if len(table.parts) != count:
            raise ConfigError(f"{table.table} is older than its samples: run `nextscale curate`")
    stale = Decision(dataset, parts, current or config, stage).fingerprint != record.fingerprint
    cuts = record.metadata["cuts"]
    return Decided(storage, dataset, config, parts, stale, cuts if cuts["held"] else None)


def rules(storage: Storage, dataset: str, stage: Stage = "decisions") -> tuple[Rule, ...]:
    """Return the rules that ``<stage>/<dataset>`` was computed with. Raises ConfigError."""
    return _config(load_run(storage, Tables(stage).of(dataset), ADVICE)[1]).rules


def _config(run: dict[str, Any]) -> Decide:
    """Return the rules of a run."""
    settings, balance = run["config"]["decide"], run["config"]["decide"]["balance"]
    return Decide(
        rules=tuple(build_described(Rule, rule) for rule in settings["rules"]),
        balance=None if balance is None else build_described(Balance, balance),
    )
