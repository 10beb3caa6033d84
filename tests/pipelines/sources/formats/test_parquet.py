"""Parquet files of images, including damaged ones."""

import io
import json
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.sources.formats import parquet as parquet_source
from nextscale.pipelines.sources.index import index_phase
from nextscale.pipelines.sources.listing import list_source
from nextscale.pipelines.sources.records import SourceEntry
from nextscale.pipelines.sources.source import Source


def parquet(table, **options):
    buffer = io.BytesIO()
    pq.write_table(table, buffer, **options)
    return buffer.getvalue()


def test_images_are_read_from_a_binary_column(put, tmp_path, jpegs, index, fetched):
    images = [*jpegs, None, b"", *jpegs]
    columns = {
        "image": pa.array(images, pa.binary()),
        "caption": [f"c{i}" if i != 2 else None for i in range(len(images))],
        "score": [i / 2 for i in range(len(images))],
        "vector": [[1.0]] * len(images),
    }
    table = pa.table(columns)
    large_binary_table = table.set_column(0, "image", table["image"].cast(pa.large_binary()))
    files = {
        "a.parquet": parquet(table, row_group_size=3),
        "sub/b.parquet": parquet(large_binary_table.slice(0, 2)),
    }
    source = Source(name="s", kind="parquet", path=put(files))
    samples = index(tmp_path / "ws", source)
    # The file b.parquet adds two rows.
    assert len(samples) == len(images) + 2
    rows = {row["table_row"]: row for row in samples.to_pylist()}
    assert rows["a.parquet#1"]["caption"] == "c1"
    assert rows["a.parquet#2"]["caption"] is None
    assert json.loads(rows["a.parquet#1"]["metadata"]) == {"score": 0.5}
    expected: dict[str, Any] = {f"a.parquet#{i}": image for i, image in enumerate(images)}
    # Row 3 is null, because it follows the three JPEG files.
    expected["a.parquet#3"] = "no_image"
    expected |= {"sub/b.parquet#0": jpegs[0], "sub/b.parquet#1": jpegs[1]}
    assert fetched(source, samples) == expected
    # Single rows give the same bytes, so the result does not depend on the unit.
    single_rows = [fetched(source, samples.slice(i, 1)) for i in range(len(samples))]
    assert {key: value for result in single_rows for key, value in result.items()} == expected


@pytest.mark.parametrize("fields", [("bytes", "path"), ("bytes",), ("path", "bytes", "more")])
def test_images_are_read_from_hugging_face_structs(tmp_path, jpegs, fields, index, fetched):
    values = [{"bytes": jpeg, "path": f"{i}.jpg", "more": 1} for i, jpeg in enumerate(jpegs)]
    values.append({"bytes": None, "path": "gone.jpg", "more": 1})
    types = {"bytes": pa.binary(), "path": pa.string(), "more": pa.int8()}
    struct = pa.struct([(name, types[name]) for name in fields])
    images = [{name: value[name] for name in fields} for value in values]
    table = pa.table({"pic": pa.array([*images, None], struct), "text": list("abcde")})
    (tmp_path / "a.parquet").write_bytes(parquet(table))
    source = Source(
        name="s", kind="parquet", path=str(tmp_path), image_column="pic", caption_column="text"
    )
    samples = index(tmp_path / "ws", source)
    assert [
        row["caption"] for row in {row["table_row"]: row for row in samples.to_pylist()}.values()
    ] == list("abcde")
    # The fourth row has no bytes, and the fifth row is null.
    expected = dict(enumerate([*jpegs, "no_image", "no_image"]))
    assert fetched(source, samples) == {f"a.parquet#{i}": value for i, value in expected.items()}


def test_captions_are_optional_unless_the_source_names_their_column(
    tmp_path, jpegs, index, fetched
):
    (tmp_path / "a.parquet").write_bytes(parquet(pa.table({"image": jpegs})))
    (tmp_path / "b.parquet").write_bytes(parquet(pa.table({"image": pa.array([], pa.binary())})))
    source = Source(name="s", kind="parquet", path=str(tmp_path))
    contents = fetched(source, index(tmp_path / "ws", source))
    assert list(contents.values()) == jpegs
    source_with_captions = Source(
        name="s", kind="parquet", path=str(tmp_path), caption_column="alt"
    )
    with pytest.raises(ConfigError, match="no column `alt`: set `caption_column` to one of image"):
        list_source(source_with_captions)


