"""Which clips are shown, their motion classes, and frames decoded from them."""

from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from PIL import Image

from nextscale.examples.demo.clips import encode_clip
from nextscale.infra.draws import Purpose, uniform
from nextscale.infra.image.pixels import DecodeError, Pixels
from nextscale.infra.schema import FRAMES, digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.infra.video.previews import SHORT_SIDE, frames_at, middle_frame
from nextscale.infra.video.process import VideoProcess
from nextscale.pipelines.summary.motion_classes import ClassCount, class_counts
from nextscale.tools.reports.clips import MAX_PARTS, choose_clips

FEW = {"stage": "frames", "type": "too_few_frames", "message": ""}
Classes = Sequence[str | None]
EMPTY = TableRecord("frames/d-256", "f", "s", "sample_id", ())


def write_frames(
    storage: Storage, parts: Sequence[Sequence[Classes | dict[str, str]]]
) -> TableRecord:
    """Write a table of frames. A clip is the classes of its candidates or an error.

    Candidates of the class cut are kept. A clip with an error has one such candidate.
    """
    written = []
    for number, clips in enumerate(parts):
        rows = []
        for row, clip in enumerate(clips):
            error = clip if isinstance(clip, dict) else None
            candidates = [
                {"class": class_, "kept": class_ == "cut", "image": b"x" * 1000}
                for class_ in (["cut"] if isinstance(clip, dict) else clip)
            ]
            sample_id = digest(str(number), str(row))
            rows.append({"sample_id": sample_id, "candidates": candidates, "error": error})
        file = f"v-1/part-{number:05d}.parquet"
        table = pa.Table.from_pylist(rows, pa.schema([f.remove_metadata() for f in FRAMES]))
        storage.write_part(f"frames/d-256/{file}", table, FRAMES, "sample_id")
        written.append(Part(file, len(rows)))
    return TableRecord("frames/d-256", "f", "s", "sample_id", tuple(written))


def chosen_mixes(storage: Storage, record: TableRecord, limit: int) -> list[str]:
    mixes = []
    for clip in choose_clips(storage, record, limit):
        [row] = storage.read_rows(record.path(clip.part), [clip.row]).to_pylist()
        assert row["sample_id"] == clip.sample_id
        classes = " ".join(sorted({candidate["class"] or "" for candidate in row["candidates"]}))
        mixes.append(row["error"]["type"] if row["error"] else classes)
    return mixes


def test_clips_are_chosen_from_each_mix_in_turn_and_failures_come_last(tmp_path: Path) -> None:
    """A mix is the set of motion classes of a clip, or its type of failure."""
    storage = Storage(str(tmp_path))
    common = [["object", "static"]] * 40
    # `FEW` is a clip that failed with too_few_frames, and the class None gives the mix "".
    rare: list[Any] = [["cut"], ["static", "object"], FEW, FEW, [None]]
    record = write_frames(storage, [common, rare])
    # The last argument is the maximum number of clips.
    mixes = chosen_mixes(storage, record, 10)
    # The three rare mixes have only 4 clips, so the common mix gets the other 6.
    assert Counter(mixes) == {"object static": 6, "cut": 1, "too_few_frames": 2, "": 1}
    assert mixes[:6] == ["object static"] * 6
    assert mixes[-2:] == ["too_few_frames"] * 2
    assert len(chosen_mixes(storage, record, 3)) == 3
    # The table has only 40 + 5 clips.
    assert len(chosen_mixes(storage, record, 100)) == 45


