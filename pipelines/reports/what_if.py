"""``nextscale stats RECIPE --what-if RULE``: the funnel under other rules, from the stored scores.

    --what-if "blurred: clarity > 0.5"   replaces the rule `blurred`, or adds it
    --what-if "blurred:"                 removes the rule `blurred`; "balance:" removes balancing
    --what-if "clarity > 0.5"            adds a rule
    --what-if "top 0.3 by clarity"       adds a quantile

A condition that starts with the name of a rule, such as "aesthetic > 5", replaces this rule. The
changes apply to the rules that made the decisions. The SQL of the decisions is counted instead of
written, so the numbers are those that `nextscale curate` would give. Those of a large dataset are
estimated from its subset.
"""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace

import duckdb

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.pipelines.decisions.balance import Balance, quotas
from nextscale.pipelines.decisions.decide import Decide, decisions_sql, prepare_cuts
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.snapshot import Decided, decided
from nextscale.pipelines.phases.summary import funnel
from nextscale.pipelines.phases.summary.counts import REASON
from nextscale.pipelines.phases.summary.subset import Subset, open_subset
from nextscale.pipelines.recipes.recipe import Recipe

MAX_TOPICS = 100
_NAME = re.compile(r"[\w .-]+")  # of a new rule
_TOP = re.compile(r"top\s+(\S+)\s+by\s+(.+)", re.DOTALL | re.IGNORECASE)


@dataclass(frozen=True)
class RuleCounts:
    """Counts of samples under some rules. Samples without a topic have the topic None."""

    ends: Counter[tuple[str, str | None]] = field(default_factory=Counter)  # by status and reason
    passed: Counter[str | None] = field(default_factory=Counter)  # by topic: pass all rules
    selected: Counter[str | None] = field(default_factory=Counter)  # by topic: after balancing
    repeats: Counter[str | None] = field(default_factory=Counter)  # by topic: how often used

    def steps(self, rules: Sequence[Rule]) -> list[tuple[str, int]]:
        """Return (step, count) as `stats.funnel` does, up to the selected samples."""
        steps = funnel.steps_of([rule.name for rule in rules], self.ends)
        total = self.repeats.total()
        return steps if total == self.selected.total() else [*steps, ("with repeats", total)]


def change_rules(config: Decide, changes: Sequence[str]) -> Decide:
    """Return ``config`` with all changes, applied in order. Raises ConfigError."""
    for number, change in enumerate(changes, start=1):
        config = _change(config, change.strip(), f"what_if_{number}")
    return config


def _change(config: Decide, change: str, new_name: str) -> Decide:
    names = [rule.name for rule in config.rules]
    name, colon, text = (part.strip() for part in change.partition(":"))
    # The colons of `width::INTEGER > 5` do not end a name.
    if not colon or text.startswith(":") or not (name in names or _NAME.fullmatch(name)):
        first_word = change.partition(" ")[0]
        name, text = first_word if first_word in names else new_name, change
    if colon and not text:
        if name == "balance":
            return replace(config, balance=None)
        if name not in names:
            raise ConfigError(
                f"--what-if `{change}`: unknown rule `{name}`: choose one of "
                f"{', '.join(names) or 'none'}"
            )
        return replace(config, rules=tuple(r for r in config.rules if r.name != name))
    top = _TOP.fullmatch(text)
    try:
        rule = Rule(name=name, keep=text)
        if top is not None:
            rule = Rule(name=name, top=float(top[1]), by=top[2].strip())
    except ValueError as error:
        raise ConfigError(f"--what-if `{change}`: {error}") from None
    if name not in names:
        return replace(config, rules=(*config.rules, rule))
    return replace(config, rules=tuple(rule if r.name == name else r for r in config.rules))


def count_outcome(con: duckdb.DuckDBPyConnection, decided: Decided, config: Decide) -> RuleCounts:
    """Count what a checked ``config`` would decide, one part at a time."""
    failures = prepare_cuts(con, decided.storage, decided.parts, config)
    outcome = RuleCounts()
    for part in decided.parts:
        rows = con.execute(
            f"SELECT status, {REASON} AS why, topic, count(*), sum(repeats)::BIGINT "
            f"FROM ({decisions_sql(decided.storage, (part,), config, failures)}) GROUP BY ALL"
        ).fetchall()
        for status, reason, topic_name, count, repeats in rows:
            outcome.ends[status, reason] += count
            if status == "kept" or reason == "balance:":
                outcome.passed[topic_name] += count
            if status == "kept":
                outcome.selected[topic_name] += count
                outcome.repeats[topic_name] += repeats
    return outcome


