"""Sources of videos: folders, tars, and tables that refer to videos."""

import io
import json
import shutil
import tarfile
from dataclasses import replace
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.sources.index import index_phase
from nextscale.pipelines.sources.listing import list_source
from nextscale.pipelines.sources.parts import dataset_parts
from nextscale.pipelines.sources.read import load_order, read_media
from nextscale.pipelines.sources.records import SourceEntry
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.stages.inputs import KeptInput, SampleInput


def listed(source, samples):
    """Map each key to the (uri, offset, length, start, end) of its file, or to its error type."""
    table = read_media(source, load_order(samples))
    assert table.column_names == [*samples.column_names, "file"]
    files_by_key: dict[str, Any] = {}
    for row in table.to_pylist():
        file = row["file"]
        assert (file is None) == (row["error"] is not None)
        if file is not None:
            assert Storage(file["root"]).open(file["uri"]).read(0) == b""
            assert file["stream"] == source.video_stream
            names = ("uri", "offset", "length", "start_s", "end_s")
            files_by_key[row["key"]] = tuple(file[name] for name in names)
        else:
            files_by_key[row["key"]] = row["error"]["type"]
    return files_by_key


def tar_of(members):
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        for name, data in members.items():
            info = tarfile.TarInfo(name)
            info.size = len(data)
            tar.addfile(info, io.BytesIO(data))
    return buffer.getvalue()


def parquet(rows):
    buffer = io.BytesIO()
    pq.write_table(pa.Table.from_pylist(rows), buffer)
    return buffer.getvalue()


def test_a_folder_yields_its_videos_with_their_sidecars(put, workspace, index):
    files = {
        "a.mp4": b"abc",
        "a.txt": b"A given caption.",
        "deep/b.WEBM": b"webm",
        "deep/b.json": b'{"caption": "Other.", "aesthetic": 4.5}',
        "empty.mkv": b"",
        "bad.mov": b"x",
        "bad.json": b"{",
        "photo.jpg": b"",
        "moving.gif": b"",
        ".hidden.mp4": b"",
    }
    source = Source(name="s", kind="folder", path=put(files), media="video")
    samples = index(workspace, source)
    # Each value is (uri, offset, length, start_s, end_s), or the type of an error.
    assert listed(source, samples) == {
        "a.mp4": ("a.mp4", 0, None, None, None),
        "deep/b.WEBM": ("deep/b.WEBM", 0, None, None, None),
        "empty.mkv": ("empty.mkv", 0, None, None, None),  # The decoder reports the error later.
        "bad.mov": "bad_sidecar",
    }
    rows = {row["key"]: row for row in samples.to_pylist()}
    assert rows["a.mp4"]["caption"] == "A given caption."
    assert json.loads(rows["deep/b.WEBM"]["metadata"]) == {"aesthetic": 4.5}
    assert set(samples["media"].to_pylist()) == {"video"}


def test_a_video_in_a_tar_is_located_by_offset_and_length(put, workspace, index):
    members = {
        "0.mp4": b"first",
        "0.txt": b"said",
        "0.jpg": b"its thumbnail",
        "1.json": b'{"caption": "lost"}',
        "2.mkv": b"a",
        "2.mp4": b"b",
    }
    source = Source(
        name="s", kind="webdataset", path=put({"x/0.tar": tar_of(members)}), media="video"
    )
    # Each value is (uri, offset, length, start_s, end_s), or the type of an error.
    files = listed(source, index(workspace, source))
    duplicated_video = files.pop("x/0.tar/2")
    # The five bytes of the first video follow its 512-byte header.
    assert files.pop("x/0.tar/0") == ("x/0.tar", 512, 5, None, None)
    assert files.pop("x/0.tar/1") == "no_video"
    assert list(files.values()) == ["duplicate_key"]
    # Element 2 is the length, which is one byte for both videos with the key 2.
    assert duplicated_video[2] == 1


ROWS: list[dict[str, Any]] = [
    {"video": "v/a.mp4", "start": 1.0, "end": 2.5, "caption": "One.", "motion": 7.5},
    {"video": "v/a.mp4", "start": 1.0, "end": 2.5, "caption": "One again.", "motion": 7.5},
    {"video": "v/a.mp4", "start": 2.5, "end": None, "caption": None, "motion": None},
    {"video": "v/b.mp4", "start": None, "end": None, "caption": "", "motion": 0.0},
    {"video": "v/b.mp4", "start": 3.0, "end": 3.0, "caption": "No time.", "motion": 1.0},
    {"video": None, "start": 3.0, "end": 4.0, "caption": "No file.", "motion": 1.0},
    {"video": "v/gone.mp4", "start": 3.0, "end": 4.0, "caption": "Gone.", "motion": 1.0},
    {"video": "http://x/y.mp4", "start": None, "end": None, "caption": "Web.", "motion": 1.0},
]


