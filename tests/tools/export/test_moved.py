"""Exports in a folder of `--output` that have moved, were copied, or are gone."""

import re
import shutil
from pathlib import Path

import pytest

from tests.pipelines.projects import command, export, exported_texts, save_image, save_recipe

pytestmark = pytest.mark.usefixtures("without_summaries")
EXPORT = ("export", "photos.yaml", "--format", "folder", "--output")


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    for number in range(3):
        save_image(f"photos/{number}.png", number, caption=f"Photo {number}.")
    export(save_recipe("photos"), "out/photos")


def forget(number, status=0):
    request = ("--where", f"key = '{number}.png'", "--keep-copies", "--verify")
    return command("forget", "photos.yaml", *request, status=status)


def test_an_export_that_moves_with_its_workspace_is_purged_and_updated(tmp_path, monkeypatch):
    command(*EXPORT, tmp_path / "outside")
    (tmp_path / "disk").mkdir()
    monkeypatch.chdir(shutil.move(tmp_path / "project", tmp_path / "disk/our team"))
    forget(0)
    for folder in ("out/photos", tmp_path / "outside"):
        assert exported_texts(folder) == ["Photo 1.", "Photo 2."]

    export("photos.yaml", "out/photos")
    forget(1)
    assert exported_texts("out/photos") == ["Photo 2."]


def test_a_takedown_in_a_copied_project_only_purges_its_own_export(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(tmp_path / "project", tmp_path / "copy"))
    forget(0)
    assert exported_texts("out/photos") == ["Photo 1.", "Photo 2."]
    assert len(exported_texts(tmp_path / "project/out/photos")) == 3


def test_the_export_of_another_workspace_is_not_taken_for_a_moved_one(tmp_path, monkeypatch):
    shutil.rmtree("out")
    monkeypatch.chdir(shutil.move(tmp_path / "project", tmp_path / "moved"))
    export(save_recipe("photos", workspace="other"), "out/photos")
    command("curate", save_recipe("photos"))
    assert "another recipe has written" in command(*EXPORT, "out/photos", status=2)
    forget(0, status=1)
    assert len(exported_texts("out/photos")) == 3


def test_a_missing_export_leaves_takedowns_incomplete_until_the_advice_is_followed():
    Path("out/photos").rename("renamed")
    printed = forget(0, status=1)
    assert "not complete" in printed
    [note] = re.findall(r"out/photos cannot be found.* Then delete (.*)", printed)

    export("photos.yaml", "renamed")
    assert exported_texts("renamed") == ["Photo 1.", "Photo 2."]
    Path(note).unlink()
    forget(1)
    assert exported_texts("renamed") == ["Photo 2."]
