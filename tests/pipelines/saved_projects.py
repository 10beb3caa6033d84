"""Build a folder with sources, recipes and a workspace once, and restore it for each test."""

import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest


@contextmanager
def build_project(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Run the block in a new folder, and then save a copy of the folder for `restore_project`."""
    folder = tmp_path_factory.mktemp("saved") / "project"
    folder.mkdir()
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setattr(sys, "path", list(sys.path))  # Loading a plugin extends the path.
        yield folder
    shutil.copytree(folder, folder.with_name("backup"), symlinks=True)


def restore_project(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Enter a project in its saved state. It keeps its path, which its tables contain."""
    shutil.rmtree(folder)
    shutil.copytree(folder.with_name("backup"), folder, symlinks=True)
    monkeypatch.chdir(folder)
