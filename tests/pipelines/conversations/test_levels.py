"""Coordinates in pixels only fit the tokens of the documents' own level."""

import pytest

from nextscale.infra.errors import ConfigError
from nextscale.pipelines.recipes.load import load_recipe


def test_tokens_below_the_level_of_the_documents_are_refused():
    levels = {"documents.level": 512, "tokenize.operator.level": 256}
    with pytest.raises(ConfigError, match=r"set documents\.level=256"):
        load_recipe("conversations", levels)
    assert load_recipe("conversations", levels | {"documents.coordinates": "ignore"}).level == 512


@pytest.mark.parametrize("name", ["demo", "edits"])
def test_captions_and_instructions_with_pixels_refuse_them_too(name):
    levels = {"documents.level": 512, "tokenize.operator.level": 256}
    with pytest.raises(ConfigError, match=r"set documents\.level=256"):
        load_recipe(name, levels | {"documents.coordinates": "pixels"})
