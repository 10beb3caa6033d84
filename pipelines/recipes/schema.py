"""``nextscale schema``: the JSON Schema of all recipes.

Editors with a YAML language server complete and check a recipe that starts with the line

    # yaml-language-server: $schema=recipe.schema.json
"""

import argparse
import json
from typing import Any

from nextscale.infra.config_schema import schema_of
from nextscale.pipelines.recipes.experiment import Experiment
from nextscale.pipelines.recipes.load import recipe_class
from nextscale.pipelines.recipes.mixture import Mixture
from nextscale.pipelines.recipes.reinforce import ReinforceRecipe
from nextscale.pipelines.recipes.rewards import RewardOperators
from nextscale.pipelines.sources.source import DEFAULT_MEDIA, MEDIA
from nextscale.tokenize_offline.diffusion.training import TrainDecoder
from nextscale.tokenize_offline.training.recipe import TrainTokenizer
from nextscale.trainer.config import TrainConfig

# Each of the other kinds has a section that no recipe of a dataset has.
OTHER_RECIPES: dict[str, type] = {
    "components": Mixture,
    "variants": Experiment,
    "packs": TrainConfig,
    "rewards": ReinforceRecipe,
    "operators": RewardOperators,
    "teacher": TrainTokenizer,
    "tokenized_dataset": TrainDecoder,
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.epilog = "Usage: nextscale schema > recipe.schema.json"


def run_command(args: argparse.Namespace) -> None:
    print(json.dumps(recipe_schema(), indent=1))


def recipe_schema() -> dict[str, Any]:
    """Return one schema for the recipes of datasets, mixtures and training runs."""
    schema: dict[str, Any] = {"$ref": f"#/$defs/{DEFAULT_MEDIA}"}
    definitions = {}
    for media in MEDIA:
        definitions[media] = schema_of(recipe_class(media))
        definitions[media]["properties"]["media"] = {"const": media}
        has_media = {"properties": {"media": {"const": media}}, "required": ["media"]}
        schema = {"if": has_media, "then": {"$ref": f"#/$defs/{media}"}, "else": schema}
    for key, class_ in OTHER_RECIPES.items():
        definitions[key] = schema_of(class_)
        schema = {"if": {"required": [key]}, "then": {"$ref": f"#/$defs/{key}"}, "else": schema}
    return {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": "nextscale recipe",
        "$defs": definitions,
        **schema,
    }
