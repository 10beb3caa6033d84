"""A workspace of commit 756cfc08, with two tags and a later takedown, opens whole."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

import nextscale
from nextscale.examples.own_tokenizer import MosaicNetwork
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import load_record
from nextscale.pipelines.sources.stored_sources import open_source, read_shown_images
from nextscale.tools.workspace.status import status
from tests.pipelines.projects import command, exported_texts, save_recipe, select
from tests.upgrades import earlier_workspace as earlier
from tests.upgrades.stand_in import SCORED_KEYS, draw_pattern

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


@pytest.mark.integration
@pytest.mark.parametrize("format_number", [11])
@pytest.mark.parametrize("recipe", [*earlier.FINISHED, "reviewed", "notes"])
def test_no_table_of_the_newest_archive_is_outdated(recipe):
    states = status(nextscale.load_recipe(f"{recipe}.yaml"))
    outdated = {state.table for state in states if state.state != "done"}
    assert not {table for table in outdated if not table.startswith("train")}


@pytest.mark.parametrize("format_number", [7, "10-tags"])
def test_earlier_sources_are_read_without_their_recipes():
    storage = Storage("workspace")
    for name, num_images in {"photos": 1, "painted": 1, "edits": 2}.items():
        samples = storage.read_table(load_record(storage, f"samples/{name}").path(0))
        samples = samples.filter(samples["error"].is_null())
        [moved] = nextscale.load_recipe(f"{name}.yaml").sources
        source = replace(open_source(storage, name), path=moved.path)
        for _, files in read_shown_images(source, samples):
            assert len(list(filter(None, files))) == num_images


@pytest.mark.integration
def test_an_earlier_tag_can_be_exported():
    tagged = f"reviewed.yaml@{earlier.DATASET_TAG}"
    command("export", tagged, "--format", "folder", "--output", "export")
    assert earlier.CORRECTED_CAPTION in exported_texts()


@pytest.mark.nightly
def test_the_earlier_tag_of_a_mixture_can_be_exported():
    tagged = f"unified.yaml@{earlier.MIXTURE_TAG}"
    command("export", tagged, "--format", "folder", "--output", "export")
    texts = [text for folder in Path("export").iterdir() for text in exported_texts(folder)]
    assert "Alt text 63" in texts
    assert f"Alt text {earlier.FORGOTTEN_IN_TAGS}" not in texts


@pytest.mark.integration
def test_an_earlier_takedown_holds_later_copies(server):
    Path("copies").mkdir()
    for number in (earlier.FORGOTTEN_IN_TAGS, 63):
        draw_pattern(number, side=192).save(f"copies/{number}.png")
        Path(f"copies/{number}.txt").write_text("A copy")
    command("curate", save_recipe("copies"))
    held = select("SELECT key, reason FROM results WHERE reason LIKE '%copy' AND source = 'copies'")
    assert held == [(f"{earlier.FORGOTTEN_IN_TAGS}.png", "uncertain_copy")]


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
