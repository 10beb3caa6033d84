"""Frames at given times have the right painted numbers, and equal those of a full decode."""

import random
from collections.abc import Callable
from itertools import accumulate
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nextscale.infra.image.pixels import DecodeError
from nextscale.infra.store.storage import Storage
from nextscale.infra.video.decode import probe, read_frames, small_frames
from nextscale.infra.video.file import VideoFile
from nextscale.infra.video.stream import geometry, open_stream, to_rgb
from tests.clips import HEIGHT, WIDTH, number_of, write_clip

GAPS_MS = (10, 33, 40, 100, 250)
KINDS: dict[str, dict[str, Any]] = {
    "vfr.mp4": {},
    "vfr.webm": {"codec": "libvpx"},
    "vfr.mkv": {"gop": 250},
    "vfr.ts": {},
    "vfr4.mp4": {"codec": "mpeg4"},
    "turned90.mp4": {"rotation": 90},
    "turned180.mp4": {"rotation": 180},
    "turned270.mp4": {"rotation": 270},
    "mirrored.mp4": {"rotation": 90, "mirrored": True},
    "all_keys.mp4": {"gop": 1},
    "constant.avi": {"codec": "mjpeg"},
    "constant4.avi": {"codec": "mpeg4"},
}


def vfr(count: int, seed: int = 0) -> list[int]:
    """Return the times in milliseconds of frames with a variable frame rate."""
    rng = random.Random(seed)
    return list(accumulate((rng.choice(GAPS_MS) for _ in range(count - 1)), initial=0))


def in_file(path: Path, **more: Any) -> VideoFile:
    return VideoFile(str(path.parent), path.name, **more)


@pytest.fixture(scope="module")
def clip(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], tuple[VideoFile, list[int]]]:
    folder = tmp_path_factory.mktemp("clips")

    def get_clip(name: str) -> tuple[VideoFile, list[int]]:
        times = [40 * i for i in range(90)] if name.endswith("avi") else vfr(90)
        if not (folder / name).exists():
            write_clip(folder / name, times, **KINDS[name])
        return in_file(folder / name), times

    return get_clip


@pytest.mark.parametrize("name", KINDS)
def test_each_time_gives_the_upright_frame_that_is_shown_then_and_its_partner(
    name: str, clip: Callable[[str], tuple[VideoFile, list[int]]]
) -> None:
    """A frame's partner is the later frame that is nearest to 125 ms after it."""
    file, shown_ms = clip(name)
    # Request a frame every 370 ms with a short side of 96 pixels, and partners with 64 pixels.
    times_s = [0.37 * i for i in range(int(shown_ms[-1] / 370) + 1)]
    frames = read_frames(file, times_s, 96, 0.125, 64)
    for time_s, frame in zip(times_s, frames, strict=True):
        # The expected frame is the last one that starts by this time, within half a millisecond.
        number = max(i for i, ms in enumerate(shown_ms) if ms <= time_s * 1000 + 0.5)
        assert frame.rgb is not None
        assert frame.timestamp_s is not None
        assert number_of(frame.rgb) == number
        assert frame.timestamp_s == pytest.approx(shown_ms[number] / 1000, abs=0.0015)
        assert frame.rgb.shape == (96, 160, 3)
        upper_colour = frame.rgb[30:44].mean((0, 1))
        lower_colour = frame.rgb[60:90].mean((0, 1))
        # The lower half of an upright frame is red.
        assert lower_colour[0] - upper_colour[0] > 30

        # Only the last frame of the clip has no partner.
        partner_goal_ms = shown_ms[number] + 125
        later_numbers = range(number + 1, len(shown_ms))
        if later_numbers:
            assert frame.partner is not None
            assert frame.partner_s is not None
            partner = number_of(frame.partner)
            assert partner > number
            min_distance_ms = min(abs(shown_ms[i] - partner_goal_ms) for i in later_numbers)
            assert abs(shown_ms[partner] - partner_goal_ms) <= min_distance_ms + 1
            assert frame.partner_s == pytest.approx(shown_ms[partner] / 1000, abs=0.0015)
            assert frame.partner.shape[0] == 64
        else:
            assert frame.partner is None


