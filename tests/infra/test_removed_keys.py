"""A recipe with a key that was removed gets one line that says so."""

from dataclasses import dataclass, fields

import pytest

from nextscale.infra import config
from nextscale.infra.errors import ConfigError
from nextscale.infra.removed_keys import FIXED_KEYS, REPLACED_KEYS
from nextscale.infra.tables.accounting import Prices
from nextscale.lab.tokenizer_training.recipe import Learning
from nextscale.operators.embeddings.clusters import Clusters
from nextscale.operators.embeddings.learned import Learned
from nextscale.operators.image.text_in_image import TextInImage
from nextscale.operators.pairs.pair_changes import PairChanges
from nextscale.operators.text.language import Language
from nextscale.operators.video.flow.motion_classes import MotionRule
from nextscale.operators.web.reference_texts import ReferenceTexts
from nextscale.pipelines.commands.cli import main
from nextscale.pipelines.recipes.videos import Frames
from nextscale.trainer.config import ModelConfig

SECTIONS = (Clusters, Frames, Language, Learned, Learning, ModelConfig, MotionRule, PairChanges)
SECTIONS += (Prices, ReferenceTexts, TextInImage)


def test_a_command_names_the_removed_key_and_its_replacement(capsys):
    assert main(["status", "demo", "prices.budget=200"]) == 2
    assert capsys.readouterr().err == (
        "nextscale status: the key `prices.budget` was removed, because `nextscale estimate` "
        "shows the cost before a run: delete it\n"
    )


def test_every_removed_key_is_explained_in_its_section():
    removed_keys = FIXED_KEYS | REPLACED_KEYS
    assert removed_keys.keys() == {section.__name__ for section in SECTIONS}
    for section in SECTIONS:
        for key in removed_keys[section.__name__]:
            assert key not in {field.name for field in fields(section)}
            with pytest.raises(ConfigError, match=f"`here.{key}` was removed, because"):
                config.build(section, {key: 1}, "here")


def test_a_custom_operator_with_the_name_of_a_built_in_one_has_no_removed_keys():
    @dataclass
    class Language:
        __module__ = "my_lab"

    # `max_chars` is a removed key of the built-in operator `Language`.
    with pytest.raises(ConfigError, match="unknown key `max_chars`"):
        config.build(Language, {"max_chars": 1})
