"""Sources that a recipe names by the import path of a class."""

import json

import pytest

from nextscale.infra.errors import ConfigError, PluginError
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.sources.first_samples import check_samples
from nextscale.pipelines.sources.index import index_phase, list_source
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.sources.source import Source

MODULE = '''
import json
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Albums:
    """Albums are JSON files with the captions of their images."""

    root: str

    def list_files(self):
        for album in Path(self.root).glob("*.json"):
            yield album.name, str(album.stat().st_size)

    def list_samples(self, file):
        for image, caption in json.loads(Path(self.root, file).read_text()).items():
            yield {"key": image, "caption": caption, "metadata": {"album": file}}

    def read(self, file, key):
        return Path(self.root, key).read_bytes()


class Captions(Albums):
    def read(self, file, key):
        return {"text": json.loads(Path(self.root, file).read_text())[key]}


@dataclass(frozen=True)
class Unreadable:
    def list_files(self): ...
    def list_samples(self, file): ...


class NoVersions(Albums):
    def list_files(self):
        return ["a.json"]


class RepeatedFiles(Albums):
    def list_files(self):
        return [("a.json", "1"), ("a.json", "2")]


class NoKeys(Albums):
    def list_samples(self, file):
        return [{"caption": "A cat."}]


class RepeatedKeys(Albums):
    def list_samples(self, file):
        return [{"key": "cat"}, {"key": "cat"}]


class OtherNames(Albums):
    def list_samples(self, file):
        return [{"key": "cat", "text": "A cat."}]


class NoNames(Albums):
    def list_samples(self, file):
        return [{"key": "cat", "metadata": "A cat."}]


class Broken(Albums):
    def list_samples(self, file):
        return json.loads("{")


class Texts(Albums):
    def read(self, file, key):
        return "cat"
'''


@pytest.fixture
def albums(tmp_path, photos, monkeypatch):
    """A folder with a module of sources, and an album of two photographs and a missing one."""
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "photo_albums.py").write_text(MODULE)
    captions = {"chelsea.png": "A cat.", "coffee.png": "A cup of coffee.", "gone.png": "Nothing."}
    root = tmp_path / "root"
    root.mkdir()
    (root / "a.json").write_text(json.dumps(captions))
    for name in list(captions)[:2]:
        (root / name).write_bytes((photos / name).read_bytes())
    return root


def make_source(root, class_, media="image"):
    options = {"root": str(root)}
    return Source(name="s", kind=f"photo_albums:{class_}", options=options, media=media)


def read_all(source, workspace):
    storage = Storage(str(workspace))
    samples = materialize(storage, index_phase(storage, source, list_source(source)))
    rows = read_media(source, storage.read_table(samples.path(0))).to_pylist()
    return {row["key"]: row for row in rows}


def test_a_class_lists_and_reads_samples(albums, photos, tmp_path):
    # The album a.json lists three images, but the file gone.png does not exist.
    rows = read_all(make_source(albums, "Albums"), tmp_path / "workspace")
    assert rows.keys() == {"a.json#chelsea.png", "a.json#coffee.png", "a.json#gone.png"}
    cat_row = rows["a.json#chelsea.png"]
    missing_row = rows["a.json#gone.png"]
    assert cat_row["bytes"] == (photos / "chelsea.png").read_bytes()
    assert (cat_row["caption"], json.loads(cat_row["metadata"])) == ("A cat.", {"album": "a.json"})
    assert (missing_row["bytes"], missing_row["error"]["type"]) == (None, "missing")


def test_a_class_reads_texts(albums, tmp_path):
    source = make_source(albums, "Captions", "text")
    rows = read_all(source, tmp_path / "workspace")
    assert json.loads(rows["a.json#chelsea.png"]["bytes"]) == {"text": "A cat."}


def test_a_file_removed_after_the_listing_is_reported_as_missing(albums, tmp_path):
    source = make_source(albums, "Albums")
    storage = Storage(str(tmp_path / "workspace"))
    phase = index_phase(storage, source, list_source(source))
    (albums / "a.json").unlink()
    [row] = storage.read_table(materialize(storage, phase).path(0)).to_pylist()
    assert row["error"]["type"] == "missing"


@pytest.mark.parametrize(
    ("class_", "message"),
    [
        ("Albms", "does not define `Albms`: did you mean `Albums`"),
        ("Unreadable", "is not a dataclass with a method `read`"),
        ("NoVersions", r"list_files failed.*'a\.json': yield two strings"),
        ("RepeatedFiles", r"list_files failed.*'a\.json' twice"),
        ("NoKeys", "list_samples failed.*yield a dictionary with a string `key`"),
        ("RepeatedKeys", r"list_samples failed.*'cat' of a\.json twice"),
        ("OtherNames", "list_samples failed.*yielded `text`: use `key`, `caption` and `metadata`"),
        ("NoNames", "the metadata of 'cat' is 'A cat.': use a dictionary"),
        ("Broken", r"list_samples failed: JSONDecodeError: .* \(photo_albums.py, line \d+\)"),
        ("Texts", "read failed.*returned str: return bytes"),
    ],
)
def test_a_mistake_in_a_class_is_reported_before_any_work(albums, tmp_path, class_, message):
    """Each class in `MODULE` has one mistake, except that "Albms" is a misspelt name."""
    storage = Storage(str(tmp_path / "workspace"))
    source = make_source(albums, class_)
    with pytest.raises((ConfigError, PluginError), match=message) as raised:
        check_samples(storage, source, list_source(source), needs_captions=False)
    text = str(raised.value)
    assert text.startswith("source `s`: ")
    assert class_ in text
    assert "\n" not in text


def test_a_class_does_not_provide_videos(albums):
    with pytest.raises(ValueError, match="a class provides images or texts, not media `video`"):
        make_source(albums, "Albums", "video")
