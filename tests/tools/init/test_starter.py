"""The stored recipes are plain YAML, and each adaptation of them is a valid recipe."""

import itertools

import pytest
import yaml

from nextscale.infra import config
from nextscale.pipelines.checks.columns import check_rules
from nextscale.pipelines.recipes.built_in import PAPER_IMAGES, PAPER_VIDEOS
from nextscale.pipelines.recipes.load import build_recipe, load_recipe
from nextscale.pipelines.sources.source import all_modalities, find_modality
from nextscale.tools.init.starter import StarterOptions, render_starter

SERVER = ('base_url: "http://host/v1"', 'model: "seer"')
INSTALLATIONS = {
    "full": {},
    "offline": {"has_encoder": False},
    "only_ocr": {"has_encoder": False, "has_models": False},
    "no_ocr": {"has_ocr": False, "has_semantic": False},
    "none": dict.fromkeys(("has_encoder", "has_models", "has_ocr", "has_semantic"), False),
}
CAPTIONS = (
    {},
    {"has_given_captions": False, "allow_no_text": True},
    {"has_captioner": True},
    {"has_captioner": True, "has_several_captions": True},
    {"has_captioner": True, "server": SERVER, "has_given_captions": False},
)


def render(media, **options):
    return yaml.safe_load(render_starter(find_modality(media), StarterOptions(**options)))


@pytest.mark.parametrize("modality", all_modalities(), ids=lambda modality: modality.plural)
def test_a_starter_is_a_valid_recipe_as_it_is_stored(modality):
    check_rules(load_recipe(modality.starter))


@pytest.mark.parametrize("installation", INSTALLATIONS)
def test_each_adaptation_of_the_image_starter_only_names_scores_that_it_computes(installation):
    for captions, is_crawl in itertools.product(CAPTIONS, (False, True)):
        options = INSTALLATIONS[installation] | captions
        recipe = build_recipe(render("image", **options, is_crawl=is_crawl, level=128))
        check_rules(recipe)
        assert recipe.decide.rules[0].keep.endswith(">= 128")
        assert (recipe.encoder is not None) == options.get("has_encoder", True)
        assert recipe.captions.operator.asks_model == captions.get("has_captioner", False)


def test_beside_a_captioner_each_of_several_captions_is_judged():
    captions = build_recipe(render("image", has_captioner=True, has_several_captions=True)).captions
    assert "caption_similarity > 0." in captions.keep_given_if
    assert "keep_given_if" not in render("image", has_captioner=True)["captions"]


@pytest.mark.parametrize(("media", "path"), [("image", PAPER_IMAGES), ("video", PAPER_VIDEOS)])
def test_init_only_sets_the_source_level_and_server_of_the_papers_recipes(media, path):
    section = "captions" if media == "image" else "transitions"
    changes = {
        f"{section}.operator.base_url": "http://host/v1",
        f"{section}.operator.model": "seer",
    }
    if media == "video":
        changes["decide.rules.small.keep"] = "least(width, height) >= 256"
    stored = config.read(path, changes | {"documents.level": 256})

    written = render(media, is_paper=True, has_captioner=True, server=SERVER, has_clip_scores=True)
    for name in stored.keys() - {"sources", "clips", "train"}:
        assert written[name] == stored[name], name


@pytest.mark.parametrize("has_spans", [False, True])
def test_the_papers_recipe_for_clips_without_given_scores_does_not_name_them(has_spans):
    options = StarterOptions(is_paper=True, server=SERVER, has_spans=has_spans)
    text = render_starter(find_modality("video"), options)
    assert "_score" not in text
    recipe = build_recipe(yaml.safe_load(text))
    check_rules(recipe)
    assert (recipe.clips.shots is None) == has_spans
    assert [rule.text for rule in recipe.decide.rules[-2:]] == [
        "top 0.5 by clarity",
        "top 0.6 by aesthetic",
    ]


@pytest.mark.parametrize(("media", "path"), [("image", PAPER_IMAGES), ("video", PAPER_VIDEOS)])
def test_the_papers_recipes_have_the_rules_of_the_starters_for_the_media(media, path):
    paper_rules = config.read(path)["decide"]["rules"]
    for rule in render(media)["decide"]["rules"]:
        # The paper replaces the captions, and `small` depends on the level.
        assert rule in paper_rules or rule["name"] in ("wrong_caption", "small")


def test_the_papers_recipe_for_images_has_the_scores_of_the_starter():
    written = render("image", is_paper=True, has_captioner=True, server=SERVER)
    assert written["scores"] == render("image", has_captioner=True)["scores"]
