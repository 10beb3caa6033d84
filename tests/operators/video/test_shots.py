"""Videos are cut where shots change, clips keep their lengths, and bad files cost their row."""

import math
from fractions import Fraction
from itertools import pairwise
from pathlib import Path
from typing import Any

import av
import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from nextscale.infra.image.pixels import decode
from nextscale.infra.schema import ERROR_TYPE, FILE_TYPE
from nextscale.operators.video.shot_cuts import Cut
from nextscale.operators.video.shots import Shots
from nextscale.operators.video.video_duration import VideoDuration

FPS = 20


def videos(*places: dict[str, Any] | None, errors: list[Any] | None = None) -> pa.Table:
    """A batch of these files."""
    empty = {"offset": 0, "length": None, "start_s": None, "end_s": None, "stream": 0}
    rows = [place and empty | place for place in places]
    return pa.table(
        {
            "file": pa.array(rows, FILE_TYPE),
            "error": pa.array(errors or [None] * len(rows), ERROR_TYPE),
        }
    )


@pytest.fixture(scope="session")
def video(photos: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """26 seconds: shots of 3, 1, 12, 2 and 8 seconds, each a pan over an image."""
    names = ("china.jpg", "coffee.png", "rocket.jpg", "chelsea.png", "flower.jpg")
    path = tmp_path_factory.mktemp("video") / "video.mp4"
    with av.open(str(path), "w") as container:
        stream = container.add_stream("h264", rate=FPS, width=128, height=72, pix_fmt="yuv420p")
        stream.codec_context.time_base = Fraction(1, FPS)
        for name, duration_s in zip(names, (3, 1, 12, 2, 8), strict=True):
            rgb = decode((photos / name).read_bytes(), 144, 10**8).rgb
            for i in range(duration_s * FPS):
                crop = np.ascontiguousarray(rgb[i // 6 : i // 6 + 72, i // 4 : i // 4 + 128])
                container.mux(stream.encode(av.VideoFrame.from_ndarray(crop, format="rgb24")))
        container.mux(stream.encode(None))
    return path


def as_one_section(batch: pa.Table) -> pa.Table:
    batch = VideoDuration()(batch)
    return batch.append_column("section", batch["span"])


def split(shots: Shots, batch: pa.Table) -> pa.Table:
    """Run the operators of all three phases on a batch of files."""
    return shots(shots.section_cuts(as_one_section(batch)))


def spans(batch: pa.Table, row: int = 0) -> list[tuple[float, float]]:
    return [(span["start_s"], span["end_s"]) for span in batch["spans"][row].as_py()]


def test_a_video_is_cut_into_clips(video: Path) -> None:
    place = {"root": str(video.parent), "uri": video.name}
    made = split(Shots(), videos(place))
    assert made["error"].to_pylist() == [None]
    np.testing.assert_allclose(spans(made), [(0, 3), (4, 16), (16, 18), (18, 26)], atol=1e-6)
    assert made["num_shots"].to_pylist() == [5]
    assert made["left_out"][0].as_py() == [{"start_s": 3, "end_s": 4, "reason": "short"}]
    assert made["duration_s"][0].as_py() == pytest.approx(26)

    parts = split(Shots(min_clip_s=2.5, max_clip_s=5.0), videos(place))
    expected = [(0, 3), (4, 8), (8, 12), (12, 16), (18, 22), (22, 26)]
    np.testing.assert_allclose(spans(parts), expected, atol=1e-6)

    trimmed = split(Shots(trim_s=0.25), videos(place))
    np.testing.assert_allclose(spans(trimmed), [(0, 2.75), (4.25, 15.75), (18.25, 26)], atol=1e-6)


def test_a_span_is_cut_within_itself(video: Path) -> None:
    place = {"root": str(video.parent), "uri": video.name, "start_s": 1.0, "end_s": 6.5}
    made = split(Shots(min_clip_s=1.0), videos(place))
    np.testing.assert_allclose(spans(made), [(1, 3), (3, 4), (4, 6.5)], atol=1e-6)
    assert made["duration_s"][0].as_py() == pytest.approx(5.5)


def test_a_part_of_a_file_is_a_video(video: Path, tmp_path: Path) -> None:
    """As in a tar: other bytes before and after."""
    data = video.read_bytes()
    (tmp_path / "t.tar").write_bytes(b"x" * 512 + data + b"y" * 512)
    place = {"root": str(tmp_path), "uri": "t.tar", "offset": 512, "length": len(data)}
    whole = split(Shots(), videos({"root": str(video.parent), "uri": video.name}))
    assert split(Shots(), videos(place))["spans"].equals(whole["spans"])


def test_bad_files_cost_their_row(video: Path, tmp_path: Path) -> None:
    (tmp_path / "empty.mp4").write_bytes(b"")
    (tmp_path / "text.mp4").write_bytes(b"no video" * 100)
    earlier = {"stage": "load", "type": "missing", "message": "gone"}
    fine = {"root": str(video.parent), "uri": video.name}
    bad = [{"root": str(tmp_path), "uri": name} for name in ("empty.mp4", "text.mp4")]
    made = split(Shots(), videos(*bad, None, None, fine, errors=[None, None, None, earlier, None]))
    errors = made["error"].to_pylist()
    assert [error and error["stage"] for error in errors] == ["shots"] * 3 + ["load", None]
    assert errors[2]["type"] == "missing_file"
    assert errors[3] == earlier
    for error, found in zip(errors, made["spans"].to_pylist(), strict=True):
        assert (error is None) == (found is not None)
    short = split(Shots(min_clip_s=13.0), videos(fine))
    assert short["error"][0].as_py()["type"] == "no_clip"
    assert len(short["left_out"][0]) == 5


@pytest.mark.parametrize(
    "name", ["bbb_5s.mp4", "stream_static.mp4", "flower_bloom.mp4", "sea_1s.mp4"]
)
def test_real_clips_of_one_shot(assets: Path, name: str) -> None:
    made = split(Shots(min_clip_s=0.5), videos({"root": str(assets / "videos"), "uri": name}))
    assert made["num_shots"].to_pylist() == [1]


def test_a_real_video(assets: Path) -> None:
    """A fade of 2 seconds, a pan, then three cuts; where they are was seen by eye."""
    place = {"root": str(assets / "videos"), "uri": "bbb_0_30.webm"}
    made = split(Shots(), videos(place))
    starts = [start for start, _ in spans(made)]
    assert 1.9 < starts[0] < 2.3
    np.testing.assert_allclose(starts[1:], [283 / 24, 376 / 24, 551 / 24], atol=0.05)


CUTS = st.lists(
    st.tuples(st.floats(0.05, 30), st.floats(0, 1)), max_size=8
)  # (length of a shot, of the transition after it)


@given(
    CUTS,
    st.floats(0, 1),
    st.floats(0.05, 5),
    st.none() | st.floats(2, 6),
)
def test_clips_lie_in_their_shots(
    lengths: list[tuple[float, float]], trim_s: float, min_clip_s: float, times: float | None
) -> None:
    max_clip_s = times and times * min_clip_s
    at = 1.0
    cuts = []
    for shot_s, transition_s in lengths:
        cuts.append(Cut(at + shot_s, at + shot_s + transition_s))
        at = cuts[-1].end_s
    shots = Shots(trim_s=trim_s, min_clip_s=min_clip_s, max_clip_s=max_clip_s)
    row = split_at(shots, cuts, 1.0, at + 7.0)

    # Clips and the spans that are left out cover every second once.
    pieces = sorted((span["start_s"], span["end_s"]) for span in row["spans"] + row["left_out"])
    assert (pieces[0][0], pieces[-1][1]) == (1.0, at + 7.0)
    assert all(earlier[1] == later[0] for earlier, later in pairwise(pieces))
    for clip in row["spans"]:
        start_s, end_s = clip.values()
        assert min_clip_s - 1e-5 <= end_s - start_s <= (max_clip_s or math.inf) + 0.1001
        assert all(end_s <= cut.start_s - trim_s or start_s >= cut.end_s + trim_s for cut in cuts)
    for span in row["left_out"]:
        start_s, end_s, reason = span.values()
        if reason == "short":
            assert end_s - start_s < min_clip_s
        else:
            middle_s = (start_s + end_s) / 2
            assert any(cut.start_s - trim_s <= middle_s <= cut.end_s + trim_s for cut in cuts)


def split_at(shots: Shots, cuts: list[Cut], start_s: float, end_s: float) -> dict[str, Any]:
    """Return the row of a video with these cuts."""
    video = {
        "span": [{"start_s": start_s, "end_s": end_s}],
        "cuts": [[cut._asdict() for cut in cuts]],
        "gaps": [[]],
        "first_frame_s": [start_s],
        "error": pa.nulls(1, ERROR_TYPE),
    }
    return shots(pa.table(video)).to_pylist()[0]


@pytest.mark.parametrize(
    ("cuts", "expected"),
    [
        ([], True),
        ([Cut(0, 2), Cut(5.9, 5.9)], True),  # A fade and a stray frame are not other scenes.
        ([Cut(3, 3)], False),
        ([Cut(1.5, 1.5), Cut(3, 3)], False),  # The only clip shows half of the video.
    ],
)
def test_which_videos_are_one_shot(cuts: list[Cut], expected: bool) -> None:
    assert split_at(Shots(), cuts, 0.0, 6.0)["is_one_shot"] == expected


def test_one_more_frame_does_not_split_a_clip() -> None:
    assert len(split_at(Shots(max_clip_s=10), [], 0.0, 10.01)["spans"]) == 1


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"threshold": 0.0}, "threshold is 0.0: use a positive"),
        ({"section_s": 0.0}, "section_s is 0.0"),
        ({"min_clip_s": 0.0}, "at least 0.05"),
        ({"max_clip_s": 3.0}, "twice min_clip_s"),
        ({"detector": "transnetv2"}, "set both or neither"),
        ({"weights": "x"}, "set both or neither"),
        ({"detector": "transnetv2", "weights": "x", "threshold": 1.5}, "below 1"),
        ({"limit_s": 0.0}, "limit_s is 0"),
    ],
)
def test_wrong_options(options: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        Shots(**options)


def test_a_long_pause_between_frames_is_not_the_end(photos: Path, tmp_path: Path) -> None:
    """A screen recording has no frames while a slide stays."""
    with av.open(str(tmp_path / "slides.mkv"), "w") as container:
        stream = container.add_stream("h264", rate=FPS, width=128, height=72)
        stream.codec_context.time_base = Fraction(1, FPS)
        for number, name in enumerate(("china.jpg", "coffee.png", "rocket.jpg", "flower.jpg")):
            rgb = decode((photos / name).read_bytes(), 72).rgb
            for i in range(3 * FPS):
                frame = av.VideoFrame.from_ndarray(np.ascontiguousarray(rgb), format="rgb24")
                frame.pts = 95 * FPS * number + i
                container.mux(stream.encode(frame))
        container.mux(stream.encode(None))
    made = split(Shots(), videos({"root": str(tmp_path), "uri": "slides.mkv"}))
    assert made["duration_s"][0].as_py() == pytest.approx(288)
    assert made["num_shots"][0].as_py() == 4
    # No clip freezes during a pause, or where frames of a damaged file are missing.
    np.testing.assert_allclose(spans(made), [(0, 3), (95, 98), (190, 193), (285, 288)], atol=1e-6)
    assert [span["reason"] for span in made["left_out"][0].as_py()] == ["missing_frames"] * 3
