"""Paths are relative to their YAML file, and no table depends on the current folder."""

import shutil
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

import nextscale
from nextscale.infra import config
from nextscale.infra.sql import catalog
from nextscale.lab.tokenizer_training.recipe import TrainTokenizer
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.recipes.locate import open_workspace
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.run import outdated_tables
from nextscale.tools.init.init import create_recipe
from nextscale.tools.reports.report import write_report

MODULE = """\
import pyarrow.compute as pc

def length(batch):
    return batch.append_column("letters", pc.utf8_length(batch["key"]).cast("int64"))
"""
RECIPE = """\
dataset: photos
workspace: workspace
sources: [{name: photos, kind: folder, path: ./photos}]
scores:
  - name: first
    operators:
      - clarity
      - {use: reference_texts, paths: [quotes.txt], of: caption, column: quote}
      - {use: "next_to_recipe:length", reads: [key], columns: {letters: int64}}
  - name: second
    operators: [{use: reference_images, paths: [photos, other], by: [file]}]
"""


@pytest.fixture
def project(tmp_path: Path, photos: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    folder = tmp_path / "project"
    for name in "photos", "other":
        (folder / name).mkdir(parents=True)
        shutil.copy(photos / "rocket.jpg", folder / name)
    (folder / "photos/rocket.txt").write_text("A rocket stands on its launch pad.")
    (folder / "quotes.txt").write_text("A rocket stands on its launch pad.")
    (folder / "next_to_recipe.py").write_text(MODULE)
    (folder / "images.yaml").write_text(RECIPE)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.delitem(sys.modules, "next_to_recipe", raising=False)
    monkeypatch.chdir(tmp_path)
    return folder


@pytest.mark.integration
def test_a_recipe_works_from_any_folder(
    project: Path, monkeypatch: pytest.MonkeyPatch, curate_here: Callable[[Recipe], object]
) -> None:
    outside_recipe = load_recipe("project/images.yaml")
    curate_here(outside_recipe)
    # The run has created nothing in the current folder, which is the project's parent.
    assert [*project.parent.iterdir()] == [project]

    # A run from inside the project writes the same tables.
    monkeypatch.chdir(project)
    inside_recipe = load_recipe("images.yaml", ["workspace=second"])
    curate_here(inside_recipe)
    for first, second in zip(
        *(catalog.records(r.storage) for r in (inside_recipe, outside_recipe)), strict=True
    ):
        assert (first.fingerprint, first.version) == (second.fingerprint, second.version)

    # From a third folder, the tables are up to date and their files are found.
    monkeypatch.chdir(project / "other")
    recipe = load_recipe("../images.yaml")
    assert not outdated_tables(recipe)
    assert open_workspace("../images.yaml").root == str(project / "workspace")
    assert "data:image" in Path(write_report(recipe)).read_text()
    # The caption equals line 1 of quotes.txt.
    assert nextscale.connect(recipe).sql("SELECT location, quote FROM results").fetchall() == [
        (str(project / "photos/rocket.jpg"), "quotes.txt:1")
    ]


def test_overrides_and_built_in_recipes_use_the_current_folder(project: Path) -> None:
    """The fixture `project` makes its parent the current folder."""
    assert load_recipe("project/images.yaml", ["workspace=w"]).storage.root == f"{project.parent}/w"
    assert Path(load_recipe("demo").storage.root).is_relative_to(project.parent)


def test_a_model_name_is_resolved_as_a_path_only_if_that_path_exists(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The teacher `other` is a folder of the project, while `a/b` does not exist there.
    (project / "train.yaml").write_text("{output: a.safetensors, teacher: other, images: [photos]}")
    (project / "hub.yaml").write_text("{output: /a.safetensors, teacher: a/b, images: [s3://a/b]}")
    local, hub = (config.load(TrainTokenizer, project / f"{n}.yaml") for n in ("train", "hub"))
    assert (local.output, local.teacher) == (f"{project}/a.safetensors", f"{project}/other")
    assert (hub.output, hub.teacher, *hub.images) == ("/a.safetensors", "a/b", "s3://a/b")

    # The result does not depend on the current folder.
    monkeypatch.chdir(project)
    loaded_inside = config.load(TrainTokenizer, "train.yaml")
    assert config.as_dict(local) == config.as_dict(loaded_inside)


def test_init_writes_paths_relative_to_the_new_recipe(project: Path) -> None:
    path = create_recipe("images", "project/photos", "sub/x.yaml", offline=True).path
    assert "path: ../project/photos" in path.read_text()
    assert load_recipe(path).sources[0].storage.root == str(project / "photos")
