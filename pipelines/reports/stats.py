"""``nextscale stats RECIPE``: the funnel and the score distributions of a dataset."""

import argparse
from collections.abc import Sequence

from nextscale.pipelines.arguments import add_recipe
from nextscale.pipelines.phases.summary.funnel import stats_lines
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.reports.what_if import what_if_lines


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_recipe(parser)
    parser.add_argument(
        "--what-if",
        action="append",
        metavar="RULE",
        help="show the funnel with another rule: 'NAME: condition' replaces the rule NAME, 'NAME:' "
        "removes it, 'clarity > 0.5' or 'top 0.3 by clarity' adds a rule; may be repeated",
    )


def run_command(args: argparse.Namespace) -> None:
    print(dataset_stats(load_recipe(args.recipe, args.overrides), args.what_if or ()))


def dataset_stats(recipe: Recipe, what_if: Sequence[str] = ()) -> str:
    """Return the funnel and the distributions of a curated dataset as tables of text.

    With ``what_if``, compare the funnel with that of other rules: "NAME: condition" replaces the
    rule NAME, "NAME:" removes it, and "clarity > 0.5" adds a rule. Raises ConfigError.
    """
    return "\n".join(what_if_lines(recipe, what_if) if what_if else stats_lines(recipe))
