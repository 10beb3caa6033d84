"""Which files of a source its paths, `exclude` and `split` select."""

import json
import re
from dataclasses import replace

import fsspec
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.sources.first_samples import check_samples
from nextscale.pipelines.sources.index import index_phase
from nextscale.pipelines.sources.listing import list_source
from nextscale.pipelines.sources.selection import warn_once
from nextscale.pipelines.sources.source import Source

LINE = b'{"text": "A."}'
NAMES = ["a/00.jsonl", "a/01.jsonl", "a/old/02.jsonl", "b/03.jsonl", "top.jsonl"]


@pytest.fixture(autouse=True)
def repeat_warnings():
    warn_once.cache_clear()


def uris(path, kind="jsonl", **settings):
    return [entry.uri for entry in list_source(Source(name="s", kind=kind, path=path, **settings))]


@pytest.mark.parametrize(
    ("paths", "exclude", "expected"),
    [
        (["top.jsonl"], (), ["top.jsonl"]),
        (["a/*.jsonl"], (), ["00.jsonl", "01.jsonl"]),
        (["a/{01..01}.jsonl"], (), ["01.jsonl"]),
        (["a/{01..09}.jsonl"], ("0[2-9].jsonl",), ["01.jsonl"]),
        (["{a..b}"], ("old",), ["a/00.jsonl", "a/01.jsonl", "b/03.jsonl"]),
        (["**/0[23].jsonl"], (), ["a/old/02.jsonl", "b/03.jsonl"]),
        # The wildcard "?" matches the folders a and b.
        (["?"], ("old", "*1.jsonl"), ["a/00.jsonl", "b/03.jsonl"]),
        (["a/old", "b/03.jsonl", "b"], (), ["a/old/02.jsonl", "b/03.jsonl"]),
        ([""], ("a/*.jsonl", "b/"), ["a/old/02.jsonl", "top.jsonl"]),
    ],
)
def test_paths_patterns_and_exclusions_select_the_files(put, paths, exclude, expected):
    """The expected names are relative to the deepest folder that contains all paths."""
    root = put(dict.fromkeys(NAMES, LINE))
    assert uris(tuple(f"{root}/{path}" for path in paths), exclude=exclude) == expected


def test_each_path_must_have_files(put):
    root = put(dict.fromkeys(NAMES, LINE))
    with pytest.raises(ConfigError, match=r"no file matches .*/b/\*\.gz"):
        uris((f"{root}/a", f"{root}/b/*.gz"))
    with pytest.raises(ConfigError, match="/c does not exist"):
        uris((f"{root}/a", f"{root}/c"))
    with pytest.raises(ConfigError, match=r"names 10 files, but lacks 8 .*/a/02\.jsonl"):
        uris(f"{root}/a/{{00..09}}.jsonl")
    with pytest.raises(ConfigError, match="2 stores"):
        uris((root, "s3://other/a"))


def test_images_of_a_pattern_keep_their_captions(tmp_path, jpegs, workspace, index):
    # The brackets in the folder's name must not be read as a pattern.
    folder = Storage(str(tmp_path / "photos [2020]"))
    for name, content in {"a.jpg": jpegs[0], "a.txt": b"A.", "b.png": jpegs[1]}.items():
        folder.write(name, content)
    assert uris(folder.root, "folder") == ["a.jpg", "b.png"]

    # These paths match only the image, but its sidecar is read too.
    for path in folder.path("a.jpg"), f"{tmp_path}/*/*.jpg":
        samples = index(workspace, Source(name="s", kind="folder", path=path))
        assert samples["caption"].to_pylist() == ["A."]


@pytest.mark.parametrize(
    ("kind", "read", "skipped"),
    [
        ("jsonl", ["data/train-00000.jsonl"], ["data/test-00000.jsonl", "data/validation-0.jsonl"]),
        ("jsonl", ["eval/gsm_train.jsonl", "latest.jsonl"], ["eval/gsm_test.jsonl", "dev/0.jsonl"]),
        ("jsonl", ["train_test/train.jsonl"], ["train_test/testmini.jsonl", "train/test-0.jsonl"]),
        ("jsonl", ["split=train/0.jsonl"], ["split=val/0.jsonl"]),
        ("folder", ["train2017/test.jpg"], ["val2017/train.jpg"]),
        ("folder", ["test.jpg", "test tube/1.jpg", "train/1.jpg"], []),
        ("jsonl", ["test.jsonl"], []),
    ],
)
def test_only_the_training_split_is_read_and_the_other_files_are_listed(
    tmp_path, kind, read, skipped
):
    for name in read + skipped:
        Storage(str(tmp_path)).write(name, LINE)
    assert uris(tmp_path, kind) == sorted(read)
    others = list_source(Source(name="s", kind=kind, path=tmp_path)).other_splits
    assert [entry.uri for entry in others] == sorted(skipped)
    assert uris(tmp_path, kind, split="all") == sorted(read + skipped)


