"""A key whose meaning has changed stops a recipe, but not the tags that have stored it."""

from dataclasses import asdict
from pathlib import Path

import pytest
import yaml

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import tags
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.stages.select_frames import frame_operators

CHANGELOG = (Path(__file__).parents[3] / "CHANGELOG.md").read_text(encoding="utf-8")
RECIPE = {
    "media": "video",
    "dataset": "clips",
    "workspace": "workspace",
    "sources": [{"name": "clips", "kind": "folder", "path": "videos"}],
}


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("clips.yaml").write_text(yaml.safe_dump(RECIPE))


def test_min_change_stops_with_the_step_of_the_changelog() -> None:
    Path("clips.yaml").write_text(yaml.safe_dump(RECIPE | {"frames": {"min_change": 0.01}}))
    with pytest.raises(ConfigError, match=r"^unknown key `frames\.min_change`") as error:
        load_recipe("clips.yaml")
    _, advice = str(error.value).split(". ")
    assert advice in CHANGELOG


def test_min_new_content_reaches_the_selection_of_frames() -> None:
    _, selection = frame_operators(load_recipe("clips.yaml", ["frames.min_new_content=0.05"]))
    assert selection.min_change == 0.05
    with pytest.raises(ConfigError, match="min_new_content is 2"):
        load_recipe("clips.yaml", ["frames.min_new_content=2"])


def test_a_tag_with_min_change_keeps_its_value() -> None:
    recipes = {"clips.yaml": RECIPE | {"frames": {"min_change": 0.05}}}
    tag = tags.Tag("v1", 0.0, "clips.yaml", ["clips"], None, recipes)
    Storage("workspace").write_json(tags.tag_path("v1"), asdict(tag))
    assert load_recipe("clips.yaml@v1").frames.min_new_content == 0.05
