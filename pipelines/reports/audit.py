"""The share of bad samples in each subset, from a random sample.

Large datasets are collections of subsets, such as one per kind of edit, and a subset with many bad
samples is best dropped as a whole. The paper drops those with more than 5% (section 5.3.1). The
command counts a condition, or the marks `bad` that a person has set in ``nextscale explore``.
"""

import shlex
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby

import duckdb

from nextscale.infra.errors import ConfigError
from nextscale.infra.intervals import fraction_interval
from nextscale.infra.schema import FORGOTTEN
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import literal
from nextscale.infra.tables.names import Tables
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.decisions.rules import check_expression
from nextscale.pipelines.decisions.snapshot import Decided
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.pages import html
from nextscale.pipelines.phases.fitted.labels import load_labels
from nextscale.pipelines.phases.summary.counts import is_large
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.reports.contact_sheets import PICK_ORDER

MAX_BAD_FRACTION = 0.05
MARK = "bad"


@dataclass(frozen=True)
class Item:
    """A sample of a subset."""

    sample_id: str
    is_bad: bool | None  # None: not judged yet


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
        return fraction_interval(self.num_bad, self.num_judged)


def audit_dataset(
    recipe: Recipe,
    by: str = "source",
    bad: str | None = None,
    only_kept: bool = False,
    num_samples: int = 100,
    explore: str = "nextscale explore RECIPE",
) -> Iterator[str]:
    """Yield lines with the share of bad samples in each subset. Raises ConfigError.

    ``by`` and ``bad`` are SQL. Without ``bad``, the marks count, and the lines contain the command
    ``explore`` for subsets that lack some.
    """
    if not recipe.modality.is_image:
        raise ConfigError(f"the recipe contains media `{recipe.media}`, expected images")
    if num_samples < 1:
        raise ConfigError(f"--samples is {num_samples}: use at least 1")
    marks = load_labels(recipe.storage, recipe.dataset, MARK)
    decided = snapshot.decided(recipe.storage, recipe.dataset, recipe.sources)
    with catalog.connect(recipe.storage) as con:
        subsets = draw(con, decided, by, bad, num_samples, marks, only_kept)
    decisions = load_existing(recipe.storage, Tables.DECISIONS.of(recipe.dataset))
    exact = " --exact" if is_large(decisions) else ""
    for subset in subsets:
        if subset.num_judged < len(subset.items):  # the page has the same random order
            is_readable = f"status <> 'failed' AND reason IS DISTINCT FROM '{FORGOTTEN}'"
            status = "status = 'kept'" if only_kept else is_readable
            where = f"{_subset_sql(by)} = {literal(subset.name)} AND {status}"
            command = f"{explore} --where {shlex.quote(where)}{exact}"
            yield f"Mark the first {len(subset.items)} samples of: {command}"
    yield from describe_audit(subsets, by)


def _subset_sql(by: str) -> str:
    return f"coalesce(CAST(({by}) AS VARCHAR), '')"


def draw(
    con: duckdb.DuckDBPyConnection,
    decided: Decided,
    by: str = "source",
    bad: str | None = None,
    num_samples: int = 100,
    marks: dict[str, bool] | None = None,
    only_kept: bool = False,
) -> list[AuditedSubset]:
    """Draw samples that did not fail from each subset. The choice depends only on their ids.

    ``by`` and ``bad`` are SQL expressions over the columns for rules. With ``bad``, only samples
    are drawn for which it has a value, and ``marks`` take precedence. Raises ConfigError.
    """
    columns = decided.columns(con)
    check_expression(by, columns, "--by")
    if bad is not None and (kind := check_expression(bad, columns, "--bad")) != "BOOLEAN":
        raise ConfigError(f"--bad: `{bad}` is {kind}, expected a condition")
    is_judged = "true" if bad is None else f"({bad}) IS NOT NULL"
    if only_kept:
        kept = f"FROM results WHERE dataset = {literal(decided.dataset)} AND status = 'kept'"
        is_judged += f" AND sample_id IN (SELECT sample_id {kept})"
    rows = con.execute(
        f"SELECT {_subset_sql(by)} AS subset, sample_id, ({bad or 'NULL'}), "
        "count(*) OVER (PARTITION BY subset) "
        f"FROM ({decided.scores}) WHERE error IS NULL AND {is_judged} QUALIFY row_number() OVER "
        f"(PARTITION BY subset ORDER BY {PICK_ORDER}) <= ? ORDER BY subset, {PICK_ORDER}",
        [num_samples],
    ).fetchall()
    if not rows:
        raise ConfigError(f"no sample has a value for `{bad or by}`: run `nextscale curate` first")
    return [
        AuditedSubset(
            name,
            members[0][3],
            tuple(Item(id_, (marks or {}).get(id_, is_bad)) for _, id_, is_bad, _ in members),
        )
        for name, members in ((name, list(group)) for name, group in groupby(rows, lambda r: r[0]))
    ]


def describe_audit(subsets: Sequence[AuditedSubset], by: str) -> Iterable[str]:
    """Yield a line per subset, and the rule that drops those with too many bad samples."""
    if not any(subset.num_judged for subset in subsets):
        return
    width = max(len(html.clean(subset.name, 40)) for subset in subsets)
    dropped = []
    for subset in subsets:
        low, high = subset.interval
        share = subset.num_bad / max(subset.num_judged, 1)
        if share > MAX_BAD_FRACTION:
            dropped.append(literal(subset.name))
        is_certain = not low <= MAX_BAD_FRACTION <= high
        yield (
            f"{html.clean(subset.name, 40):<{width}}  {subset.num_bad:>4} of {subset.num_judged} "
            f"bad, {share:.1%} ({low:.1%} to {high:.1%})" + ("" if is_certain else ", uncertain")
        )
    if dropped:
        condition = f"{_subset_sql(by)} NOT IN ({', '.join(dropped)})"
        yield f"More than {MAX_BAD_FRACTION:.0%} are bad. To drop these subsets, add to decide.rules:"
        yield f"  - name: bad_subset\n    keep: >-\n      {condition}"