@pytest.mark.parametrize(
    ("kind", "names"),
    [
        ("folder", ["Anna/train.jpg", "Val/1.jpg"]),
        ("jsonl", ["news.jsonl", "unit_test_code.jsonl"]),
    ],
)
def test_a_name_makes_no_split_without_a_training_split(put, kind, names):
    root = put(dict.fromkeys(names, LINE))
    with pytest.raises(ConfigError, match=f"{names[1]} is named like .* `split: all`"):
        uris(root, kind)
    assert uris(root, kind, split="all") == names
    assert uris(root, kind, split="train") == names[:1]


def test_a_test_split_is_read_if_the_path_names_it(tmp_path):
    names = ["test.jsonl", "train.jsonl"]
    for name in names:
        (tmp_path / name).write_bytes(LINE)
    assert uris(tuple(tmp_path / name for name in names)) == names


def test_the_advice_for_a_subset_without_texts_works(tmp_path):
    """MegaMath's folder of code only has the names of files."""
    for folder, column in ("code", "file_info"), ("web", "text"):
        (tmp_path / folder).mkdir()
        pq.write_table(pa.table({column: ["A."]}), tmp_path / folder / "0.parquet")
    with pytest.raises(ConfigError, match="web has them") as error:
        uris(tmp_path, "parquet", media="text")

    # Take the suggested list for `exclude` from the message, and apply it.
    exclude = json.loads(re.search(r"`exclude: (.*)`", str(error.value))[1])
    assert uris(tmp_path, "parquet", media="text", exclude=tuple(exclude)) == ["web/0.parquet"]


def test_the_advice_for_ignored_data_works(tmp_path, caplog):
    (tmp_path / "small.jsonl").write_bytes(LINE)
    pq.write_table(pa.table({"text": ["A."]}), tmp_path / "large.parquet")

    # Listing the folder as JSONL warns that over 90% of the bytes are ignored, and suggests a kind.
    uris(tmp_path)
    kind = re.search(r"9\d% of the bytes.*`kind: (\w+)`", caplog.text)[1]
    assert uris(tmp_path, kind, media="text") == ["large.parquet"]


def test_a_source_can_be_on_another_fsspec_file_system(tmp_path, workspace, index, fetched):
    root = f"memory://{tmp_path.name}"
    with fsspec.open(f"{root}/data/a.jsonl.gz", "wb", compression="gzip") as file:
        file.write(LINE)
    source = Source(name="s", kind="jsonl", path=f"{root}/data/*.gz")
    assert fetched(source, index(workspace, source)) == {"a.jsonl.gz#0": LINE}


def test_json_arrays_are_listed_next_to_json_lines_but_objects_are_not(put):
    files = {"a.json": b"[" + LINE + b"]", "b.jsonl": LINE, "info.json": b'{"rows": 2}'}
    assert uris(put(files)) == ["a.json", "b.jsonl"]


def test_a_path_that_would_change_all_ids_is_refused(tmp_path, workspace):
    storage = Storage(str(workspace))
    for name in NAMES:
        Storage(str(tmp_path)).write(name, LINE)
    source = Source(name="s", kind="jsonl", path=tmp_path / "a")
    materialize(storage, index_phase(storage, source, list_source(source)))

    # A second folder moves the source's root up, which would change the name of every file.
    wider = replace(source, path=(tmp_path / "a", tmp_path / "b"))
    with pytest.raises(ConfigError, match="all samples would get new ids"):
        check_samples(storage, wider, list_source(wider), needs_captions=False)

    # `exclude` changes the selection without moving the root, so it is accepted.
    advised = replace(source, exclude=("old",))
    check_samples(storage, advised, list_source(advised), needs_captions=False)
