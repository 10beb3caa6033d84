"""``nextscale init`` with several paths, and with the recipes of a mixture."""

import contextlib
from pathlib import Path

import pytest
import yaml

import nextscale
from nextscale.tools.init.init_sources import name_sources
from tests.pipelines.projects import command, save_image, save_recipe, save_rows


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_names_have_as_many_folders_as_distinguish_the_paths():
    paths = ["a/train", "b/train/", "s3://x/CC12M/*.tar", "news.jsonl.gz", "c/d.csv", "c/d.json"]
    *names, first, second = name_sources("web", paths)
    assert names == ["web-a-train", "web-b-train", "web-cc12m", "web-news"]
    assert (first, second) == ("web-d", "web-d-2")


def test_each_path_becomes_a_source_with_its_own_layout():
    save_image("own/0.png", 0, caption="A pattern of colours.")
    save_image("listed/1.png", 1)
    save_rows("listed/rows.jsonl", [{"photo": "1.png", "caption": "Another pattern of colours."}])
    printed = command("init", "images", "own", "listed", "--offline", "-o", "sub/photos.yaml")
    assert "2 of 2 images have a caption" in printed
    assert "photos-listed: example: 1.png 'Another pattern of colours.'" in printed
    assert "First, change" not in printed
    assert yaml.safe_load(Path("sub/photos.yaml").read_text())["sources"] == [
        {"name": "photos-own", "kind": "folder", "path": "../own"},
        {"name": "photos-listed", "kind": "jsonl", "path": "../listed", "image_column": "photo"},
    ]


def test_mistakes_get_one_line_and_no_file():
    shards = [f"part-{number:02}.jsonl" for number in range(11)]
    for shard in shards:
        Path(shard).touch()
    save_recipe("a", media="text")
    save_recipe("b", media="text", workspace="other")
    messages = {
        ("texts", *shards): "11 files like part-*.jsonl would each become a source",
        ("texts", "x", "x/"): "x is listed 2 times",
        ("mixture", "a.yaml", "b.yaml"): "b.yaml has the workspace other, but a.yaml has "
        "workspace: set `workspace: workspace` in b.yaml",
        ("mixture", "a.yaml", "a.yaml"): "both have the dataset `a`",
        ("mixture", "a.yaml", "-w", "x"): "--workspace is for a dataset's recipe",
    }
    for arguments, message in messages.items():
        [line] = command("init", *arguments, "-o", "new.yaml", status=2).splitlines()
        assert message in line
    assert not Path("new.yaml").exists()


def test_shares_follow_the_modalities():
    recipes = save_recipe("photos"), save_recipe("a", media="text"), save_recipe("b", media="text")
    assert "with 80% photos, 10% a, 10% b" in command("init", "mixture", *recipes)


@pytest.mark.integration
def test_a_renamed_copy_of_a_new_mixture_has_the_same_packs():
    pack = {"packing": {"tokens_per_pack": 64}}
    for name, size in (("news", 30), ("blogs", 10)):
        save_rows(f"{name}/rows.jsonl", [{"text": f"Text {n} of {name}."} for n in range(size)])
        command("curate", save_recipe(name, "jsonl", media="text", tokenize={}, pack=pack))
    printed = command("init", "mixture", "news.yaml", "blogs.yaml", "-o", "sub/mix.yaml")
    assert "with 75% news, 25% blogs" in printed
    with contextlib.chdir("sub"):
        command("init", "mixture", "../news.yaml", "../blogs.yaml", "-o", "other.yaml")
        assert "workspace: ../workspace" in Path("other.yaml").read_text()

    def pack_as(name, *overrides):
        command("pack", "sub/mix.yaml", f"name={name}", "num_tokens=150", *overrides)
        packs = nextscale.open_packs(f"workspace/packs/{name}")
        return [[record.doc_id for record in packs[n].records] for n in range(len(packs))]

    documents = pack_as("mix")
    assert 10 < sum(map(len, documents)) < 30  # The seed has to choose among the 40.
    assert pack_as("mix-v1") == documents
    assert pack_as("unstated", "packing.seed=0") != documents
