"""Videos are cut where shots change, clips keep their lengths, and invalid files fail their row."""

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
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.video.shot_cuts import Cut
from nextscale.operators.video.shots import Shots
from tests.operators.video.video_batches import as_one_section, video_batch

FPS = 20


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


@pytest.fixture(scope="module")
def with_cuts(video: Path) -> pa.Table:
    """The row of `video` with its cuts, which do not depend on the lengths of clips."""
    location = {"root": str(video.parent), "uri": video.name}
    return Shots().section_cuts(as_one_section(video_batch(location)))


def split(shots: Shots, batch: pa.Table) -> pa.Table:
    """Run the operators of all three phases on a batch of files."""
    return shots(shots.section_cuts(as_one_section(batch)))


def spans(batch: pa.Table, row: int = 0) -> list[tuple[float, float]]:
    return [(span["start_s"], span["end_s"]) for span in batch["spans"][row].as_py()]


def test_a_video_is_cut_into_clips(with_cuts: pa.Table) -> None:
    """The video has five shots, which last 3, 1, 12, 2 and 8 seconds."""
    result = Shots()(with_cuts)
    assert result["error"].to_pylist() == [None]
    # The shot from 3 s to 4 s is shorter than the default minimum of 2 s.
    np.testing.assert_allclose(spans(result), [(0, 3), (4, 16), (16, 18), (18, 26)], atol=1e-6)
    assert result["num_shots"].to_pylist() == [5]
    assert result["left_out"][0].as_py() == [{"start_s": 3, "end_s": 4, "reason": "short"}]
    assert result["duration_s"][0].as_py() == pytest.approx(26)

    # Long shots are split into equal parts, and the shot of 2 s is now too short.
    limited = Shots(min_clip_s=2.5, max_clip_s=5.0)(with_cuts)
    expected = [(0, 3), (4, 8), (8, 12), (12, 16), (18, 22), (22, 26)]
    np.testing.assert_allclose(spans(limited), expected, atol=1e-6)

    # Trimming at the cuts also makes the shot of 2 s too short.
    trimmed = Shots(trim_s=0.25)(with_cuts)
    np.testing.assert_allclose(spans(trimmed), [(0, 2.75), (4.25, 15.75), (18.25, 26)], atol=1e-6)


def test_only_the_given_span_of_a_video_is_cut_into_clips(video: Path) -> None:
    location = {"root": str(video.parent), "uri": video.name, "start_s": 1.0, "end_s": 6.5}
    result = split(Shots(min_clip_s=1.0), video_batch(location))

    # The span from 1 s to 6.5 s contains the video's cuts at 3 s and 4 s.
    np.testing.assert_allclose(spans(result), [(1, 3), (3, 4), (4, 6.5)], atol=1e-6)
    assert result["duration_s"][0].as_py() == pytest.approx(5.5)


def test_a_video_is_read_from_a_byte_range_of_a_file(
    video: Path, with_cuts: pa.Table, tmp_path: Path
) -> None:
    """Other bytes precede and follow the video, as in a tar archive."""
    data = video.read_bytes()
    (tmp_path / "t.tar").write_bytes(b"x" * 512 + data + b"y" * 512)
    location = {"root": str(tmp_path), "uri": "t.tar", "offset": 512, "length": len(data)}
    whole = Shots()(with_cuts)
    assert split(Shots(), video_batch(location))["spans"].equals(whole["spans"])


def test_an_invalid_file_fails_only_its_row(
    video: Path, with_cuts: pa.Table, tmp_path: Path
) -> None:
    (tmp_path / "empty.mp4").write_bytes(b"")
    (tmp_path / "text.mp4").write_bytes(b"no video" * 100)
    earlier_error = {"stage": "load", "type": "missing", "message": "gone"}
    valid = {"root": str(video.parent), "uri": video.name}
    bad = [{"root": str(tmp_path), "uri": name} for name in ("empty.mp4", "text.mp4")]

    # The rows are two unreadable files, a row without a file, a failed row and a valid video.
    result = split(
        Shots(),
        video_batch(*bad, None, None, valid, errors=[None, None, None, earlier_error, None]),
    )
    errors = result["error"].to_pylist()
    assert [error and error["stage"] for error in errors] == ["shots"] * 3 + ["load", None]
    assert errors[2]["type"] == "missing_file"
    assert errors[3] == earlier_error
    for error, clip_spans in zip(errors, result["spans"].to_pylist(), strict=True):
        assert (error is None) == (clip_spans is not None)

    # The longest of the five shots lasts 12 s, so all of them are left out.
    without_clips = Shots(min_clip_s=13.0)(with_cuts)
    assert without_clips["error"][0].as_py()["type"] == "no_clip"
    assert len(without_clips["left_out"][0]) == 5


