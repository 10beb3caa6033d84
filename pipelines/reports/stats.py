"""``nextscale stats RECIPE``: the funnel and the score distributions of a dataset."""

import argparse

from nextscale.pipelines.arguments import add_recipe
from nextscale.pipelines.phases.summary.funnel import stats_lines
from nextscale.pipelines.recipes.load import load_recipe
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
    recipe = load_recipe(args.recipe, args.overrides)
    lines = what_if_lines(recipe, args.what_if) if args.what_if else stats_lines(recipe)
    print("\n".join(lines))
