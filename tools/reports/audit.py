"""Estimate the fraction of bad samples in each subset of a dataset, from a random sample.

Large datasets are collections of subsets, such as one per kind of edit, and a subset with many bad
samples is best dropped as a whole. The paper drops subsets with more than 5% (section 5.3.1). A
sample is bad if it meets an SQL condition, or if a person labelled it `bad` in `nextscale explore`.
"""

import shlex
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby

import duckdb

from nextscale.infra.errors import ConfigError
from nextscale.infra.intervals import fraction_interval
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import literal
from nextscale.infra.tables.names import Tables
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.decisions.rules import check_expression
from nextscale.pipelines.decisions.snapshot import Decided
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.sources.labels import load_labels
from nextscale.pipelines.summary.counts import is_large
from nextscale.pipelines.summary.funnel import IS_SCORED
from nextscale.tools.pages import html
from nextscale.tools.reports.contact_sheets import PICK_ORDER

MAX_BAD_FRACTION = 0.05
BAD_LABEL = "bad"


@dataclass(frozen=True)
class Item:
    """A sample of a subset."""

    sample_id: str
    is_bad: bool | None  # None means that the sample has not been judged yet.


@dataclass(frozen=True)
class AuditedSubset:
    """A subset with a random sample of its items."""

    name: str
    num_samples: int
    items: tuple[Item, ...]

    @property
    def num_judged(self) -> int:
        return sum(item.is_bad is not None for item in self.items)

    @property
    def num_bad(self) -> int:
        return sum(item.is_bad is True for item in self.items)

    @property
    def interval(self) -> tuple[float, float]:
        """The 95% confidence interval for the fraction of bad samples."""
        return fraction_interval(self.num_bad, self.num_judged)


def audit_dataset(
    recipe: Recipe,
    by: str = "source",
    bad: str | None = None,
    only_kept: bool = False,
    num_samples: int = 100,
    explore: str = "nextscale explore RECIPE",
) -> Iterator[str]:
    """Yield lines that report the estimated fraction of bad samples in each subset.

    Args:
        recipe: The recipe of a curated dataset of images or pairs.
        by: An SQL expression whose values define the subsets.
        bad: An SQL condition for bad samples. Without it, only a person's labels count.
        only_kept: Whether to leave out rejected samples.
        num_samples: The number of samples to draw from each subset.
        explore: The command to suggest for subsets that still need labels.

    Raises:
        ConfigError: If an argument is invalid, or the dataset has not been curated.
    """
    if not recipe.modality.is_image:
        raise ConfigError(f"the recipe contains media `{recipe.media}`, expected images")
    if num_samples < 1:
        raise ConfigError(f"--samples is {num_samples}: use at least 1")

    labels = load_labels(recipe.storage, recipe.dataset, BAD_LABEL)
    decided = snapshot.decided(recipe.storage, recipe.dataset, recipe.sources)
    with catalog.connect(recipe.storage) as con:
        subsets = draw_samples(con, decided, by, bad, num_samples, labels, only_kept=only_kept)

    decisions = load_existing(recipe.storage, Tables.DECISIONS.of(recipe.dataset))
    exact = " --exact" if is_large(decisions) else ""
    for subset in subsets:
        if subset.num_judged < len(subset.items):
            # `explore` uses the same random order, so it shows the drawn samples first.
            status = "status = 'kept'" if only_kept else IS_SCORED
            where = f"{_subset_sql(by)} = {literal(subset.name)} AND {status}"
            command = f"{explore} --where {shlex.quote(where)}{exact}"
            yield f"Label the first {len(subset.items)} samples of: {command}"

    yield from describe_audit(subsets, by)


def _subset_sql(by: str) -> str:
    """Return SQL for a sample's subset name: the expression ``by`` as text, or '' for NULL."""
    return f"coalesce(CAST(({by}) AS VARCHAR), '')"


def draw_samples(
    con: duckdb.DuckDBPyConnection,
    decided: Decided,
    by: str = "source",
    bad: str | None = None,
    num_samples: int = 100,
    labels: dict[str, bool] | None = None,
    *,
    only_kept: bool = False,
) -> list[AuditedSubset]:
    """Draw samples that did not fail from each subset. The choice depends only on their ids.

    Args:
        con: A connection with the workspace's views.
        decided: The dataset's scores and decisions.
        by: An SQL expression whose values define the subsets. It may use the columns of rules.
        bad: An SQL condition for bad samples. Samples for which it is NULL are not drawn.
        num_samples: The maximum number of samples per subset.
        labels: A person's labels by sample id. They take precedence over ``bad``.
        only_kept: Whether to leave out rejected samples.

    Raises:
        ConfigError: If an expression is invalid, or there is nothing to draw.
    """
    columns = decided.columns(con)
    check_expression(by, columns, "--by")
    if bad is not None:
        sql_type = check_expression(bad, columns, "--bad")
        if sql_type != "BOOLEAN":
            raise ConfigError(f"--bad: `{bad}` is {sql_type}, expected a condition")

    is_eligible = "true" if bad is None else f"({bad}) IS NOT NULL"
    if only_kept:
        kept = f"FROM results WHERE dataset = {literal(decided.dataset)} AND status = 'kept'"
        is_eligible += f" AND sample_id IN (SELECT sample_id {kept})"
    # Each row is (subset name, sample_id, is_bad, subset size).
    rows = con.execute(
        f"SELECT {_subset_sql(by)} AS subset, sample_id, ({bad or 'NULL'}), "
        "count(*) OVER (PARTITION BY subset) "
        f"FROM ({decided.scores}) WHERE error IS NULL AND {is_eligible} QUALIFY row_number() OVER "
        f"(PARTITION BY subset ORDER BY {PICK_ORDER}) <= ? ORDER BY subset, {PICK_ORDER}",
        [num_samples],
    ).fetchall()
    if not rows:
        raise ConfigError(f"no sample has a value for `{bad or by}`: run `nextscale curate` first")

    labels = labels or {}
    subsets = []
    for name, group in groupby(rows, key=lambda row: row[0]):
        members = list(group)
        _, _, _, subset_size = members[0]
        items = tuple(Item(id_, labels.get(id_, is_bad)) for _, id_, is_bad, _ in members)
        subsets.append(AuditedSubset(name, subset_size, items))
    return subsets


def describe_audit(subsets: Sequence[AuditedSubset], by: str) -> Iterable[str]:
    """Yield a line per subset, then a rule that would drop the subsets with too many bad samples.

    ``by`` is the SQL expression that defines the subsets.
    """
    if not any(subset.num_judged for subset in subsets):
        return

    width = max(len(html.clean(subset.name, 40)) for subset in subsets)
    dropped = []
    for subset in subsets:
        low, high = subset.interval
        bad_fraction = subset.num_bad / max(subset.num_judged, 1)
        if bad_fraction > MAX_BAD_FRACTION:
            dropped.append(literal(subset.name))
        caveat = ", uncertain" if low <= MAX_BAD_FRACTION <= high else ""
        yield (
            f"{html.clean(subset.name, 40):<{width}}  {subset.num_bad:>4} of {subset.num_judged} "
            f"bad, {bad_fraction:.1%} ({low:.1%} to {high:.1%}){caveat}"
        )

    if dropped:
        condition = f"{_subset_sql(by)} NOT IN ({', '.join(dropped)})"
        yield f"More than {MAX_BAD_FRACTION:.0%} are bad. This rule rejects them: {condition}"