@pytest.mark.parametrize(
    "name", ["bbb_5s.mp4", "stream_static.mp4", "flower_bloom.mp4", "sea_1s.mp4"]
)
def test_a_real_clip_without_cuts_is_one_shot(assets: Path, name: str) -> None:
    result = split(
        Shots(min_clip_s=0.5), video_batch({"root": str(assets / "videos"), "uri": name})
    )
    assert result["num_shots"].to_pylist() == [1]


def test_a_real_video_is_cut_where_a_person_sees_the_cuts(assets: Path) -> None:
    """The video has a fade of 2 seconds, a pan, and three model-labelled cuts."""
    location = {"root": str(assets / "videos"), "uri": "bbb_0_30.webm"}
    result = split(Shots(), video_batch(location))
    starts = [start for start, _ in spans(result)]

    # The first clip starts after the fade. The cuts are frame numbers at 24 frames per second.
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
    # `times` is the ratio of the maximum to the minimum length, or None for no maximum.
    max_clip_s = times and times * min_clip_s
    time_s = 1.0
    cuts = []
    for shot_s, transition_s in lengths:
        cuts.append(Cut(time_s + shot_s, time_s + shot_s + transition_s))
        time_s = cuts[-1].end_s
    shots = Shots(trim_s=trim_s, min_clip_s=min_clip_s, max_clip_s=max_clip_s)

    # The video starts at 1 s, and ends with a shot of 7 s after the last cut.
    row = split_at(shots, cuts, 1.0, time_s + 7.0)

    # Clips and the spans that are left out cover every second once.
    pieces = sorted((span["start_s"], span["end_s"]) for span in row["spans"] + row["left_out"])
    assert (pieces[0][0], pieces[-1][1]) == (1.0, time_s + 7.0)
    assert all(earlier[1] == later[0] for earlier, later in pairwise(pieces))
    for clip in row["spans"]:
        start_s, end_s = clip.values()
        # A clip may exceed `max_clip_s` by 0.1 s before it is split.
        assert min_clip_s - 1e-5 <= end_s - start_s <= (max_clip_s or math.inf) + 0.1001
        assert all(end_s <= cut.start_s - trim_s or start_s >= cut.end_s + trim_s for cut in cuts)

    # A span is only left out if it is too short, or lies in a transition or its trimmed margin.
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
def test_a_video_is_one_shot_if_one_shot_covers_most_of_it(cuts: list[Cut], expected: bool) -> None:
    """The video lasts 6 s, and each cut has a start and an end in seconds."""
    assert split_at(Shots(), cuts, 0.0, 6.0)["is_one_shot"] == expected


def test_one_more_frame_does_not_split_a_clip() -> None:
    # A video without cuts lasts 10.01 s, which exceeds the maximum only slightly.
    assert len(split_at(Shots(max_clip_s=10), [], 0.0, 10.01)["spans"]) == 1


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"threshold": 0.0}, "threshold is 0.0: use a positive"),
        ({"section_s": 0.0}, "section_s is 0.0"),
        ({"min_clip_s": 0.0}, "at least 0.05"),
        ({"max_clip_s": 3.0}, "twice min_clip_s"),
        ({"threshold": 1.5}, "below 1"),
        ({"limit_s": 0.0}, "limit_s is 0"),
    ],
)
def test_invalid_options_are_refused(options: dict[str, Any], message: str) -> None:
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
    result = split(Shots(), video_batch({"root": str(tmp_path), "uri": "slides.mkv"}))
    # A slide starts every 95 s and has 3 s of frames, so the last one ends at 3 x 95 + 3 s.
    assert result["duration_s"][0].as_py() == pytest.approx(288)
    assert result["num_shots"][0].as_py() == 4
    # No clip freezes during a pause, or where frames of a damaged file are missing.
    np.testing.assert_allclose(spans(result), [(0, 3), (95, 98), (190, 193), (285, 288)], atol=1e-6)
    assert [span["reason"] for span in result["left_out"][0].as_py()] == ["missing_frames"] * 3
