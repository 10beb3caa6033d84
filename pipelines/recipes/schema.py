"""``nextscale init --schema``: the JSON Schema of all recipes.

Editors with a YAML language server complete and check a recipe that starts with the line

    # yaml-language-server: $schema=recipe.schema.json
"""

from typing import Any

from nextscale.infra.config_schema import schema_of
from nextscale.lab.compare.experiment import Experiment
from nextscale.lab.diffusion.training import TrainDecoder
from nextscale.lab.reinforce.recipe import ReinforceRecipe
from nextscale.lab.reinforce.reward_operators import RewardOperators
from nextscale.lab.tokenizer_training.recipe import TrainTokenizer
from nextscale.pipelines.recipes.load import recipe_class
from nextscale.pipelines.recipes.mixture import Mixture
from nextscale.pipelines.sources.source import DEFAULT_MODALITY, MODALITIES
from nextscale.trainer.config import TrainConfig

OTHER_RECIPES: dict[str, type] = {  # The class for each of `kinds.KINDS`, except datasets.
    "mixture": Mixture,
    "comparison": Experiment,
    "decoder_training": TrainConfig,
    "reinforce": ReinforceRecipe,
    "rewards": RewardOperators,
    "tokenizer_training": TrainTokenizer,
    "diffusion_training": TrainDecoder,
}


def recipe_schema() -> dict[str, Any]:
    """Return one JSON Schema for the recipes of datasets, mixtures and training runs.

    It is a chain of if/then/else that selects a definition by a file's ``kind``, then by its
    ``media``. The chain is built from the inside out, starting with the default.
    """
    schema: dict[str, Any] = {"$ref": f"#/$defs/{DEFAULT_MODALITY}"}
    definitions = {}
    for media in MODALITIES:
        definitions[media] = schema_of(recipe_class(media))
        definitions[media]["properties"]["media"] = {"const": media}
        definitions[media]["properties"]["kind"] = {"const": "dataset"}
        has_media = {"properties": {"media": {"const": media}}, "required": ["media"]}
        schema = {"if": has_media, "then": {"$ref": f"#/$defs/{media}"}, "else": schema}

    for kind, class_ in OTHER_RECIPES.items():
        definitions[kind] = schema_of(class_)
        definitions[kind]["properties"]["kind"] = {"const": kind}
        has_kind = {"properties": {"kind": {"const": kind}}, "required": ["kind"]}
        schema = {"if": has_kind, "then": {"$ref": f"#/$defs/{kind}"}, "else": schema}
    return {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": "nextscale recipe",
        "$defs": definitions,
        **schema,
    }
