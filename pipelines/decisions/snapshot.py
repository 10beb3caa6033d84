"""The stored decisions of a dataset, with the rules and the scores that they were computed from.

The rules come from the record of the run, because the recipe may have changed, or may have been
overridden on the command line.
"""

from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, NamedTuple

import duckdb
import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import SOURCE_TEXTS
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord, group_by_source
from nextscale.pipelines.decisions.balance import Balance
from nextscale.pipelines.decisions.columns import ScoredPart, scores_sql
from nextscale.pipelines.decisions.decide import (
    OWN_FINGERPRINT,
    Cuts,
    Decision,
    Stage,
    prepare_cuts,
)
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.settings import Decide, Usability
from nextscale.pipelines.engine.table import build_described, load_existing, load_run
from nextscale.pipelines.sources.parts import dataset_parts
from nextscale.pipelines.sources.source import Source

ADVICE = "run `nextscale curate` first"


class Arrivals(NamedTuple):
    """A rule, and the rows that reach it because they passed all earlier rules."""

    rule: Rule
    rows: str  # An SQL query for the rows.
    failure: str  # An SQL expression for why a row fails the rule (see `rules.failure_sql`).
    cut: str | None  # For a `top` rule, the table with the last kept row of each group.


@dataclass(frozen=True)
class Decided:
    """Decisions with their rules and inputs."""

    storage: Storage
    dataset: str
    config: Decide
    parts: tuple[ScoredPart, ...]
    stale: bool  # Whether the inputs or the recipe's rules have changed since the decisions.
    held: Cuts | None = None  # The earlier cut-offs that `hold_cuts` has kept.
    usability: Usability = Usability()

    def with_config(self, config: Decide) -> Decision:
        """Describe the decisions that other settings would make about the same samples."""
        return Decision(self.dataset, self.parts, config, usability=self.usability)

    @cached_property
    def scores(self) -> str:
        """An SQL query for all samples with the columns of all score groups, and ``error``."""
        return scores_sql(self.storage, self.parts)

    def columns(self, con: duckdb.DuckDBPyConnection) -> pa.Schema:
        """Return the columns that rules may use, with their types."""
        no_rows = con.sql(f"SELECT * EXCLUDE (error, {SOURCE_TEXTS}) FROM ({self.scores}) LIMIT 0")
        return no_rows.to_arrow_table().schema

    def arrivals(self, con: duckdb.DuckDBPyConnection) -> list[Arrivals]:
        """Return the rows that reached each rule. Creates the tables of `prepare_cuts` in ``con``.

        Raises ConfigError for invalid rules.
        """
        self.config.check(self.columns(con))  # Stored rules are not trusted.
        rules = self.with_config(replace(self.config, balance=None))
        rejection_sqls = prepare_cuts(con, self.storage, rules, self.held)
        arrivals = []
        passed = "error IS NULL"
        for number, (rule, rejection_sql) in enumerate(
            zip(self.config.applied_rules, rejection_sqls, strict=True)
        ):
            rows = f"SELECT * FROM ({self.scores}) WHERE {passed}"
            cut_table = None if rule.top is None else f"cut_{number}"
            arrivals.append(Arrivals(rule, rows, rejection_sql, cut_table))
            # The expression gives the reason for a rejection, or NULL if the row passes.
            passed += f" AND ({rejection_sql}) IS NULL"
        return arrivals


def decided(
    storage: Storage,
    dataset: str,
    sources: tuple[Source, ...],
    stage: Stage = "decisions",
    current: Decide | None = None,
) -> Decided:
    """Load the stored decisions of a dataset, with the rules and tables that they came from.

    Args:
        storage: The workspace.
        dataset: The name of the dataset.
        sources: The recipe's sources. Sources that the decisions did not read are ignored.
        stage: Which kind of decision table to load.
        current: The recipe's current rules. The result is ``stale`` if they differ from the stored
            rules, or if the inputs have changed.

    Raises:
        ConfigError: If the decisions do not exist, or their input tables no longer fit together.
    """
    record, run = load_run(storage, Tables(stage).of(dataset), ADVICE)
    config = _stored_config(run)

    def load_input(table: str) -> TableRecord:
        """Return an input table with the settings that it had when the decisions were made."""
        return load_existing(storage, table, ADVICE, record.inputs.get(table, ""))

    inputs = run["inputs"]
    used_sources = tuple(source for source in sources if Tables.SAMPLES.of(source.name) in inputs)
    if not used_sources:
        raise ConfigError(
            f"{record.table} was computed from {', '.join(run['inputs'])}, but not from a source "
            "of this recipe: run `nextscale curate`"
        )
    samples = tuple(load_input(Tables.SAMPLES.of(source.name)) for source in used_sources)
    scores = group_by_source(load_input(table) for table in inputs if Tables.SCORES.includes(table))
    scores_by_source = {source.name: tuple(scores.get(source.name, ())) for source in used_sources}

    sample_parts = dataset_parts(used_sources, samples)
    duplicates = tuple(load_input(table) for table in inputs if Tables.DUPLICATES.includes(table))
    captions = tuple(load_input(table) for table in inputs if Tables.CAPTIONS.includes(table))
    parts = tuple(
        ScoredPart(
            part,
            scores_by_source[part.source.name],
            duplicates,
            captions[0] if captions else None,
        )
        for part in sample_parts
    )

    # The tables are joined part by part, so their numbers of parts must agree.
    expected_counts: list[tuple[TableRecord, int]] = []
    for source, source_samples in zip(used_sources, samples, strict=True):
        expected_counts += [
            (group, len(source_samples.parts)) for group in scores_by_source[source.name]
        ]
    expected_counts += [(table, len(sample_parts)) for table in (*duplicates, *captions)]
    for table, count in expected_counts:
        if len(table.parts) != count:
            raise ConfigError(f"{table.table} is older than its samples: run `nextscale curate`")

    decision = Decision(dataset, parts, current or config, stage)
    stale = decision.own_fingerprint != record.metadata.get(OWN_FINGERPRINT, record.fingerprint)
    stale = stale and storage.as_of is None  # No run changes an earlier version, such as a tag.
    cuts = record.metadata["cuts"]
    # "held" means that the run reused the cut-offs of an earlier run (`hold_cuts`).
    reused_cuts = cuts["quantiles"] if cuts["held"] else None
    usability = Usability(*record.metadata.get("usability", ()))
    return Decided(storage, dataset, config, parts, stale, reused_cuts, usability)


def rules(storage: Storage, dataset: str, stage: Stage = "decisions") -> tuple[Rule, ...]:
    """Return the rules that ``<stage>/<dataset>`` was computed with. Raises ConfigError."""
    _, run = load_run(storage, Tables(stage).of(dataset), ADVICE)
    return _stored_config(run).applied_rules


def _stored_config(run: dict[str, Any]) -> Decide:
    """Rebuild the rules and the balancing from the JSON record of a run."""
    settings = run["config"]["decide"]
    balance = settings["balance"]
    return Decide(
        rules=tuple(build_described(Rule, rule) for rule in settings["rules"]),
        balance=None if balance is None else build_described(Balance, balance),
    )