def as_csv(rows):
    lines = [",".join(rows[0])]
    lines += [",".join("" if cell is None else str(cell) for cell in r.values()) for r in rows]
    return "\r\n".join(lines).encode()


@pytest.mark.parametrize("kind", ["parquet", "jsonl", "csv"])
def test_tables_refer_to_videos(put, workspace, kind, index):
    table = {
        "parquet": parquet(ROWS),
        "jsonl": b"\n".join(json.dumps(row).encode() for row in ROWS),
        "csv": as_csv(ROWS),
    }[kind]
    root = put({f"t.{kind}": table, "v/a.mp4": b"a", "v/b.mp4": b""})
    source = Source(name="s", kind=kind, path=root, media="video")
    samples = index(workspace, source)
    files = listed(source, samples)
    rows: list[dict[str, Any]] = samples.to_pylist()
    # Each row of `ROWS` gives (uri, offset, length, start_s, end_s), or the type of an error.
    assert [files[row["key"]] for row in rows] == [
        ("v/a.mp4", 0, None, 1.0, 2.5),
        ("v/a.mp4", 0, None, 1.0, 2.5),
        ("v/a.mp4", 0, None, 2.5, None),
        ("v/b.mp4", 0, None, None, None),
        "bad_span",
        "no_video",
        "missing",
        "bad_uri",
    ]

    # The position of a row is its byte offset in JSONL files, and otherwise its number.
    positions = [row["table_row"].removeprefix(f"t.{kind}#") for row in rows]
    if kind == "jsonl":
        # The nine bytes at each offset are the start of a line.
        assert [table[int(position) :][:9] for position in positions] == [b'{"video":'] * len(ROWS)
    else:
        assert positions == [str(number) for number in range(len(ROWS))]

    # The key of a clip ends in its span, and the key of a whole video has none.
    assert [row["key"].partition("#")[2] for row in rows[:4]] == [
        "t=1.000,2.500",
        "t=1.000,2.500",
        "t=2.500",
        "",
    ]
    assert [row["caption"] for row in rows[:4]] == ["One.", "One again.", None, None]
    assert [json.loads(row["metadata"]) for row in rows] == [
        {"motion": row["motion"]} for row in ROWS
    ]


def test_a_table_can_refer_to_videos_in_an_allowed_folder(put, workspace, index):
    root = put({"v/a.mp4": b"a", "tables/t.jsonl": b""})
    rows = [{"clip": f"{root}/v/a.mp4", "span": "[0:01, 0:02.5]"}, {"clip": "../v/a.mp4"}]
    Storage(root).write("tables/t.jsonl", b"\n".join(json.dumps(r).encode() for r in rows[:1]))
    source = Source(
        name="s",
        kind="jsonl",
        path=f"{root}/tables",
        allowed_folders=(f"{root}/v",),
        media="video",
        video_column="clip",
        start_column="span",
        end_column="span",
    )
    [(key, file)] = listed(source, index(workspace, source)).items()
    assert key.endswith("/v/a.mp4#t=1.000,2.500")
    # The tuple is (uri, offset, length, start_s, end_s).
    assert file == ("a.mp4", 0, None, 1.0, 2.5)
    assert index(workspace, source)["uri"].to_pylist() == [f"{root}/v/a.mp4"]


def test_streams_sources_and_spans_have_different_ids(put, workspace, index):
    root = put({"a.mp4": b"a", "t.csv": b"video,start,end\na.mp4,0,2\na.mp4,2,4\n"})
    ids: list[str] = []
    for name in ("x", "y"):
        for stream in (0, 1):
            for kind in ("folder", "csv"):
                source = Source(name=name, kind=kind, path=root, media="video", video_stream=stream)
                ids += index(workspace, source)["sample_id"].to_pylist()
    # Each of 2 names and 2 streams has 1 sample from the folder and 2 from the table.
    assert len(set(ids)) == len(ids) == 12

    # Indexing the first source again gives the same id.
    first_source = Source(name="x", kind="folder", path=root, media="video")
    assert index(workspace, first_source)["sample_id"].to_pylist() == ids[:1]