@pytest.mark.parametrize("name", ["vfr.mp4", "vfr.webm", "turned90.mp4", "constant4.avi"])
def test_seeking_gives_the_same_frames_as_decoding_the_whole_clip(
    name: str, clip: Callable[[str], tuple[VideoFile, list[int]]]
) -> None:
    file, _ = clip(name)
    # The reference decodes all frames in order, with a short side of 100 pixels.
    rgb_by_time = {}
    with open_stream(file) as stream:
        for frame in stream.decode_all(-np.inf, np.inf):
            shape = geometry(stream, frame)
            rgb_by_time[stream.seconds(frame.pts or 0)] = to_rgb(frame, shape, *shape.reduced(100))

    # Frames at random times, and their partners about 0.3 s later, equal the reference.
    rng = random.Random(1)
    end_s = max(rgb_by_time)
    for _ in range(6):
        times_s = sorted(rng.uniform(0, end_s) for _ in range(rng.randint(1, 9)))
        for frame in read_frames(file, times_s, 100, 0.3, 100):
            assert frame.timestamp_s is not None
            assert frame.rgb is not None
            assert (frame.rgb == rgb_by_time[frame.timestamp_s]).all()
            if frame.partner_s is not None and frame.partner is not None:
                assert (frame.partner == rgb_by_time[frame.partner_s]).all()


def test_seeking_in_real_clips_gives_the_same_frames_as_decoding_from_the_start(
    assets: Path,
) -> None:
    for name in ("stream_static.mp4", "bbb_0_30.webm", "driving_mjpeg.avi"):
        file = in_file(assets / "videos" / name)
        # The reference decodes the first 3.2 s in order, with a short side of 90 pixels.
        rgb_by_time = {}
        with open_stream(file) as stream:
            for frame in stream.decode_all(-np.inf, stream.ticks(3.2)):
                shape = geometry(stream, frame)
                rgb_by_time[stream.seconds(frame.pts or 0)] = to_rgb(
                    frame, shape, *shape.reduced(90)
                )

        # Frames at four times, and their partners about 0.125 s later, equal the reference.
        for frame in read_frames(file, [0.0, 0.9, 1.71, 2.4], 90, 0.125, 90):
            assert frame.timestamp_s is not None
            assert frame.partner_s is not None
            assert (frame.rgb == rgb_by_time[frame.timestamp_s]).all()
            assert (frame.partner == rgb_by_time[frame.partner_s]).all()


def test_every_frame_can_be_requested_twice_in_one_call(
    clip: Callable[[str], tuple[VideoFile, list[int]]],
) -> None:
    file, shown_ms = clip("vfr.mp4")
    times_s = [time_ms / 1000 for time_ms in shown_ms for _ in range(2)]
    # The further arguments are the short side, and the delay and short side of partner frames.
    frames = read_frames(file, times_s, 96, 0.05, 96)
    assert [number_of(f.rgb) for f in frames if f.rgb is not None] == [
        i for i in range(len(shown_ms)) for _ in range(2)
    ]


def test_a_partner_frame_is_never_taken_from_after_the_span(
    clip: Callable[[str], tuple[VideoFile, list[int]]],
) -> None:
    file, shown_ms = clip("vfr.mp4")
    # A partner is a later frame for measuring motion. Frame 39 is the last frame of this span.
    end_s = shown_ms[40] / 1000
    early, late = read_frames(file, [0.0, shown_ms[39] / 1000], 96, 0.125, 96, end_s=end_s)
    assert early.partner is not None
    assert late.rgb is not None
    assert late.partner is None


def test_times_after_the_end_are_errors(
    clip: Callable[[str], tuple[VideoFile, list[int]]],
) -> None:
    file, shown_ms = clip("vfr.webm")
    # If other times can be read, only the frame that is 30 s after the end has an error.
    first, late = read_frames(file, [0.0, shown_ms[-1] / 1000 + 30], 96)
    assert first.rgb is not None
    assert late.rgb is None
    assert late.error is not None
    assert late.error["type"] == "past_end"

    # If no time can be read, the call raises the error.
    with pytest.raises(DecodeError, match="is after the end at") as caught:
        read_frames(file, [500.0], 96)
    assert caught.value.type == "past_end"


def test_the_last_frame_of_a_slow_video_is_as_long_as_the_others(tmp_path: Path) -> None:
    """The header has 25 frames per second, and Matroska stores the last duration from it."""
    file = in_file(write_clip(tmp_path / "slides.mkv", [0, 10_000, 20_000]))
    # Each of the three frames lasts 10 s.
    assert probe(file).duration_s == pytest.approx(30, abs=0.1)
    first, last = read_frames(file, [1.0, 29.0], 96)
    assert (number_of(first.rgb), number_of(last.rgb)) == (0, 2)  # type: ignore[arg-type]


@pytest.mark.integration
def test_times_that_are_far_apart_give_the_right_frames(tmp_path: Path) -> None:
    # The clip lasts 90 s and has 5 frames per second.
    shown_ms = [200 * i for i in range(450)]
    file = in_file(write_clip(tmp_path / "long.mp4", shown_ms, gop=20))
    times_s = [3.1, 31.0, 31.3, 62.0, 89.7]
    frames = read_frames(file, times_s, 96)
    # The painted number of a frame is 5 times its time in seconds, rounded down.
    assert [number_of(f.rgb) for f in frames if f.rgb is not None] == [15, 155, 156, 310, 448]


