"""``nextscale init --schema``: the JSON Schema of all recipes.

Editors with a YAML language server complete and check a recipe that starts with the line

    # yaml-language-server: $schema=recipe.schema.json
"""

import pkgutil
from typing import Any

from nextscale.infra.config_schema import schema_of
from nextscale.pipelines.recipes.kinds import KINDS
from nextscale.pipelines.recipes.load import recipe_class
from nextscale.pipelines.sources.registry import DEFAULT_MODALITY, MODALITIES

# The class for each kind of recipe, except datasets.
OTHER_RECIPES: dict[str, type] = {
    name: pkgutil.resolve_name(kind.recipe) for name, kind in KINDS.items() if kind.recipe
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
