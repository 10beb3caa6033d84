"""``nextscale stats RECIPE``: the funnel and the score distributions of a dataset."""

import argparse

from nextscale.pipelines.arguments import add_recipe
from nextscale.pipelines.recipes.load import load_dataset, load_recipe
from nextscale.pipelines.reports.funnel import stats_lines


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
    load = load_recipe if args.overrides else load_dataset  # `load_recipe` checks their names
    dataset = load(args.recipe, args.overrides)
    lines = stats_lines(dataset)
    if args.what_if:
        from nextscale.pipelines.reports.what_if import what_if_lines

        lines = what_if_lines(dataset, args.what_if)
    print("\n".join(lines))
