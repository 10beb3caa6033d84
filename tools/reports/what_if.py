"""``nextscale stats RECIPE --what-if RULE``: the funnel under other rules, from the stored scores.

    --what-if "blurred: clarity > 0.5"   replaces the rule `blurred`, or adds it
    --what-if "blurred:"                 removes the rule `blurred`; "balance:" removes balancing
    --what-if "clarity > 0.5"            adds a rule
    --what-if "top 0.3 by clarity"       adds a quantile

A condition that starts with the name of a rule, such as "aesthetic > 5", replaces this rule. The
changes apply to the rules that made the stored decisions. The command runs the same SQL as
`nextscale curate`, but only counts the results, so both give the same numbers. For a large dataset,
the numbers are estimated from its random subset.
"""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace

import duckdb

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import databases
from nextscale.pipelines.decisions.balance import Balance, count_uses
from nextscale.pipelines.decisions.decide import decisions_sql, prepare_cuts
from nextscale.pipelines.decisions.quota import read_topic_rows
from nextscale.pipelines.decisions.rules import RULES_GATE, Rule
from nextscale.pipelines.decisions.settings import Decide
from nextscale.pipelines.decisions.snapshot import Decided, decided
from nextscale.pipelines.decisions.waivers import WAIVERS
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.summary import funnel
from nextscale.pipelines.summary.counts import REASON
from nextscale.pipelines.summary.subset import Subset, open_subset

MAX_TOPICS = 100
_NAME = re.compile(r"[\w .-]+")  # The allowed names for a new rule.
_TOP = re.compile(r"top\s+(\S+)\s+by\s+(.+)", re.DOTALL | re.IGNORECASE)


@dataclass(frozen=True)
class RuleCounts:
    """Sample counts under a set of rules. Samples without a topic are counted under None."""

    # The number of samples for each (status, reason).
    ends: Counter[tuple[str, str | None]] = field(default_factory=Counter)
    # For each topic: the samples that pass all rules, the samples left after balancing, and the
    # sum of their repeats.
    passed: Counter[str | None] = field(default_factory=Counter)
    selected: Counter[str | None] = field(default_factory=Counter)
    repeats: Counter[str | None] = field(default_factory=Counter)

    @property
    def num_missing(self) -> int:
        """The number of samples that are rejected for a missing score."""
        return sum(
            count
            for (status, reason), count in self.ends.items()
            if status == "rejected" and reason and reason.endswith(":missing")
        )

    def steps(self, rules: Sequence[Rule]) -> list[tuple[str, int]]:
        """Return the funnel as (step, count) pairs, from the seen to the selected samples."""
        steps = funnel.steps_of([rule.name for rule in rules], self.ends)
        total_repeats = self.repeats.total()
        if total_repeats == self.selected.total():
            return steps
        return [*steps, ("with repeats", total_repeats)]


def change_rules(config: Decide, changes: Sequence[str]) -> Decide:
    """Apply ``--what-if`` changes, such as "blurred: clarity > 0.5", to a copy of ``config``.

    Raises:
        ConfigError: If a change is malformed, or removes an unknown rule.
    """
    for number, change in enumerate(changes, start=1):
        config = _apply_change(config, change.strip(), f"what_if_{number}")
    return config


