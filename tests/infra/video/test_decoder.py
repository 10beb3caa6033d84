"""Files with unusual timestamps or key frames still give the right frames.

Each frame has its number painted on it. Most clips have 25 frames per second, so the expected
number at a time of t seconds is 25 * t, rounded down.
"""

from fractions import Fraction
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nextscale.infra.video.decode import probe, read_frames, small_frames
from nextscale.infra.video.file import VideoFile
from tests.clips import number_of, remux, write_clip

SIZE = 160, 96


def numbers_at(path: Path, *times_s: float, **span: float) -> list[int | str]:
    """Return the numbers of the frames at these times, which are read alone and together."""
    file = VideoFile(str(path.parent), path.name)
    alone = [read_frames(file, [time_s], None, **span)[0] for time_s in times_s]
    for frame, together in zip(alone, read_frames(file, times_s, None, 0.2, **span), strict=True):
        assert together.timestamp_s == frame.timestamp_s
        assert np.array_equal(together.rgb, frame.rgb)
    return [number_of(frame.rgb) if frame.rgb is not None else str(frame.error) for frame in alone]


def all_numbers(path: Path, *span_s: float) -> list[int]:
    start_s, end_s = span_s or (None, None)
    times, frames = small_frames(VideoFile(str(path.parent), path.name), start_s, end_s, *SIZE)
    assert (np.diff(times) > 0).all()
    return [number_of(frame) for frame in frames]


@pytest.mark.parametrize(
    ("name", "codec", "options"),
    [
        ("a.ts", "libx264", {"bf": "3"}),
        ("a.mpg", "mpeg2video", {"bf": "2"}),
        ("a.ts", "mpeg2video", {"bf": "2"}),
        ("open.ts", "libx264", {"x264-params": "open-gop=1:bframes=3"}),
    ],
)
def test_seeking_is_exact_in_containers_without_an_index(
    tmp_path: Path, name: str, codec: str, options: dict[str, str]
) -> None:
    """A seek may end after the requested time, and the next packets have wrong times."""
    path = write_clip(
        tmp_path / name,
        range(1000),
        codec,
        gop=100,
        size=SIZE,
        rate=Fraction(25),
        options=options,
    )
    # Each frame shows its number, which is 25 times its time in seconds, rounded down.
    assert numbers_at(path, 7.5, 22.5, 30.0, 38.2) == [187, 562, 750, 955]
    assert all_numbers(path, 20.6, 20.8) == list(range(515, 520))


def test_av1_is_read_although_its_decoder_cannot_change_which_frames_it_skips(
    tmp_path: Path,
) -> None:
    path = write_clip(
        tmp_path / "av1.mp4",
        range(100),
        "libsvtav1",
        gop=50,
        size=SIZE,
        rate=Fraction(25),
        options={"preset": "12"},
    )
    # Each frame shows its number, which is 25 times its time in seconds, rounded down.
    assert numbers_at(path, 0.5, 1.3, 3.5) == [12, 32, 87]
    # This is the name of the codec, not of its decoder.
    assert probe(VideoFile(str(tmp_path), "av1.mp4")).codec == "av1"


@pytest.mark.parametrize("name", ["a.avi", "a.mxf"])
def test_frames_keep_their_order_if_a_container_has_only_decoding_times(
    tmp_path: Path, name: str
) -> None:
    """B-frames are stored after later frames, and these containers do not store display times."""
    path = write_clip(tmp_path / name, range(300), gop=50, b_frames=3, size=SIZE, rate=Fraction(25))
    # A frame is shown when it can be decoded, as in FFmpeg: here, two frames late.
    assert numbers_at(path, 0.0, 1.4, 7.0, 10.0) == [0, 33, 173, 248]
    assert all_numbers(path) == list(range(300))
    facts = probe(VideoFile(str(tmp_path), name))
    assert (facts.num_frames, facts.fps) == (300, pytest.approx(25))