def test_only_options_of_its_own_modality_change_the_row_spec_of_a_source(tmp_path):
    """The row spec is a hash of the settings that determine the rows of a table."""
    (tmp_path / "a.jpg").write_bytes(b"")
    (tmp_path / "a.mp4").write_bytes(b"")

    files = [SourceEntry("a", None, 1, "")]

    def row_spec(**options):
        return index_phase(
            Storage(str(tmp_path / "ws")),
            Source(name="s", kind="folder", path=str(tmp_path), **options),
            files,
        ).row_spec

    # An image source ignores the options for videos and web documents.
    assert row_spec() == row_spec(video_column="x", video_stream=1, texts_column="y")

    # The modality and each video option change the spec, but the options of other modalities do
    # not.
    specs = [row_spec(media="video"), row_spec(media="video", video_stream=1), row_spec()]
    specs.append(row_spec(media="video", start_column="from"))
    assert len(set(specs)) == 4
    assert row_spec(media="video") == row_spec(media="video", text_column="x", images_column="y")


def test_an_irregular_tsv_file_fails_only_its_malformed_rows(put, workspace, index):
    rows = [
        'video\tcaption\tscore\tid\t"a\tname"',
        'a.mp4\t"two\nlines"\t4.50\t007\tx',
        "",
        "a.mp4\tshort",
        "a.mp4\tfine\tnan\t-3\t1e400",
    ]
    # Add a byte order mark, and a last row that is not UTF-8. The blank line is not counted.
    data = b"\xef\xbb\xbf" + "\n".join(rows).encode() + b"\na.mp4\t\xff\t1\t2\t3\n"
    source = Source(name="s", kind="csv", path=put({"t.tsv": data, "a.mp4": b"a"}))
    assert source.media == "video"
    samples = {row["table_row"]: row for row in index(workspace, source).to_pylist()}
    error_types = {key: row["error"] and row["error"]["type"] for key, row in samples.items()}
    assert error_types == {
        "t.tsv#0": None,
        "t.tsv#1": "ragged_row",
        "t.tsv#2": None,
        "t.tsv#3": "bad_utf8",
    }
    assert samples["t.tsv#0"]["caption"] == "two\nlines"

    # Cells become numbers, except for leading zeros and values that are not finite.
    metadata = [json.loads(samples[f"t.tsv#{number}"]["metadata"]) for number in (0, 2)]
    assert metadata == [
        {"score": 4.5, "id": "007", "a\tname": "x"},
        {"score": "nan", "id": -3, "a\tname": "1e400"},
    ]


def test_videos_are_read_from_the_paths_in_hugging_face_structs(tmp_path, index):
    """`Dataset.to_parquet` writes the paths of local videos."""
    (tmp_path / "source").mkdir()
    (tmp_path / "source/a.mp4").write_bytes(b"a")
    rows = [{"video": {"bytes": None, "path": "a.mp4"}, "caption": "A."}]
    (tmp_path / "source/t.parquet").write_bytes(parquet(rows))
    source = Source(name="s", kind="parquet", path=str(tmp_path / "source"), media="video")
    samples = index(tmp_path / "ws", source)
    assert (samples["caption"][0].as_py(), samples["metadata"][0].as_py()) == ("A.", None)
    assert read_media(source, samples)["file"][0]["uri"].as_py() == "a.mp4"


def test_nan_scores_are_null(put, workspace, index):
    rows = [{"video": "a.mp4", "motion": float("nan"), "clarity": 0.5}]
    source = Source(name="s", kind="parquet", path=put({"t.parquet": parquet(rows)}), media="video")
    assert index(workspace, source)["metadata"].to_pylist() == ['{"clarity": 0.5, "motion": null}']


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=3), inner),
    max_leaves=4,
)
LINES = st.fixed_dictionaries(
    {},
    optional={"video": VALUES | st.just("a.mp4"), "start": VALUES, "end": VALUES}
    | {"caption": VALUES, "other": VALUES, "texts": VALUES, "images": VALUES},
)