def _apply_change(config: Decide, change: str, new_name: str) -> Decide:
    """Add, replace or remove one rule. A new rule without a name is called ``new_name``.

    ``change`` is "NAME: condition", "NAME:" to remove a rule, or only a condition.
    """
    names = [rule.name for rule in config.rules]
    name, colon, text = change.partition(":")
    name = name.strip()
    text = text.strip()

    is_cast = text.startswith(":")  # The colons in `width::INTEGER > 5` do not end a name.
    has_name = colon and not is_cast and (name in names or _NAME.fullmatch(name))
    if not has_name:
        # A bare condition, such as "aesthetic > 5", replaces the rule named like its first word.
        first_word = change.partition(" ")[0]
        name = first_word if first_word in names else new_name
        text = change

    if colon and not text:
        if name == "balance":
            return replace(config, balance=None)
        if name not in names:
            raise ConfigError(
                f"--what-if `{change}`: unknown rule `{name}`: choose one of "
                f"{', '.join(names) or 'none'}"
            )
        return replace(config, rules=tuple(rule for rule in config.rules if rule.name != name))

    top = _TOP.fullmatch(text)
    try:
        rule = Rule(name=name, keep=text)
        if top is not None:
            ranking, _, unless = top[2].partition(" unless ")
            by, _, within = ranking.partition(" within ")
            rule = Rule(
                name=name,
                top=float(top[1]),
                by=by.strip(),
                unless=unless.strip() or None,
                within=within.strip() or None,
            )
    except ValueError as error:
        raise ConfigError(f"--what-if `{change}`: {error}") from None

    if name not in names:
        return replace(config, rules=(*config.rules, rule))
    return replace(config, rules=tuple(rule if old.name == name else old for old in config.rules))


def count_outcome(con: duckdb.DuckDBPyConnection, decided: Decided, config: Decide) -> RuleCounts:
    """Count which samples the validated rules in ``config`` would select, without writing them."""
    # This stores the cut-offs of `top` rules and balancing in `con`, and returns SQL for each rule.
    decision = decided.with_config(config)
    rejection_sql = prepare_cuts(con, decided.storage, decision)
    con.register("waivers", WAIVERS.empty_table())
    outcome = RuleCounts()
    for part in decided.parts:
        decisions = decisions_sql(decided.storage, replace(decision, parts=(part,)), rejection_sql)
        rows = con.execute(
            f"SELECT status, {REASON} AS why, topic, count(*), sum(repeats)::BIGINT "
            f"FROM ({decisions}) GROUP BY ALL"
        ).fetchall()
        for status, reason, topic_name, count, repeats in rows:
            outcome.ends[status, reason] += count
            # A sample that only topic balancing removed has still passed all rules.
            if status == "kept" or reason == "balance:":
                outcome.passed[topic_name] += count
            if status == "kept":
                outcome.selected[topic_name] += count
                outcome.repeats[topic_name] += repeats
    return outcome


def estimate_outcome(
    con: duckdb.DuckDBPyConnection, subset: Subset, decided: Decided, config: Decide
) -> RuleCounts:
    """Estimate which samples other rules would select in the whole dataset, from a random subset.

    Args:
        con: The connection that runs the queries.
        subset: The random subset. If it is the whole dataset, the counts are exact.
        decided: The scores of the subset's samples.
        config: The validated rules and balancing to try.
    """
    if subset.is_exact:
        return count_outcome(con, decided, config)

    # Balancing limits are absolute row counts, so they must be applied after scaling up. The
    # subset is therefore only grouped by topic, without any limits.
    balance = config.balance
    grouping_only = Balance(by=balance.by, level=balance.level) if balance else None
    counted = count_outcome(con, decided, replace(config, balance=grouping_only))
    # Scale up the sample counts by (status, reason), and the passing samples by topic.
    by_outcome = Counter(
        {outcome: subset.estimate(count) for outcome, count in counted.ends.items()}
    )
    passed = Counter({topic: subset.estimate(count) for topic, count in counted.passed.items()})

    selected = passed.copy()
    repeats = passed.copy()
    if balance:
        usable = {topic: subset.estimate(count) for topic, count in read_topic_rows(con).items()}
        for topic, num_uses in count_uses(balance, usable).items():
            num_uncounted = 0 if balance.level else max(0, passed[topic] - usable[topic])
            repeats[topic] = num_uses + num_uncounted
            selected[topic] = min(passed[topic], repeats[topic])

    by_outcome["kept", None] = selected.total()
    by_outcome["rejected", "balance:"] = passed.total() - selected.total()
    return RuleCounts(by_outcome, passed, selected, repeats)


