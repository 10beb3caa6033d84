"""The starters' rule `unsafe`. A classifier of cats stands in for the published model."""

import re
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import nextscale
from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.hub import Checkpoint
from nextscale.operators.web import http_images
from nextscale.pipelines.checks.columns import check_rules
from nextscale.pipelines.sources.source import all_modalities
from nextscale.tools.init import init
from nextscale.tools.init.starter import StarterOptions, render_starter
from tests.conftest import published
from tests.misbehaving_server import misbehaving_server

MODEL = "Freepik/nsfw_image_detector"
TEXT = "The lava lamp stands in the living room, and the bottle contains coloured wax. " * 3


@pytest.fixture(autouse=True)
def hub_with_all_models(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(init, "find_checkpoint", lambda name: Checkpoint(name, "a" * 40))


def write_table(media, urls):
    images = {"url": urls, "caption": [TEXT] * len(urls)}
    pages = {
        "texts": [[TEXT, None, None]] * len(urls),
        "images": [[None, urls[-1], u] for u in urls],
    }
    pq.write_table(pa.table(images if media == "images" else pages), "rows.parquet")


@pytest.mark.parametrize("modality", all_modalities(), ids=lambda modality: modality.plural)
def test_the_commented_safety_rule_of_each_starter_is_valid_when_enabled(modality):
    if modality.plural == "texts":
        return
    text = render_starter(modality, StarterOptions())
    Path("off.yaml").write_text(text)

    # Uncomment the classifier, its rule and the blocklist.
    text = re.sub("# blocklist: ", "blocklist: ", init.enable_safety(text, is_offline=False)[0])
    Path("on.yaml").write_text(text)
    without_safety = nextscale.load_recipe("off.yaml")
    with_safety = nextscale.load_recipe("on.yaml")
    check_rules(with_safety)

    # The recipe gains exactly one score group and the rule `unsafe`.
    assert with_safety.scores[:-1] == without_safety.scores
    assert {rule.name for rule in {*with_safety.decide.rules} - {*without_safety.decide.rules}} == {
        "unsafe"
    }


@pytest.mark.parametrize(
    ("media", "name", "has_rule"),
    [("images", "http://a.org/1.jpg", True), ("images", "1.jpg", False), ("web", "1.jpg", True)],
)
def test_init_adds_the_rule_for_urls_and_pages(media, name, has_rule, monkeypatch):
    monkeypatch.setattr(init, "check", lambda *args, **options: None)
    write_table(media, [name])
    path, notes = init.create_recipe(media, "rows.parquet")
    recipe = nextscale.load_recipe(path)
    assert ("unsafe" in [rule.name for rule in recipe.decide.rules]) == has_rule
    # The model is pinned to its revision, for which the fake hub returns 40 times "a".
    assert (f"{MODEL}@{'a' * 40}" in path.read_text()) == has_rule
    [note] = [note for note in notes if "unsafe" in note]
    assert (note == init.NO_SAFETY) != has_rule
    # Other recipes do not have these sections as comments either.
    assert ("name: safety" in path.read_text()) == ("blocklist" in path.read_text()) == has_rule


def test_only_offline_leaves_the_rule_out_if_the_model_is_not_available(monkeypatch):
    def refuse(name):
        raise ConfigError(f"cannot download the model {name}")

    monkeypatch.setattr(init, "find_checkpoint", refuse)
    write_table("web", ["http://a.org/1.jpg"])
    monkeypatch.setattr(init, "check", lambda *args, **options: None)
    path, [warning, *_] = init.create_recipe("web", "rows.parquet")
    assert re.fullmatch(f"warning: a run stops.*cannot download the model {MODEL}", warning)
    assert "unsafe" in [rule.name for rule in nextscale.load_recipe(path).decide.rules]

    path, notes = init.create_recipe("web", "rows.parquet", "offline.yaml", offline=True)
    assert any(note.startswith("warning: no rule rejects unsafe") for note in notes)
    assert [group.name for group in nextscale.load_recipe(path).scores] == ["pages"]


@pytest.mark.integration
@pytest.mark.parametrize("media", ["images", "web"])
def test_the_rule_rejects_what_the_classifier_finds(media, photos, curate_here):
    """The stand-in is a model of timm, like the published one."""
    stand_in = published("timm/resnet18.a1_in1k")
    cats = '["tabby, tabby cat", tiger cat, Egyptian cat]'
    files = {f"/{name}": (photos / name).read_bytes() for name in ("chelsea.png", "coffee.png")}
    http_images._ROBOTS.clear()
    with misbehaving_server(files) as server:
        write_table(media, [server.url + name for name in files])
        path = init.create_recipe(media, "rows.parquet", offline=True).path
        text = init.enable_safety(path.read_text(), is_offline=False)[0]
        # Replace the published model by the stand-in, and its unsafe classes by those of cats.
        path.write_text(re.sub(rf"{MODEL}\S*", stand_in, text).replace("[medium, high]", cats))
        recipe = nextscale.load_recipe(path, {"downloads.operator.allow_private": True})
        curate_here(recipe)
    # The first sample contains the cat and is rejected. The second has only the cup.
    sql = "SELECT 'unsafe' IN failed_rules, nsfw > 0.5 FROM results ORDER BY table_row, key"
    assert nextscale.connect(recipe).sql(sql).fetchall() == [(True, True), (False, False)]


def test_init_adds_the_rule_for_the_files_of_img2dataset(photos, monkeypatch):
    monkeypatch.setattr(init, "check", lambda *args, **options: None)
    Path("files").mkdir()
    Path("files/0.jpg").write_bytes((photos / "rocket.jpg").read_bytes())
    Path("files/0.json").write_text('{"status": "success", "original_width": 640}')
    path, _ = init.create_recipe("images", "files", captions=False)
    assert "unsafe" in [rule.name for rule in nextscale.load_recipe(path).decide.rules]