def test_uris_are_resolved_and_bad_uris_fail_their_own_rows(put, tmp_path, jpegs, index, fetched):
    a, b, _ = jpegs
    (tmp_path / "elsewhere.jpg").write_bytes(b)
    # Only rows 0 and 5 name an image. Most others are missing, empty or malformed.
    uris = ["img/a.jpg", "gone.jpg", None, "", "img", "img/a.jpg", "a.parquet/x", "img/a.jpg/x"]
    uris += ["x" * 5000, "nul\0.jpg", "http://127.0.0.1:9/a.jpg", "a.parquet"]
    table = pa.table({"url": uris, "caption": [str(i) for i in range(len(uris))]})
    root = put({"a.parquet": parquet(table), "img/a.jpg": a})
    source = Source(name="s", kind="parquet", path=root, image_column="url")
    samples = index(tmp_path / "ws", source)
    assert len(samples) == len(uris)
    contents = fetched(source, samples)
    assert contents["a.parquet#0"] == contents["a.parquet#5"] == a
    # The last URI is a file that is not an image, which the probe reports.
    assert contents.pop("a.parquet#11") == Storage(root).read("a.parquet")
    errors = {key: value for key, value in contents.items() if value != a}
    # All rows fail except rows 0, 5 and 11.
    assert len(errors) == len(uris) - 3
    assert set(errors.values()) <= {"no_image", "missing", "forbidden", "bad_uri"}

    # Reading one row at a time gives the same contents.
    single_rows = [fetched(source, samples.slice(i, 1)) for i in range(len(samples) - 1)]
    assert {key: value for result in single_rows for key, value in result.items()} == contents