def estimate_outcome(
    con: duckdb.DuckDBPyConnection, subset: Subset, decided: Decided, config: Decide
) -> RuleCounts:
    """Return `count_outcome` of all rows, given the decisions of a subset."""
    if subset.is_exact:
        return count_outcome(con, decided, config)
    # Caps and totals are numbers of rows, so they apply to the estimates and not to the subset.
    balance = config.balance
    counted = count_outcome(
        con, decided, replace(config, balance=balance and Balance(by=balance.by))
    )
    ends = Counter({end: subset.estimate(count) for end, count in counted.ends.items()})
    passed = Counter({topic: subset.estimate(count) for topic, count in counted.passed.items()})
    selected, repeats = passed.copy(), passed.copy()
    by_topic = {topic: count for topic, count in passed.items() if topic is not None}
    for topic, quota in quotas(balance, by_topic).items() if balance else ():
        count = passed[topic]
        num_more = min(round(count * quota.rate), quota.num_more or count)
        selected[topic] = count if quota.repeats else num_more
        repeats[topic] = count * quota.repeats + num_more
    ends["kept", None] = selected.total()
    ends["rejected", "balance:"] = passed.total() - selected.total()
    return RuleCounts(ends, passed, selected, repeats)


def what_if_lines(recipe: Recipe, changes: Sequence[str], exact: bool = False) -> Iterator[str]:
    """Yield the rules, steps and topics that change. Raises ConfigError."""
    now = decided(recipe.storage, recipe.dataset, recipe.sources, current=recipe.decide)
    config = change_rules(now.config, changes)
    with (
        open_subset(recipe.storage, recipe.dataset, exact) as subset,
        catalog.connect(subset.storage, views=False) as con,
    ):
        rows = subset.restrict(now)
        for some in (now.config, config):
            some.check(rows.columns(con))
        before, after = (estimate_outcome(con, subset, rows, some) for some in (now.config, config))
    yield f"dataset {recipe.dataset} in {recipe.storage.path()}"
    if now.stale:
        yield funnel.STALE
    if not subset.is_exact:
        yield f"All numbers are estimated from {subset}. --exact reads all."
    yield ""
    old, new = ({r.name: rule_text(r) for r in some.rules} for some in (now.config, config))
    rules = [(name, old.get(name, "-"), new.get(name, "-")) for name in _merge(old, new)]
    if now.config.balance != config.balance:
        rules.append(("balance", "as in the recipe", "-"))
    changed = [row for row in rules if row[1] != row[2]]
    yield from funnel.text_table(("rule", "now", "what if"), changed, right=False)
    yield ""
    yield from _steps(subset, dict(before.steps(now.config.rules)), dict(after.steps(config.rules)))
    if any(topic is not None for topic in before.passed | after.passed):
        yield ""
        yield from _topics(subset, before, after)


def rule_text(rule: Rule) -> str:
    """Return a rule's condition in the syntax of ``--what-if``."""
    return rule.expression if rule.top is None else f"top {rule.top:g} by {rule.by}"


def _steps(subset: Subset, before: dict[str, int], after: dict[str, int]) -> list[str]:
    rows = []
    for step in _merge(before, after):
        old, new = before.get(step, 0), after.get(step, 0)
        share = f"{new / max(after['seen'], 1):.1%}"
        change = 0 if step == "seen" else new - old  # estimates of its parts are rounded
        difference = "+-"[change < 0] + subset.format(abs(change)).lstrip("~")
        rows.append((step, subset.format(old), subset.format(new), difference, share))
    return funnel.text_table(("step", "now", "what if", "difference", "of seen"), rows)


def _topics(subset: Subset, before: RuleCounts, after: RuleCounts) -> list[str]:
    topics = {topic for topic in before.passed | after.passed if topic is not None}
    order = sorted(topics, key=lambda t: (-max(before.passed[t], after.passed[t]), t))[:MAX_TOPICS]
    heads = ["topic", "passed now", "what if", "selected now", "what if"]
    counts = [before.passed, after.passed, before.selected, after.selected]
    return funnel.text_table(heads, [(t, *(subset.format(c[t]) for c in counts)) for t in order])


def _merge(old: Iterable[str], new: Iterable[str]) -> list[str]:
    """Return the names in the order of ``new``, each removed name before its old successor."""
    names = list(new)
    position = len(names)
    for name in reversed(list(old)):
        if name in names:
            position = names.index(name)
        else:
            names.insert(position, name)
    return names