@pytest.mark.parametrize(
    ("name", "codec", "options", "delay"),
    [
        ("a.avi", "libx264", {"sc_threshold": "0"}, 2),  # AVI shows frames when they are decoded.
        ("a.mp4", "libx265", {"x265-params": "log-level=none"}, 0),
    ],
)
def test_seeking_is_exact_with_a_key_frame_every_250_frames(
    tmp_path: Path, name: str, codec: str, options: dict[str, str], delay: int
) -> None:
    """In decord 0.6.0, the AVI gives frame n mod 250, and HEVC's open groups shift some frames."""
    path = write_clip(
        tmp_path / name, range(600), codec, gop=250, size=SIZE, rate=Fraction(25), options=options
    )
    numbers = [10, *range(245, 256), 300, *range(495, 506), 590]
    assert numbers_at(path, *((number + delay + 0.5) / 25 for number in numbers)) == numbers


def test_frames_of_a_raw_stream_get_their_times_from_the_frame_rate(tmp_path: Path) -> None:
    path = write_clip(tmp_path / "raw.h264", range(100), size=SIZE, rate=Fraction(25))
    # Each frame shows its number, which is 25 times its time in seconds, rounded down.
    assert numbers_at(path, 0.0, 1.4, 3.5) == [0, 35, 87]
    assert all_numbers(path) == list(range(100))


def test_frames_before_an_edit_list_are_hidden(tmp_path: Path) -> None:
    """Cutting without encoding keeps the frames from the previous key frame."""

    def start_later(packet: Any) -> None:
        packet.pts -= round(0.6 / packet.time_base)
        packet.dts -= round(0.6 / packet.time_base)

    source = write_clip(tmp_path / "a.mp4", [40 * i for i in range(100)], gop=50, size=SIZE)
    path = remux(source, tmp_path / "cut.mp4", start_later)
    # The first 0.6 s are hidden, which are 15 of the 100 frames.
    assert numbers_at(path, 0.0, 0.4, 2.0) == [15, 25, 65]
    assert all_numbers(path) == list(range(15, 100))
    assert probe(VideoFile(str(tmp_path), "cut.mp4")).num_frames == 85


@pytest.mark.parametrize("codec", ["libx264", "mpeg4"])
def test_seeking_is_exact_if_frames_are_wrongly_marked_as_key_frames(
    tmp_path: Path, codec: str
) -> None:
    def mark(packet: Any) -> None:
        packet.is_keyframe = True

    source = write_clip(tmp_path / "a.mp4", [40 * i for i in range(150)], codec, gop=50, size=SIZE)
    path = remux(source, tmp_path / "marked.mp4", mark)
    # Each frame shows its number, which is 25 times its time in seconds, rounded down.
    assert numbers_at(path, 0.5, 1.7, 3.3, 5.5) == [12, 42, 82, 137]
    assert all_numbers(path, 1.6, 1.8) == list(range(40, 45))


@pytest.mark.parametrize(("name", "jump_s"), [("a.ts", 0), ("a.ts", 3000), ("a.mpg", 0)])
def test_clocks_that_restart_or_jump_are_continued(tmp_path: Path, name: str, jump_s: int) -> None:
    """Recordings are often concatenated, for example on DVDs."""

    def start_later(packet: Any) -> None:
        packet.pts += round(jump_s / packet.time_base)
        packet.dts += round(jump_s / packet.time_base)

    codec = "mpeg2video"
    path = write_clip(tmp_path / name, range(100), codec, size=SIZE, rate=Fraction(25))
    later = remux(path, tmp_path / f"later.{name}", start_later) if jump_s else path
    path.write_bytes(path.read_bytes() + later.read_bytes())
    assert all_numbers(path) == 2 * list(range(100))
    # The second copy starts at 4 s, and its painted numbers start at 0 again.
    assert numbers_at(path, 1.0, 3.9, 5.0, 7.5) == [25, 97, 25, 87]
    facts = probe(VideoFile(str(tmp_path), name))
    assert (facts.num_frames, facts.duration_s) == (200, pytest.approx(8, abs=0.1))