@pytest.mark.parametrize("media", ["video", "web"])
@settings(max_examples=25, deadline=None, suppress_health_check=list(HealthCheck))
@given(rows=st.lists(LINES.map(lambda row: json.dumps(row).encode()) | st.binary(), max_size=6))
def test_any_line_gives_a_sample_or_an_error(tmp_path, media, rows, index):
    """The lines have arbitrary values in every column, or consist of arbitrary bytes."""
    rows = [b"{}", *rows]  # A file that starts with an array would be rejected.
    (tmp_path / "a.jsonl").write_bytes(b"\n".join(rows))
    (tmp_path / "a.mp4").write_bytes(b"a")
    source = Source(name="s", kind="jsonl", path=str(tmp_path), media=media)
    shutil.rmtree(tmp_path / "ws", ignore_errors=True)
    results = read_media(source, load_order(index(tmp_path / "ws", source)))
    lines = [line for row in rows for line in row.split(b"\n")]
    # Every line that has more than white space and a byte order mark gives one row.
    assert len(results) == sum(line.removeprefix(b"\xef\xbb\xbf").strip() != b"" for line in lines)
    for row in results.to_pylist():
        content = row["file" if media == "video" else "bytes"]
        assert (row["error"] is None) == (content is not None)
        assert row["error"] is None or None not in row["error"].values()
        json.loads(row["metadata"] or "{}")


@settings(max_examples=25, deadline=None, suppress_health_check=list(HealthCheck))
@given(data=st.binary(max_size=60) | st.text('a,"\n\r1.\0;x', max_size=40).map(str.encode))
def test_any_csv_file_gives_samples_or_errors(tmp_path, data, index):
    (tmp_path / "a.csv").write_bytes(b"video,start,end,b\n" + data)
    source = Source(name="s", kind="csv", path=str(tmp_path))
    shutil.rmtree(tmp_path / "ws", ignore_errors=True)
    for row in index(tmp_path / "ws", source).to_pylist():
        assert row["error"] is not None or row["uri"]


def test_invalid_sources_are_rejected(tmp_path):
    # These CSV files have missing or duplicate columns.
    (tmp_path / "t.csv").write_bytes(b"url,start\nx,1\n")
    source = Source(name="s", kind="csv", path=str(tmp_path))
    with pytest.raises(
        ConfigError, match="has no column `video`: set `video_column` to one of url"
    ):
        list_source(source)
    (tmp_path / "t.csv").write_bytes(b"video,from\nx,1\n")
    list_source(replace(source, start_column="from"))  # The column `end` is optional.
    with pytest.raises(ConfigError, match="has no column `to`: set `end_column` to one of video"):
        list_source(replace(source, start_column="from", end_column="to"))
    (tmp_path / "t.csv").write_bytes(b"video,a,a\n")
    with pytest.raises(ConfigError, match="two columns `a`"):
        list_source(source)

    # This Parquet file has bytes instead of file names, and lacks other columns.
    (tmp_path / "t.parquet").write_bytes(parquet([{"video": b"bytes", "texts": ["a"]}]))
    parquet_source = replace(source, kind="parquet", media="video")
    with pytest.raises(ConfigError, match=r"`video` is binary, expected names of video files"):
        list_source(parquet_source)
    with pytest.raises(ConfigError, match="has no column `said`: set `caption_column` to one of"):
        list_source(replace(parquet_source, caption_column="said"))
    with pytest.raises(ConfigError, match="has no column `images`: set `images_column`"):
        list_source(Source(name="s", kind="parquet", path=str(tmp_path), media="web"))

    # The index of a stream cannot be negative.
    with pytest.raises(ValueError, match="video_stream is -1"):
        Source(name="s", kind="folder", path="x", media="video", video_stream=-1)


def test_phases_receive_videos_as_files_and_images_as_bytes(tmp_path):
    (tmp_path / "v").mkdir()
    (tmp_path / "v/a.mp4").write_bytes(b"a")
    (tmp_path / "v/a.jpg").write_bytes(b"b")
    storage = Storage(str(tmp_path / "ws"))
    for media, column in (("video", "file"), ("image", "bytes")):
        source = Source(name=media, kind="folder", path=str(tmp_path / "v"), media=media)  # type: ignore[arg-type]
        record = materialize(storage, index_phase(storage, source, list_source(source)))
        sample_input = SampleInput(source, record)
        assert sample_input.columns[-1] == column
        loaded = sample_input.load(storage, sample_input.rows(storage, 0))
        assert loaded.column_names == list(sample_input.columns)
        kept_input = KeptInput(dataset_parts((source,), (record,)), record)
        assert column in kept_input.columns
