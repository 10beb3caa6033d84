"""The settings that decide which samples a dataset, or one set of its packs, keeps."""

from dataclasses import dataclass
from functools import cached_property
from itertools import takewhile
from typing import ClassVar, NamedTuple

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.sequence.schedules import Size
from nextscale.infra.tables.records import (
    row_spec,
)
from nextscale.pipelines.decisions import balance
from nextscale.pipelines.decisions.balance import Balance
from nextscale.pipelines.decisions.columns import (
    SAMPLE_COLUMNS,
)
from nextscale.pipelines.decisions.rules import Rule, check_rule, check_topic
from nextscale.pipelines.decisions.values import VERSION, value_sql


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
    # Keep the cut-offs of rules with `top` when the dataset grows, so that they reject no earlier
    # sample. Set it to false once to recompute them from all rows.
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

    @cached_property
    def balance_spec(self) -> str | None:
        """A hash of the settings and the version of resampling, or None without resampling."""
        if self.balance is None:
            return None
        return row_spec({"balance": self.balance, "version": balance.VERSION})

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
        if self.hold_cuts and self.balance and not any(rule.top for rule in self.rules):
            raise ConfigError(
                "decide.hold_cuts only holds the cut-offs of rules with `top`, and not the "
                "selection of `balance`: remove it. Packs keep their samples without it"
            )
        if self.balance:
            check_topic(self.balance.by, columns, "decide.balance.by")


class Usability(NamedTuple):
    """What resampling knows about the documents that a sample can become."""

    # An SQL condition. Other samples cannot become any document, and are not resampled.
    counted: str = "true"
    max_cropped: float | None = None  # The setting of `documents`, if each sample has one size.
    level: int = 0  # The recipe's level. More pixels than it needs do not count.


@dataclass(frozen=True)
class Selection:
    """A set of packs that selects its own samples from a dataset."""

    name: str
    level: int = 0  # Only samples that reach this level are selected.
    rules: tuple[Rule, ...] = ()  # They follow the dataset's rules, and outrank all overrides.
    sizes: tuple[Size, ...] = ()  # The tokenizer's sizes at the level, unless they are the paper's.
