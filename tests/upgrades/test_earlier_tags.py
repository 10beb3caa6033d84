"""A workspace of commit 756cfc08, with two tags and a later takedown, opens whole."""

from pathlib import Path
from unittest.mock import patch

import pytest

import nextscale
from nextscale.examples.own_tokenizer import MosaicNetwork
from nextscale.tools.workspace.status import status
from tests.pipelines.projects import command
from tests.upgrades import earlier_workspace as earlier
from tests.upgrades.stand_in import SCORED_KEYS

pytestmark = pytest.mark.usefixtures("facts", "without_summaries")


@pytest.fixture
def format_number():
    return "10-tags"


def list_captions(tag):
    return [caption for _, _, _, _, caption, _ in tag["results"]]


def count_packed(tag):
    return sum(len(doc_ids) for _, doc_ids in tag["packs"])


def test_both_tags_have_their_rows_and_packs_without_the_forgotten_sample(facts):
    tags = earlier.read_tags()
    assert tags == facts["tags"]
    for tag in tags.values():
        assert count_packed(tag) > 0
        assert "Alt text 63" in list_captions(tag)
        assert f"Alt text {earlier.FORGOTTEN_IN_TAGS}" not in list_captions(tag)


@pytest.mark.parametrize("recipe", [*earlier.FINISHED, "reviewed", "notes"])
def test_no_table_of_the_newest_archive_is_outdated(recipe):
    states = status(nextscale.load_recipe(f"{recipe}.yaml"))
    outdated = {state.table for state in states if state.state != "done"}
    assert not {table for table in outdated if not table.startswith("train")}


@pytest.mark.integration
def test_runs_compute_nothing_and_keep_the_shards_and_the_tags(facts, server):
    shards = earlier.read_shards()
    with patch.object(MosaicNetwork, "encode", side_effect=AssertionError("it is encoded again")):
        for recipe in ("photos", "reviewed", "best", "unified"):
            command("pack", f"{recipe}.yaml")
    assert not Path(SCORED_KEYS).exists()
    assert server.answered == []
    assert earlier.read_shards() == shards

    command("workspace", "gc", "unified.yaml", "--days", "0")
    assert earlier.read_tags() == facts["tags"]


@pytest.mark.integration
def test_a_new_takedown_reaches_both_earlier_tags(facts):
    command("forget", "reviewed.yaml", "--where", "caption = 'Alt text 63'", "--verify")
    for recipe, tag in earlier.read_tags().items():
        assert "Alt text 63" not in list_captions(tag)
        assert count_packed(tag) == count_packed(facts["tags"][recipe]) - 1
