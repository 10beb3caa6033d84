"""State why a sample has its result: the rule, the sample's values, and the threshold or cap."""

from collections.abc import Iterator, Mapping
from typing import Any

from nextscale.infra.schema import OVERRIDE
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.snapshot import Decided
from nextscale.pipelines.engine.table import load_existing
from nextscale.tools.pages.charts import number
from nextscale.tools.reports.explain import describe_cap


def describe_verdict(decided: Decided, row: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield labels and texts for a sample, given its scores and its columns of ``results``."""
    storage = decided.storage
    decisions = load_existing(storage, Tables.DECISIONS.of(decided.dataset))
    reason = row["reason"] or ""
    name, _, detail = reason.partition(":")
    rules = list(decided.config.rules)
    if load_record(storage, Tables.CAPTION_DECISIONS.of(decided.dataset)):
        rules += snapshot.rules(storage, decided.dataset, "caption_decisions")
    rule = next((rule for rule in rules if rule.name == name), None)

    yield "result", ": ".join(filter(None, (row["status"], reason)))
    if row["failed_message"]:
        yield "error", row["failed_message"]
    elif reason == OVERRIDE:
        yield "because", "a person has decided so, about this sample or a copy of it"
    elif name == "balance":
        yield "because", f"its topic is too frequent{describe_cap(decisions, detail)}"
    elif rule is not None:
        yield from _describe_rule(decisions, rule, row)
    if row["not_packed"]:
        yield "not packed", row["not_packed"]


def _describe_rule(
    decisions: TableRecord, rule: Rule, row: Mapping[str, Any]
) -> Iterator[tuple[str, str]]:
    yield "the rule keeps", rule.text
    cuts = decisions.metadata["cuts"]["quantiles"].get(rule.name, ())
    if cuts and not rule.within:
        yield "lowest kept value", _format(cuts[0][0])
    for column, value in row.items():
        if column.lower() in rule.columns:
            yield column, _format(value)


def _format(value: Any) -> str:
    if value is None:
        return "no value"
    return number(value) if isinstance(value, float) else str(value)
