"""``nextscale stats RECIPE``: the funnel and the score distributions of a dataset."""

from collections.abc import Sequence

from nextscale.pipelines.phases.summary.funnel import stats_lines
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.reports.what_if import what_if_lines


def dataset_stats(recipe: Recipe, what_if: Sequence[str] = ()) -> str:
    """Return the funnel and the distributions of a curated dataset as tables of text.

    With ``what_if``, compare the funnel with that of other rules: "NAME: condition" replaces the
    rule NAME, "NAME:" removes it, and "clarity > 0.5" adds a rule. Raises ConfigError.
    """
    return "\n".join(what_if_lines(recipe, what_if) if what_if else stats_lines(recipe))
