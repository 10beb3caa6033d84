"""Recipes: those of the project are valid, and mistakes get one message with the remedy."""

import pickle

import pytest
import yaml

from nextscale.infra import config
from nextscale.infra.errors import ConfigError
from nextscale.operators.models.thresholds import SIGLIP2, THRESHOLDS
from nextscale.pipelines.checks.columns import check_rules
from nextscale.pipelines.mixtures.recipe import Mixture
from nextscale.pipelines.recipes.built_in import PAPER_IMAGES, built_in_recipes, recipe_path
from nextscale.pipelines.recipes.load import build_recipe, load_recipe
from nextscale.trainer.config import ModelConfig, TrainConfig

SMALLEST = {
    "dataset": "d",
    "workspace": "w",
    "sources": [{"name": "s", "kind": "folder", "path": "p"}],
}
TEXTS = {"media": "text", "sources": [{"name": "t", "kind": "jsonl", "path": "p"}]}
LEARNING_RATES = {
    "alignment": 1e-3,
    "pretrain_256": 1e-4,
    "pretrain_512": 1e-4,
    "pretrain_1024": 1e-4,
    "ct": 5e-5,
    "sft": 1e-5,
}


@pytest.mark.parametrize("name", built_in_recipes())
def test_built_in_recipes_are_valid(name):
    # Other kinds of recipes, such as mixtures and trainings, have no key `dataset`.
    if "dataset" in config.read(recipe_path(name)):
        check_rules(load_recipe(name))


def test_a_path_has_precedence_over_a_built_in_name(tmp_path, monkeypatch):
    assert recipe_path("demo").suffix == ".yaml"
    monkeypatch.chdir(tmp_path)
    (tmp_path / "demo").write_text("")
    assert str(recipe_path("demo")) == "demo"


def test_a_built_in_mixture_uses_the_copy_of_a_recipe_in_the_current_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    folder = recipe_path("mixture_sft").parent
    # Without a local copy, the name refers to the built-in recipe.
    assert recipe_path("photos.yaml", folder) == PAPER_IMAGES
    (tmp_path / "photos.yaml").write_text("")
    assert str(recipe_path("photos.yaml", folder)) == "photos.yaml"

    # A mixture cannot be loaded as the recipe of a dataset.
    with pytest.raises(ConfigError, match="sft is a mixture"):
        load_recipe("mixture_sft")


def test_the_stages_of_table_2_continue_each_other():
    """Each training stage of the paper starts from the model of the stage before it."""
    previous = "Qwen/Qwen2.5-VL-7B-Instruct"
    for stage, rate in LEARNING_RATES.items():
        run = config.load(TrainConfig, recipe_path(f"train_{stage}"))
        mixture = config.load(Mixture, recipe_path(f"mixture_{stage}"))
        assert run.packs == f"{mixture.workspace}/packs/{mixture.name}"
        assert run.validation_packs == f"{run.packs}-validation"
        assert run.learning_rate == rate
        assert run.initialise_from == previous
        assert run.trainable == ("new" if stage == "alignment" else "all")
        assert run.scale_alpha == (0.0 if stage in ("alignment", "pretrain_256") else 0.9)
        assert run.model == ModelConfig()  # The initial model determines the architecture.
        previous = f"model/{stage}"


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"dataset": "a/b"}, "dataset 'a/b'"),
        ({"sources": []}, "sources is empty"),
        ({"sources": SMALLEST["sources"] * 2}, "duplicate source name `s`"),
        ({"documents": {"level": 300}}, "level is 300"),
        ({"tokenize": {"operator": {"level": 512}}}, "raise documents.level"),
        ({"pack": {"cost_model": "trained"}}, "add a `train` section"),
        ({"media": "images"}, "choose one of image, video, text, web"),
        ({"frames": {}}, "section of recipes with `media: video`"),
        (TEXTS | {"captions": {}}, "section of recipes with `media: image`"),
        (
            {"sources": [{"name": "s", "kind": "pairs", "path": "p"}]},
            "cannot contain media `image`",
        ),
        ({"sources": [{"name": "s", "kind": "foldr", "path": "p"}]}, "choose one of folder"),
        ({"sources": [{"name": "s", "kind": "folder"}]}, "has no `path`"),
        ({"duplicates": {"semantic": {}}}, "add `image_embedding` to a score group"),
        ({"scores": [{"name": "a", "operators": []}]}, "has no operators"),
        ({"scores": [{"name": "a", "operators": ["clartiy"]}]}, "did you mean `clarity`"),
        ({"scores": [{"name": "a", "operators": ["no_such.module:X"]}]}, "cannot import"),
        ({"scores": [{"name": "a", "operators": ["borders", "borders"]}]}, "both write"),
        (
            {"scores": [{"name": "a", "operators": [{"use": "clarity", "short_sid": 9}]}]},
            "did you mean `short_side`",
        ),
        (
            {"scores": [{"name": "a", "operators": ["borders"], "gate": "clarity > 1"}]},
            r"scores\.a\.gate.*unknown column `clarity`",
        ),
    ],
)
def test_a_mistake_gets_a_message_with_the_remedy(changes, message):
    with pytest.raises(ConfigError, match=message) as error:
        check_rules(build_recipe(SMALLEST | changes))
    assert "\n" not in str(error.value)


