"""A demo's folder appears completely or not at all, and never replaces other files."""

import json
import os

import pytest

from nextscale.examples.demo.folders import MARKER, DemoFile, write_folder
from nextscale.infra.errors import ConfigError

FILES = [DemoFile("a.jpg", b"a", {"caption": "Ä"}), DemoFile("b.jpg", b"b")]
NAMES = [MARKER, "a.jpg", "a.json", "b.jpg"]


def interrupted():
    yield FILES[0]
    raise KeyboardInterrupt


def test_a_complete_folder_is_not_written_again(tmp_path):
    write_folder(tmp_path / "source", "1", FILES)
    write_folder(tmp_path / "source", "1", interrupted())
    assert sorted(os.listdir(tmp_path / "source")) == NAMES
    assert json.loads((tmp_path / "source/a.json").read_bytes()) == {"caption": "Ä"}


def test_an_incomplete_or_outdated_folder_is_written_again(tmp_path):
    folder = tmp_path / "source"
    write_folder(folder, "1", FILES)
    (folder / "b.jpg").unlink()
    write_folder(folder, "1", FILES)
    assert sorted(os.listdir(folder)) == NAMES

    write_folder(folder, "2", FILES[1:])
    assert sorted(os.listdir(folder)) == [MARKER, "b.jpg"]


def test_an_interrupted_run_leaves_nothing_that_looks_complete(tmp_path):
    with pytest.raises(KeyboardInterrupt):
        write_folder(tmp_path / "source", "1", interrupted())
    assert not (tmp_path / "source").exists()

    write_folder(tmp_path / "source", "1", FILES)
    assert os.listdir(tmp_path) == ["source"]


@pytest.mark.parametrize("marker", [None, "{", "[]", '{"fingerprint": "", "files": []}'])
def test_other_peoples_files_are_never_removed(tmp_path, marker):
    (tmp_path / "holiday.jpg").write_bytes(b"mine")
    if marker is not None:
        (tmp_path / MARKER).write_text(marker)
    with pytest.raises(ConfigError, match="not of the demo: name another folder"):
        write_folder(tmp_path, "1", FILES)
    assert (tmp_path / "holiday.jpg").read_bytes() == b"mine"