def what_if_lines(recipe: Recipe, changes: Sequence[str], exact: bool = False) -> Iterator[str]:
    """Yield text tables that compare rules, funnel and topics before and after rule ``changes``.

    Unless ``exact`` is set, the numbers of a large dataset are estimated from a random subset.

    Raises:
        ConfigError: If the dataset has not been curated, or a change is invalid.
    """
    current = decided(recipe.storage, recipe.dataset, recipe.sources, current=recipe.decide)
    proposed = change_rules(current.config, changes)
    with (
        open_subset(recipe.storage, recipe.dataset, exact=exact) as subset,
        databases.borrow(subset.storage) as con,
    ):
        subset_scores = subset.restrict(current)
        columns = subset_scores.columns(con)
        current.config.check(columns)
        proposed.check(columns)
        before = estimate_outcome(con, subset, subset_scores, current.config)
        after = estimate_outcome(con, subset, subset_scores, proposed)

    yield f"dataset {recipe.dataset} in {recipe.storage.path()}"
    if current.stale:
        yield funnel.STALE
    if not subset.is_exact:
        yield f"All numbers are estimated from {subset}. --exact reads all."
    yield ""

    old = {rule.name: rule.text for rule in current.config.rules}
    new = {rule.name: rule.text for rule in proposed.rules}
    rules = [(name, old.get(name, "-"), new.get(name, "-")) for name in _merge_names(old, new)]
    # A change can only remove the balancing, which "-" shows.
    if current.config.balance != proposed.balance:
        rules.append(("balance", "as in the recipe", "-"))
    changed = [
        (name, old_text, new_text) for name, old_text, new_text in rules if old_text != new_text
    ]
    yield from funnel.text_table(("rule", "now", "what if"), changed, right=False)
    yield ""

    yield from _funnel_table(
        subset,
        dict(before.steps(current.config.applied_rules)),
        dict(after.steps(proposed.applied_rules)),
    )
    num_unscored = after.num_missing - before.num_missing
    has_gate = any(group.gate == RULES_GATE for group in recipe.scores)
    if num_unscored > 0 and (has_gate or current.config.early_rules):
        yield (
            f"{subset.format(num_unscored)} more samples lack a score. `curate` scores those that "
            "it has skipped because of a rule, and may keep them."
        )
    if any(topic is not None for topic in before.passed | after.passed):
        yield ""
        yield from _topic_table(subset, before, after)


def _funnel_table(subset: Subset, before: dict[str, int], after: dict[str, int]) -> list[str]:
    """Format a table with the sample count of each funnel step, before and after a rule change."""
    rows = []
    for step in _merge_names(before, after):
        old = before.get(step, 0)
        new = after.get(step, 0)
        percentage = f"{new / max(after['seen'], 1):.1%}"
        # "seen" cannot really change, but as a sum of rounded estimates it may seem to.
        change = 0 if step == "seen" else new - old
        sign = "-" if change < 0 else "+"
        difference = sign + subset.format(abs(change)).lstrip("~")
        label = funnel.step_label(step)
        rows.append((label, subset.format(old), subset.format(new), difference, percentage))
    return funnel.text_table(("step", "now", "what if", "difference", "of seen"), rows)


def _topic_table(subset: Subset, before: RuleCounts, after: RuleCounts) -> list[str]:
    """Format a table with the counts of the largest topics, before and after a rule change."""
    topics = {topic for topic in before.passed | after.passed if topic is not None}
    largest_first = sorted(
        topics, key=lambda topic: (-max(before.passed[topic], after.passed[topic]), topic)
    )

    headers = ["topic", "passed now", "what if", "after resampling", "what if"]
    columns = [before.passed, after.passed, before.selected, after.selected]
    rows = []
    for topic in largest_first[:MAX_TOPICS]:
        cells = [subset.format(counts[topic]) for counts in columns]
        rows.append((topic, *cells))
    return funnel.text_table(headers, rows)


def _merge_names(old: Iterable[str], new: Iterable[str]) -> list[str]:
    """Merge two lists of names in the order of ``new``, with removed names in their old places.

    For example, [a, b, c] and [a, c, d] give [a, b, c, d].
    """
    names = list(new)
    position = len(names)
    for name in reversed(list(old)):
        if name in names:
            position = names.index(name)
        else:
            names.insert(position, name)
    return names