def test_overrides_address_list_items_by_name(tmp_path):
    path = tmp_path / "recipe.yaml"
    groups = [{"name": name, "operators": ["clarity"]} for name in ("a", "b")]
    path.write_text(yaml.safe_dump(SMALLEST | {"scores": groups}))
    recipe = load_recipe(str(path), ["scores.b.pool.workers=7"])
    # Group a keeps the default of None.
    assert [group.pool.workers for group in recipe.scores] == [None, 7]
    with pytest.raises(ConfigError, match="choose one of a, b, not `c`"):
        load_recipe(str(path), ["scores.c.pool.workers=7"])


NOISELESS = {"rate": 0.0, "condition_rate": 0.0}


@pytest.mark.parametrize(
    ("documents", "operator", "unused"),
    [
        ({}, {}, ""),
        ({}, {"rate": 0.0}, r"operator\.rate"),
        ({}, {"rate": 0.0, "condition_rate": 0.5}, r"operator\.rate"),
        ({}, {"top_k": 1}, r"operator\.top_k"),
        ({"task": "i2t"}, {}, r"operator\.condition_rate"),
        ({"task": "i2t"}, {"rate": 0.0, "condition_rate": 0.5}, ""),
        ({"inversion": 1.0}, {}, r"operator\.condition_rate"),
        ({"inversion": 0.1}, {}, ""),
        ({"inversion": 0.1}, {"rate": 0.0, "condition_rate": 0.5}, ""),
        ({"inversion": 0.1}, NOISELESS, r"operator\.rate and .*condition_rate"),
    ],
)
def test_noise_variants_without_noise_are_refused(documents, operator, unused):
    """`unused` matches the settings that the error names, and is empty for a valid recipe."""
    changes = {"documents": documents, "tokenize": {"operator": operator, "noise_variants": 2}}
    if unused:
        with pytest.raises(ConfigError, match=f"noise_variants is 2, but .*{unused} adds no noise"):
            build_recipe(SMALLEST | changes)
        changes["tokenize"]["noise_variants"] = 1
    build_recipe(SMALLEST | changes)


def test_curating_needs_no_workers_of_later_phases():
    recipe = build_recipe(SMALLEST | {"tokenize": {"pool": {"workers": 9}}})
    assert recipe.pools()["tokenize"].workers == 9
    assert "tokenize" not in recipe.pools(curate_only=True)


def test_thresholds_follow_the_encoder():
    changes = {
        "duplicates.semantic": {},
        "decide.rules": [{"name": "wrong", "keep": "caption_similarity > $caption_threshold"}],
    }
    recipe = load_recipe("demo", changes)
    thresholds = THRESHOLDS[SIGLIP2]
    assert {operator.encoder for operator in recipe.scores[1].operators} == {recipe.encoder}
    assert recipe.duplicates.semantic.threshold == thresholds.duplicate
    assert recipe.decide.rules[0].keep == f"caption_similarity > {thresholds.caption}"

    # An encoder without measured thresholds needs explicit values.
    for key, value in changes.items():
        with pytest.raises(ConfigError, match="no measured default for lab/other: set it"):
            load_recipe("demo", {key: value, "encoder.model": "lab/other"})


def test_a_relative_workspace_is_the_same_in_a_worker_with_another_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    pickled_recipe = pickle.dumps(build_recipe(SMALLEST))
    monkeypatch.chdir(tmp_path.parent)
    # `SMALLEST` has the relative workspace "w".
    assert pickle.loads(pickled_recipe).storage.root == str(tmp_path / "w")


@pytest.mark.parametrize(
    "override",
    ["as_of=v1", "names_tokenizer=false", "own_level=512", "sources.s.vector_columns=[img]"],
)
def test_a_file_cannot_set_what_nextscale_derives(tmp_path, override):
    path = tmp_path / "recipe.yaml"
    path.write_text(yaml.safe_dump(SMALLEST))
    key = override.partition("=")[0].rpartition(".")[2]
    with pytest.raises(ConfigError, match=f"unknown key `.*{key}`"):
        load_recipe(path, [override])
