"""``nextscale train-tokenizer RECIPE``: train a visual tokenizer on images."""

import argparse

from nextscale.pipelines.arguments import add_recipe
from nextscale.pipelines.recipes.built_in import recipe_path


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_recipe(parser)


def run_command(args: argparse.Namespace) -> None:
    from nextscale.tokenize_offline.training import train

    train.main(recipe_path(args.recipe), args.overrides)