def test_streams_are_selected_by_number(tmp_path: Path) -> None:
    path = write_clip(tmp_path / "two.mp4", [40 * i for i in range(30)], streams=2)
    # Frame 10 is shown at 0.41 s, and the painted numbers of the second stream start at 100.
    for stream, first_number in ((0, 0), (1, 100)):
        (frame,) = read_frames(in_file(path, stream=stream), [0.41], 96)
        assert frame.rgb is not None
        assert number_of(frame.rgb) == 10 + first_number


def test_pixels_become_square_and_nothing_is_enlarged(tmp_path: Path) -> None:
    shown_ms = [40 * i for i in range(10)]
    # One side of the clip of 320 x 192 pixels shrinks to three quarters.
    for aspect, size in (((4, 3), (WIDTH, 144)), ((3, 4), (240, HEIGHT))):
        file = in_file(write_clip(tmp_path / f"{aspect[0]}.mp4", shown_ms, aspect=aspect))
        facts = probe(file)
        assert (facts.width, facts.height) == size

        # The requested short side of 4,000 pixels exceeds the clip's. Frame 5 is shown at 0.2 s.
        (frame,) = read_frames(file, [0.2], 4000)
        assert frame.rgb is not None
        assert frame.rgb.shape == (size[1], size[0], 3)
        assert number_of(frame.rgb) == 5


@pytest.mark.parametrize("name", ["vfr.mp4", "turned270.mp4", "vfr.webm"])
def test_small_frames_contain_the_whole_span(
    name: str, clip: Callable[[str], tuple[VideoFile, list[int]]]
) -> None:
    file, shown_ms = clip(name)
    # Without a start and an end, all 90 frames are returned with 160 x 96 pixels.
    times, frames = small_frames(file, None, None, 160, 96)
    assert frames.shape == (90, 96, 160, 3)
    assert times == pytest.approx([ms / 1000 for ms in shown_ms], abs=0.0015)
    assert [number_of(frame) for frame in frames] == list(range(90))

    # A span includes its start and excludes its end.
    start_s, end_s = shown_ms[31] / 1000, shown_ms[52] / 1000
    times, frames = small_frames(file, start_s, end_s, 160, 96)
    assert [number_of(frame) for frame in frames] == list(range(31, 52))

    # A span that starts after the end of the clip is empty.
    no_times, no_frames = small_frames(file, 1000.0, None, 160, 96)
    assert len(no_times) == 0
    assert no_frames.shape == (0, 96, 160, 3)


def test_empty_and_descending_times_are_handled_without_opening_the_file(tmp_path: Path) -> None:
    assert read_frames(VideoFile(str(tmp_path), "nothing.mp4"), [], 96) == []
    with pytest.raises(ValueError, match="must be ascending"):
        read_frames(VideoFile(str(tmp_path), "nothing.mp4"), [2.0, 1.0], 96)


@pytest.mark.parametrize("max_bytes", [0, 4000])
def test_packets_that_do_not_fit_into_memory_are_read_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, max_bytes: int
) -> None:
    monkeypatch.setattr("nextscale.infra.video.decoder._MAX_BUFFERED_BYTES", max_bytes)
    file = in_file(write_clip(tmp_path / "a.mp4", [40 * i for i in range(100)]))
    assert file.num_bytes() > 2 * max_bytes
    frames = read_frames(file, [0.0, 1.0, 2.0, 3.8], 96)
    # The clip has 25 frames per second, and each frame has its number painted on it.
    assert [number_of(frame.rgb) for frame in frames] == [0, 25, 50, 95]


@pytest.mark.parametrize("store", ["tmp_path", pytest.param("s3", marks=pytest.mark.integration)])
def test_a_file_is_probed_again_only_after_a_change(
    tmp_path: Path, request: pytest.FixtureRequest, store: str
) -> None:
    storage = Storage(str(request.getfixturevalue(store)))
    # The clip is a range of 20,000 bytes at the offset 512, so only its content changes.
    file = VideoFile(storage.root, "shard.tar", 512, 20_000)
    for num_frames in (3, 5):
        path = write_clip(tmp_path / "a.mp4", [40 * i for i in range(num_frames)])
        storage.write("shard.tar", bytes(512) + path.read_bytes().ljust(20_000, b"\0"))
        assert probe(file).num_frames == num_frames
        # The second call returns the cached object.
        assert probe(file) is probe(file)