def test_large_tables_of_urls_are_divided(put, tmp_path, monkeypatch, index):
    """A file of LAION has 18 million rows, which do not fit into the memory of a worker."""
    urls = [f"https://a.org/{i}.jpg" for i in range(1000)]
    table = pa.table({"URL": urls, "TEXT": [f"Image {i}" for i in range(1000)]})
    files = {
        "a.parquet": parquet(table, row_group_size=300),
        "b.parquet": parquet(table.slice(0, 1)),
        "c.parquet": parquet(table.slice(0, 0)),
    }
    source = Source(name="s", kind="parquet", path=put(files), image_column="URL")
    whole = index(tmp_path / "whole", source)
    # The last of the 1000 rows of a.parquet is followed by the only row of b.parquet.
    assert whole["table_row"].to_pylist()[999:] == ["a.parquet#999", "b.parquet#0"]
    monkeypatch.setattr(parquet_source, "PIECE_BYTES", len(files["a.parquet"]) // 3 - 7)
    phase = index_phase(Storage(str(tmp_path / "pieces")), source, list_source(source))
    # A piece is just under a third of a.parquet, so this file has four pieces.
    assert phase.num_parts == 4
    assert index(tmp_path / "pieces", source).equals(whole)


def test_an_unusable_parquet_file_is_rejected_with_an_explanation(tmp_path):
    source = Source(name="s", kind="parquet", path=str(tmp_path))
    (tmp_path / "a.parquet").write_bytes(parquet(pa.table({"photo": [b"x"], "n": [1]})))
    with pytest.raises(ConfigError, match="no column `image`: set `image_column` to one of photo"):
        list_source(source)
    (tmp_path / "a.parquet").write_bytes(parquet(pa.table({"image": [1]})))
    with pytest.raises(ConfigError, match="column `image` is int64, expected bytes"):
        list_source(source)
    (tmp_path / "a.parquet").write_bytes(b"PAR1 not really PAR1")
    with pytest.raises(ConfigError, match=r"a\.parquet is not a Parquet file"):
        list_source(source)
    (tmp_path / "a.parquet").write_bytes(b"")
    with pytest.raises(ConfigError, match=r"a\.parquet is not a Parquet file"):
        list_source(source)


def test_broken_parquet_files_do_not_affect_the_other_files(
    put, tmp_path, jpegs, index, fetched, kinds
):
    good = parquet(pa.table({"image": jpegs}))
    root = put(
        {
            "0.parquet": b"",
            "a.parquet": good,
            "b.parquet": good[: len(good) // 2],
            "c.parquet": b"",
            "d.parquet": parquet(pa.table({"photo": jpegs})),
            "e.parquet": parquet(pa.table({"image": [1, 2]})),
            "f.parquet": good,
        }
    )
    source = Source(name="s", kind="parquet", path=root)
    samples = index(tmp_path / "ws", source)
    assert kinds(samples) == {
        "0.parquet#broken": "broken_parquet",
        "a.parquet#0": None,
        "a.parquet#1": None,
        "a.parquet#2": None,
        "b.parquet#broken": "broken_parquet",
        "c.parquet#broken": "broken_parquet",
        "d.parquet#broken": "wrong_schema",
        "e.parquet#broken": "wrong_schema",
        "f.parquet#0": None,
        "f.parquet#1": None,
        "f.parquet#2": None,
    }

    # A file that is removed after indexing also fails only its own rows.
    Storage(root).remove("f.parquet")
    contents = fetched(source, samples)
    assert [contents[f"a.parquet#{i}"] for i in range(3)] == jpegs
    assert [contents[f"f.parquet#{i}"] for i in range(3)] == ["missing"] * 3


def test_a_file_that_crashes_the_worker_becomes_a_failed_row(tmp_path):
    """After a crash, the worker passes the file again with an error, which must be stored."""
    (tmp_path / "a.parquet").write_bytes(b"PAR1")
    source = Source(name="s", kind="parquet", path=str(tmp_path))
    storage = Storage(str(tmp_path))
    # The entry has no sidecars, a size of 4 bytes and the version "1".
    phase = index_phase(storage, source, [SourceEntry("a.parquet", (), 4, "1")])
    phase.prepare(storage, phase, None)
    error = {"stage": "worker", "type": "crashed", "message": "m"}
    rows = phase.input.rows(storage, 0).append_column("error", pa.array([error]))
    [row] = phase.input.load(storage, rows).to_pylist()
    assert (row["key"], row["error"]) == ("a.parquet#crashed", error)


def test_a_damaged_row_group_fails_its_own_rows_only(tmp_path, jpegs, index, fetched):
    data = bytearray(
        parquet(pa.table({"image": [*jpegs, *jpegs]}), row_group_size=2, compression="zstd")
    )
    file = pq.ParquetFile(io.BytesIO(bytes(data)))
    # Overwrite the second of the three row groups, which contains rows 2 and 3.
    middle_chunk = file.metadata.row_group(1).column(0)
    offset = middle_chunk.dictionary_page_offset or middle_chunk.data_page_offset
    data[offset : offset + middle_chunk.total_compressed_size] = (
        b"\x5a" * middle_chunk.total_compressed_size
    )
    (tmp_path / "a.parquet").write_bytes(data)
    source = Source(name="s", kind="parquet", path=str(tmp_path))
    samples = index(tmp_path / "ws", source)
    expected: list[Any] = [*jpegs, *jpegs]
    expected[2] = expected[3] = "broken_parquet"
    assert list(fetched(source, samples).values()) == expected

    # Reading one row at a time gives the same contents.
    single_rows = [fetched(source, samples.slice(i, 1)) for i in range(len(samples))]
    assert [value for result in single_rows for value in result.values()] == expected


def test_a_source_rejects_an_invalid_name_or_part_size():
    with pytest.raises(ValueError, match="source name 'a/b'"):
        Source(name="a/b", kind="folder", path="x")
    with pytest.raises(ValueError, match="at least 1"):
        Source(name="a", kind="folder", path="x", part_rows=0)
