"""`captions.keep_given_if` decides which given captions a model rewrites, or a rule rejects."""

import json
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest
from PIL import Image

import nextscale
from nextscale.infra.errors import ConfigError
from nextscale.infra.tables.records import load_record
from nextscale.pipelines.asking.answer_loader import AnswerLoader
from nextscale.pipelines.engine.row_inputs import row_versions
from nextscale.pipelines.run import check
from nextscale.pipelines.stages.inputs import KeptInput
from nextscale.tests.chat_server import chat_server, completion
from tests.pipelines.stages.recaption.example_captions import (
    WRITTEN_CAPTION,
    load_starter,
    save_captioned_images,
    texts_of,
)

pytestmark = pytest.mark.usefixtures("starter_folder")


GOOD = "A quilt of many colours."
MENU = "About us"
IS_LONG = {"captions.keep_given_if": "length(caption) > 10"}


@pytest.fixture
def captioner():
    """The recipe's changes for a server that always answers `WRITTEN_CAPTION`, and its requests."""
    requests = []
    with chat_server(
        lambda body: requests.append(body) or (200, completion(WRITTEN_CAPTION))
    ) as url:
        yield {"captions.operator": {"engine": "openai", "base_url": url, "model": "m"}}, requests


def reasons_of(recipe):
    return dict(nextscale.connect(recipe).sql("SELECT key, reason FROM results").fetchall())


def test_only_the_captions_that_fail_the_condition_are_paid_for(curate_here, captioner):
    changes, requests = captioner
    save_captioned_images(GOOD, MENU, None, GOOD)
    Image.open("data/3.png").resize((80, 80)).save("data/3.png")

    recipe = load_starter(changes | IS_LONG)
    curate_here(recipe)
    expected = {
        "0.png": [GOOD],
        "1.png": [WRITTEN_CAPTION],
        "2.png": [WRITTEN_CAPTION],
        "3.png": [GOOD],
    }
    assert texts_of(recipe) == expected
    assert len(requests) == 2

    # A score is compared as a number: as a text, "96" would be above "100".
    condition = "length(caption) > 10 AND Width BETWEEN 90 AND 100"
    recipe = load_starter(changes | {"captions.keep_given_if": condition})
    curate_here(recipe)
    assert texts_of(recipe) == expected | {"3.png": [WRITTEN_CAPTION]}
    assert len(requests) == 3

    # A looser condition restores the given captions.
    recipe = load_starter(changes | {"captions.keep_given_if": "width > 0"})
    curate_here(recipe)
    assert texts_of(recipe) == expected | {"1.png": [MENU]}
    assert len(requests) == 3


def test_a_prompt_can_quote_the_caption_that_it_replaces(curate_here, captioner):
    changes, requests = captioner
    save_captioned_images(MENU)
    changes["captions.operator"]["prompt"] = "The page says: {caption}. Describe the image."
    curate_here(load_starter(changes | IS_LONG))
    [request] = requests
    assert f"The page says: {MENU}." in json.dumps(request)


def test_new_captions_must_pass_the_rules_for_captions(curate_here, captioner):
    changes, _ = captioner
    save_captioned_images(GOOD, MENU)
    rules = [{"name": "mosaic", "keep": "text NOT LIKE '%mosaic%'"}]
    recipe = load_starter(changes | IS_LONG | {"captions.rules": rules})
    curate_here(recipe)
    assert reasons_of(recipe) == {"0.png": None, "1.png": "mosaic"}


def test_without_a_model_the_pair_is_rejected_and_a_copy_with_a_good_caption_stays(curate_here):
    save_captioned_images(GOOD, MENU, None)
    # The larger copy would win, if its caption were not useless.
    Image.open("data/0.png").resize((192, 192)).save("data/larger.png")
    Path("data/larger.txt").write_text(MENU)
    recipe = load_starter(IS_LONG)
    curate_here(recipe)
    reasons = {"0.png": None, "1.png": "useless_caption", "2.png": None}
    reasons["larger.png"] = "useless_caption"  # This condition needs no media, and comes first.
    assert reasons_of(recipe) == reasons
    assert texts_of(recipe) == {"0.png": [GOOD], "2.png": []}


def test_the_rule_follows_the_condition_in_copies_of_a_recipe():
    save_captioned_images(GOOD)
    recipe = load_starter(IS_LONG)
    assert [rule.name for rule in recipe.decide.rules] == ["duplicate", "useless_caption"]
    assert replace(recipe).decide == recipe.decide
    without_condition = replace(recipe, captions=replace(recipe.captions, keep_given_if=None))
    assert [rule.name for rule in without_condition.decide.rules] == ["duplicate"]


@pytest.mark.parametrize(
    ("condition", "problem"),
    [("widht > 1", "did you mean `width`"), ("width", "expected a condition"), ("a b c", "SQL")],
)
def test_a_mistake_in_the_condition_is_reported_at_its_place(condition, problem):
    save_captioned_images(GOOD)
    with pytest.raises(ConfigError, match=rf"^captions\.keep_given_if: .*{problem}"):
        check(load_starter({"captions.keep_given_if": condition}))


def test_a_file_is_only_read_for_its_question(curate_here, captioner):
    changes, _ = captioner
    save_captioned_images(GOOD, MENU)
    records = []
    for workspace, num_reads in (("once", 2), ("twice", 4)):
        recipe = load_starter(changes | {"workspace": workspace})
        with ExitStack() as patches:
            if workspace == "twice":
                with_files = patch.object(AnswerLoader, "_load_without_files", return_value=None)
                patches.enter_context(with_files)
            load = patches.enter_context(
                patch.object(KeptInput, "load", autospec=True, side_effect=KeptInput.load)
            )
            curate_here(recipe)
        reads = [call.args for call in load.call_args_list if call.args[0].captions is None]
        assert sum(len(rows) for kept, _, rows in reads if kept.media) == num_reads
        record = load_record(recipe.storage, f"captions/{recipe.dataset}")
        records.append(row_versions(recipe.storage, record, 0))
    assert records[0] == records[1]
