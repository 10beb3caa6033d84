"""Editors get a schema that accepts every recipe of the project and rejects misspelled keys."""

import json
import re
from pathlib import Path

import jsonschema
import pytest
import yaml

from nextscale.pipelines.recipes.built_in import built_in_recipes, recipe_path
from nextscale.pipelines.recipes.schema import recipe_schema

RECIPES = list(built_in_recipes().values())


@pytest.fixture(scope="module")
def validator():
    return jsonschema.Draft202012Validator(recipe_schema())


def without_repeats(value, seen):
    """Return a schema in which only the first of several equal object schemas has its content."""
    if isinstance(value, list):
        return [without_repeats(item, seen) for item in value]
    if not isinstance(value, dict):
        return value
    if value.get("type") == "object":
        text = json.dumps(value)
        if text in seen:
            return {}
        seen.add(text)
    return {key: without_repeats(item, seen) for key, item in value.items()}


@pytest.mark.nightly
def test_the_schema_follows_the_json_schema_standard(validator):
    # The schema repeats all operators in many places, and checking each copy would take 15 s.
    jsonschema.Draft202012Validator.check_schema(without_repeats(validator.schema, set()))


def read(path: Path):
    text = path.read_text(encoding="utf-8").replace("kind: KIND", "kind: parquet")
    return yaml.safe_load(text)


@pytest.mark.parametrize("path", RECIPES, ids=lambda path: path.stem)
def test_every_recipe_is_accepted_and_a_misspelled_key_is_not(validator, path):
    recipe = read(path)
    assert not [error.message for error in validator.iter_errors(recipe)]

    # The misspelled key is added to the top level, and then to each section in turn.
    for section in [recipe, *(value for value in recipe.values() if isinstance(value, dict))]:
        # The sections `train` and `variants` accept any key.
        if section and not any(section is recipe.get(key) for key in ("train", "variants")):
            section["worksapce"] = 1
            assert not validator.is_valid(recipe), section
            del section["worksapce"]
    assert validator.is_valid(recipe)


def test_operators_are_checked_unless_they_are_custom(validator):
    recipe = read(recipe_path("demo"))

    def accepts(*operators):
        recipe["scores"] = [{"name": "a", "operators": list(operators)}]
        return validator.is_valid(recipe)

    # A name such as "my.lab:Faces" is a custom operator, which may have any option.
    assert accepts(
        "clarity", {"use": "clarity", "short_side": 256}, {"use": "my.lab:Faces", "x": 1}
    )

    # The name of an operator and the option `short_side` are misspelled.
    assert not accepts("clartiy")
    assert not accepts({"use": "clarity", "short_sid": 256})


def test_the_schema_has_the_descriptions_and_defaults_of_fields(validator):
    image = validator.schema["$defs"]["image"]["properties"]
    assert "s3://" in image["workspace"]["description"]
    assert image["documents"]["properties"]["jpeg_quality"]["default"] == 95
    caption = image["captions"]["properties"]["operator"]["properties"]
    assert "an OpenAI-compatible endpoint" in caption["engine"]["description"]


def test_the_schema_does_not_offer_derived_settings():
    keys = set(re.findall(r'"(\w+)": ', json.dumps(recipe_schema())))
    assert "hold_out" in keys
    assert not keys & {"as_of", "names_tokenizer", "own_level", "vector_columns"}