def test_a_span_with_a_rounded_start_time_begins_with_its_own_frame(tmp_path: Path) -> None:
    """Tables contain times in milliseconds, often rounded down."""
    rate = Fraction(30000, 1001)
    path = write_clip(tmp_path / "a.mp4", range(200), size=SIZE, rate=rate)
    for number in range(1, 190, 9):
        exact_s = float(number / rate)
        # The start is rounded down, rounded to the nearest millisecond, or 0.4 frames too early.
        for start_s in (int(1000 * exact_s) / 1000, round(exact_s, 3), exact_s - 0.4 / rate):
            end_s = start_s + float(7 / rate)
            assert numbers_at(path, start_s, start_s=start_s, end_s=end_s) == [number]
            assert all_numbers(path, start_s, end_s) == list(range(number, number + 7))


def test_a_long_frame_belongs_to_a_span_that_starts_within_it(tmp_path: Path) -> None:
    shown_ms = [0, 40, 80, 5000, 5040, 5080]
    path = write_clip(tmp_path / "slides.mp4", shown_ms, size=SIZE)
    # Frame 2 is shown from 0.08 to 5 s, and frame 3 from 5 to 5.04 s.
    assert numbers_at(path, 3.0, start_s=3.0, end_s=5.02) == [2]
    assert all_numbers(path, 0.08, 5.04) == [2, 3]


def test_a_flash_video_whose_first_frame_is_late_is_read_from_its_start(tmp_path: Path) -> None:
    """FFmpeg cannot seek to time 0 if sound comes before the first frame."""

    def start_later(packet: Any) -> None:
        # FLV counts in milliseconds, so the first frame starts at 25 ms.
        packet.pts += 25
        packet.dts += 25

    source = write_clip(tmp_path / "a.flv", range(100), "flv", size=SIZE, rate=Fraction(25))
    path = remux(source, tmp_path / "late.flv", start_later)
    # Each frame shows its number, which is 25 times its time in seconds, rounded down.
    assert numbers_at(path, 0.0, 1.4, 3.5) == [0, 35, 87]
    assert all_numbers(path) == list(range(100))


def test_a_clock_that_overflows_is_continued(tmp_path: Path) -> None:
    """The times of MPEG streams have 33 bits, which are 26.5 hours."""

    def start_later(packet: Any) -> None:
        packet.pts += round(95_440 / packet.time_base)
        packet.dts += round(95_440 / packet.time_base)

    source = write_clip(tmp_path / "a.mp4", [40 * i for i in range(150)], gop=25, size=SIZE)
    # The clock overflows at 2**33 / 90,000 = 95,443.7 s, which is within this clip.
    path = remux(source, tmp_path / "long.ts", start_later)
    # Each frame shows its number, which is 25 times its time in seconds, rounded down.
    assert numbers_at(path, 0.0, 1.7, 3.3, 5.5) == [0, 42, 82, 137]
    assert all_numbers(path) == list(range(150))


def test_a_recording_that_starts_between_key_frames_begins_at_the_next_one(tmp_path: Path) -> None:
    source = write_clip(tmp_path / "a.ts", range(150), gop=50, size=SIZE, rate=Fraction(25))
    # MPEG-TS packets have 188 bytes. Without the first quarter, the first key frame is 50.
    packets = [source.read_bytes()[i : i + 188] for i in range(0, source.stat().st_size, 188)]
    path = tmp_path / "cut.ts"
    path.write_bytes(b"".join(packets[len(packets) // 4 :]))
    assert all_numbers(path) == list(range(50, 150))
    assert numbers_at(path, 0.0) == [50]
    assert probe(VideoFile(str(tmp_path), "cut.ts")).num_frames == pytest.approx(100, abs=2)


def test_packets_that_a_decoder_does_not_support_are_left_out(tmp_path: Path) -> None:
    path = write_clip(tmp_path / "a.avi", range(20), "mjpeg", size=SIZE, rate=Fraction(25))
    content = bytearray(path.read_bytes())
    # Find the JPEG header of frame 10.
    header = -1
    for _ in range(11):
        header = content.index(b"\xff\xc0", header + 1)
    # The decoder does not support 4 x 3 luma samples per chroma sample.
    content[header + 11] = 0x43
    path.write_bytes(content)
    assert all_numbers(path) == [*range(10), *range(11, 20)]