def test_clips_of_one_mix_are_chosen_by_the_hash_of_their_ids(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    # Part 0 has 30 clips of the class camera, and part 1 has 5 of the class object.
    clips = choose_clips(storage, write_frames(storage, [[["camera"]] * 30, [["object"]] * 5]), 12)
    # `write_frames` computes each id from its part and row, and the seed of the choice is 0.
    sorted_keys = sorted(uniform(Purpose.EXAMPLES, digest("0", str(row)), 0) for row in range(30))
    # The second mix has only 5 clips, so the first gets 7 of the 12.
    assert [clip.random_key for clip in clips if clip.part == 0] == sorted_keys[:7]


def test_images_and_most_parts_of_large_tables_are_not_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    storage = Storage(str(tmp_path))
    # The table has over twice as many parts as may be read, each with one clip.
    record = write_frames(storage, [[["object"]]] * (2 * MAX_PARTS + 3))
    tables: list[pa.Table] = []
    read_table = Storage.read_table

    def recorded(self: Storage, path: str, columns: list[str] | None = None) -> pa.Table:
        tables.append(read_table(self, path, columns))
        return tables[-1]

    monkeypatch.setattr(Storage, "read_table", recorded)

    assert choose_clips(storage, record, 24)
    assert MAX_PARTS / 2 < len(tables) <= MAX_PARTS
    assert "image" not in str(tables[0].schema)


def test_classes_of_all_candidates_are_counted(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    # A clip is the list of its candidates' classes, and `FEW` is a clip that has failed.
    first_part: list[Any] = [["cut", "static", "cut"], [], FEW]
    record = write_frames(storage, [first_part, [[None, "cut"], ["static"]]])
    # Each count has the class, its candidates, and its kept candidates. Only cuts are kept,
    # except that of the failed clip, which the funnel does not count either.
    assert class_counts(storage, record) == [
        ClassCount("cut", 4, 3),
        ClassCount("static", 2, 0),
        ClassCount("", 1, 0),
    ]


def test_an_empty_table_has_no_clips_and_no_classes(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    for record in (write_frames(storage, [[]]), EMPTY):
        assert choose_clips(storage, record, 24) == []
        assert class_counts(storage, record) == []


@pytest.fixture(scope="module")
def process() -> Iterator[VideoProcess]:
    with VideoProcess() as process:
        yield process


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A clip of 4 s whose grey value increases by 50 per second, also inside an archive."""
    folder = tmp_path_factory.mktemp("clips")
    clip = encode_clip(lambda s: Image.new("L", (320, 240), round(20 + 50 * s)).convert("RGB"), 4)
    (folder / "clip.mp4").write_bytes(clip)
    (folder / "archive.tar").write_bytes(b"x" * 777 + clip + b"y" * 50)
    (folder / "page.mp4").write_bytes(b"<html>")
    return folder


def file_of(folder: Path, uri: str, **values: Any) -> dict[str, Any]:
    keys = ("offset", "length", "start_s", "end_s", "stream")
    return dict.fromkeys(keys) | {"root": str(folder), "uri": uri} | values


def mean(rgb: Pixels | None) -> float:
    assert rgb is not None
    return float(rgb.mean())


def test_frames_are_decoded_at_their_times(process: VideoProcess, folder: Path) -> None:
    size = (folder / "clip.mp4").stat().st_size
    for file in (
        file_of(folder, "clip.mp4"),
        # The archive contains the same clip after 777 other bytes.
        file_of(folder, "archive.tar", offset=777, length=size, stream=0),
    ):
        frames = frames_at(process, file, [0.0, 1.0, 3.5])
        # The clip's grey value is 20 + 50 * seconds.
        # The tolerance allows for the lossy video encoding.
        assert [mean(frame.rgb) for frame in frames] == pytest.approx([20, 70, 195], abs=4)


@pytest.mark.parametrize(
    ("start_s", "end_s", "middle_s"),
    [(None, None, 2.0), (1.0, None, 2.5), (None, 1.0, 0.5), (3.0, 3.5, 3.25), (2.0, 900.0, 3.0)],
)
def test_the_preview_is_the_frame_in_the_middle_of_a_span(
    process: VideoProcess, folder: Path, start_s: float | None, end_s: float | None, middle_s: float
) -> None:
    frame = middle_frame(process, file_of(folder, "clip.mp4", start_s=start_s, end_s=end_s))
    assert frame.shape[0] == SHORT_SIDE
    # The clip lasts 4 s, and its grey value is 20 + 50 * seconds.
    # The tolerance allows for the lossy encoding, and for the time between two frames.
    assert mean(frame) == pytest.approx(20 + 50 * middle_s, abs=6)


def test_decoding_still_works_after_invalid_and_missing_videos(
    process: VideoProcess, folder: Path
) -> None:
    # page.mp4 contains HTML.
    for uri in ("page.mp4", "missing.mp4"):
        with pytest.raises(DecodeError):
            middle_frame(process, file_of(folder, uri))
    # The middle of the valid clip has a grey value of 120, so the frame must not be black.
    assert mean(middle_frame(process, file_of(folder, "clip.mp4"))) > 50
