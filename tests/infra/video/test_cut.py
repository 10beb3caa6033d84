"""Plain PyAV and OpenCV read the cut clips, whose frames have their numbers painted on them."""

from collections.abc import Callable
from fractions import Fraction
from pathlib import Path
from typing import Any, NamedTuple

import av
import cv2
import numpy as np
import pytest
from av.video.reformatter import VideoReformatter

from nextscale.infra.video.cut import cut_clip
from nextscale.infra.video.decode import read_frames
from nextscale.infra.video.decoder import VideoStream
from nextscale.infra.video.file import VideoFile
from tests.clips import image, number_of, remux, write_clip, write_images
from tests.synthetic_videos import BAR_SPEED, write_bar

SIZE = 160, 96
RATE = Fraction(25)


class Cut(NamedTuple):
    """A file that `cut_clip` has written, and its RGB frames."""

    path: Path
    frames: list[np.ndarray]

    @property
    def numbers(self) -> list[int]:
        return [number_of(frame) for frame in self.frames]


def cut(path: Path, start_s: float | None = None, end_s: float | None = None) -> Cut:
    target = path.with_name("result.mp4")
    size = cut_clip(VideoFile(str(path.parent), path.name), str(target), start_s, end_s)
    frames = read(target)
    assert frames[0].shape[1::-1] == size
    return Cut(target, frames)


def read(path: Path) -> list[np.ndarray]:
    """Return the frames of a file in our format, on which PyAV and OpenCV must agree."""
    content = path.read_bytes()
    assert content.index(b"moov") < content.index(b"mdat")
    with av.open(str(path)) as container:
        [stream] = container.streams.video
        decoded = list(container.decode(stream))
        assert (stream.codec_context.name, stream.codec_context.pix_fmt) == ("h264", "yuv420p")
        assert (decoded[0].pts, decoded[0].rotation, stream.frames) == (0, 0, len(decoded))
        assert stream.sample_aspect_ratio in (None, 0, 1)  # In PyAV 19, an unset ratio is 0.
    converter = VideoReformatter()  # Otherwise, each frame sets up a new one.
    frames = [converter.reformat(frame, format="rgb24").to_ndarray() for frame in decoded]
    capture = cv2.VideoCapture(str(path))
    for frame in frames:
        assert cv2.absdiff(cv2.cvtColor(capture.read()[1], cv2.COLOR_BGR2RGB), frame).mean() < 1
    assert not capture.read()[0]
    return frames


def timing(path: Path) -> tuple[list[int], int]:
    """Return the start of each frame and the duration in milliseconds."""
    with av.open(str(path)) as container:
        times = [round(1000 * frame.time) for frame in container.decode(video=0)]
        return times, round(container.duration / 1000)


def shift(seconds: float) -> Callable[[Any], None]:
    def change(packet: Any) -> None:
        packet.pts += round(seconds / packet.time_base)
        packet.dts += round(seconds / packet.time_base)

    return change


@pytest.mark.parametrize(
    ("name", "codec", "options", "late"),
    [
        ("a.mp4", "libx264", {}, 0),
        ("a.mkv", "libx264", {}, 0),
        ("a.webm", "libvpx", {}, 0),
        ("a.ts", "libx264", {"x264-params": "open-gop=1:bframes=3"}, 0),
        ("a.mpg", "mpeg2video", {"bf": "2"}, 0),
        ("a.h264", "libx264", {}, 0),
        ("a.flv", "flv", {}, 0),
        ("a.avi", "mjpeg", {}, 0),
        ("a.mp4", "libsvtav1", {"preset": "12"}, 0),
        # These containers store only decoding times, so frames are 2 late (see `test_decoder`).
        ("a.avi", "libx264", {"bf": "3"}, 2),
        ("a.mxf", "libx264", {"bf": "3"}, 2),
    ],
)
def test_a_cut_contains_exactly_the_frames_of_its_span(
    tmp_path: Path, name: str, codec: str, options: dict[str, str], late: int
) -> None:
    path = write_clip(
        tmp_path / name, range(100), codec, gop=30, size=SIZE, rate=RATE, options=options
    )
    # At 25 frames per second, this span has the frames 37 to 66 and lasts 1,200 ms.
    result = cut(path, 1.48, 2.68)
    assert result.numbers == list(range(37 - late, 67 - late))

    # `timing` returns the start of each frame and the duration, in milliseconds.
    assert timing(result.path) == (list(range(0, 1200, 40)), 1200)

    # Without a span, the cut has all frames.
    assert cut(path).numbers == list(range(100))


@pytest.mark.parametrize("name", ["a.mp4", "a.mkv"])
def test_rounded_times_give_the_exact_frames_and_rate(tmp_path: Path, name: str) -> None:
    rate = Fraction(30000, 1001)
    path = write_clip(tmp_path / name, range(60), size=SIZE, rate=rate)
    for number in range(1, 50, 7):
        # The span has 7 frames, and its times are rounded down to milliseconds.
        start_s, end_s = (int(1000 * n / rate) / 1000 for n in (number, number + 7))
        result = cut(path, start_s, end_s)
        assert result.numbers == list(range(number, number + 7))
        fps = cv2.VideoCapture(str(result.path)).get(cv2.CAP_PROP_FPS)
        assert fps == pytest.approx(float(rate))


@pytest.mark.parametrize(
    ("name", "shift_s", "first"), [("b.mp4", -0.6, 15), ("b.mp4", 7, 0), ("b.ts", 95_442, 0)]
)
def test_cuts_are_exact_despite_edit_lists_late_starts_and_clock_overflows(
    tmp_path: Path, name: str, shift_s: float, first: int
) -> None:
    """A shift of -0.6 s hides 15 frames, and the clock of MPEG overflows at 95,443.7 s."""
    source = write_clip(tmp_path / "a.mp4", range(0, 4000, 40), gop=50, size=SIZE)
    path = remux(source, tmp_path / name, shift(shift_s))
    assert cut(path).numbers == list(range(first, 100))

    # At 25 frames per second, the span starts 25 frames and ends 60 frames after the first.
    assert cut(path, 1.0, 2.4).numbers == list(range(first + 25, first + 60))


def test_a_cut_continues_across_a_restart_of_the_clock(tmp_path: Path) -> None:
    path = write_clip(tmp_path / "a.ts", range(50), "mpeg2video", size=SIZE, rate=RATE)
    # The clip of 2 s is appended to itself, so the span has 5 frames of each copy.
    path.write_bytes(2 * path.read_bytes())
    assert cut(path, 1.8, 2.2).numbers == [*range(45, 50), *range(5)]


def test_variable_frame_rates_are_kept(tmp_path: Path) -> None:
    path = write_clip(tmp_path / "a.mkv", [0, 40, 80, 5000, 5040, 5140, 5180], size=SIZE)
    # Frame 2 is shown from 0.08 to 5 s, so both spans start within it.
    result = cut(path, 3.0, 5.18)
    assert result.numbers == [2, 3, 4, 5]

    # `timing` returns each frame's start and the duration, in ms from the start of the span.
    assert timing(result.path) == ([0, 2000, 2040, 2140], 2180)
    result = cut(path, 1.0, 2.5)
    assert result.numbers == [2]
    assert timing(result.path) == ([0], 1500)


@pytest.mark.parametrize(
    "settings",
    [{"rotation": 90}, {"rotation": 180}, {"rotation": 270, "mirrored": True}, {"aspect": (2, 1)}],
)
def test_frames_are_upright_with_square_pixels(tmp_path: Path, settings: dict[str, Any]) -> None:
    frame = cut(write_clip(tmp_path / "a.mp4", [0, 40, 80], **settings)).frames[2]
    # The clip has 320 x 192 pixels. Pixels that are twice as wide halve its height.
    expected = image(2, 320, 96 if "aspect" in settings else 192)
    # The limit on the mean difference, in levels of 255, allows for the lossy encoding.
    assert np.abs(frame.astype(int) - expected).mean() < 5


def test_odd_sizes_become_even_and_changing_sizes_lose_no_frames(tmp_path: Path) -> None:
    path = write_clip(tmp_path / "a.webm", [0, 40], "libvpx", size=(161, 97))
    assert cut(path).frames[0].shape == (96, 160, 3)

    # Two raw streams are concatenated, so the size changes after 5 of the 10 frames.
    path = write_clip(tmp_path / "a.h264", range(5), size=SIZE, rate=RATE)
    larger = write_clip(tmp_path / "b.h264", range(5), first_number=5, rate=RATE)
    path.write_bytes(path.read_bytes() + larger.read_bytes())
    assert cut(path).numbers == list(range(10))


def test_fields_are_deinterlaced(tmp_path: Path) -> None:
    # The clip has a moving bar in its upper 96 rows, and is not marked as interlaced.
    write_bar(tmp_path / "a.mpg", False, BAR_SPEED)
    # Take these rows of the third frame, without a margin of 4 rows.
    grey = cut(tmp_path / "a.mpg").frames[2][4:92].mean(2)
    # The bar is vertical, so neighbouring rows are equal unless the fields form a comb.
    assert np.abs(np.diff(grey, axis=0)).mean() < 1


@pytest.mark.parametrize(
    ("width", "options"),
    [
        (1280, {}),
        (160, {"colorspace": "bt709"}),
        (160, {"color_range": "pc"}),
        (160, {"colorspace": "bt2020nc", "color_primaries": "bt2020", "color_trc": "smpte2084"}),
        (160, {"colorspace": "bt2020nc", "color_primaries": "bt2020", "color_trc": "arib-std-b67"}),
    ],
)
def test_a_cut_has_the_same_colours_as_our_decoder_returns(
    tmp_path: Path, width: int, options: dict[str, str]
) -> None:
    path = write_clip(tmp_path / "a.mp4", [0, 40, 80], size=(width, 96), options=options)
    [decoded_frame] = read_frames(VideoFile(str(tmp_path), path.name), [0.0], None)
    for end_s in (None, 0.08):
        # The limit on the mean difference, in levels of 255, allows for encoding the clip again.
        assert np.abs(cut(path, None, end_s).frames[0].astype(int) - decoded_frame.rgb).mean() < 2.5


def test_whole_files_are_copied_without_private_data(tmp_path: Path) -> None:
    source = write_clip(tmp_path / "a.mp4", range(30), size=SIZE, rate=RATE, faststart=True)
    # Copy the clip into a file with a location and other private tags.
    path = tmp_path / "private.mov"
    with av.open(str(source)) as reader, av.open(str(path), "w") as writer:
        stream = writer.add_stream_from_template(reader.streams.video[0])
        writer.metadata.update(location="+48.8577+002.2950/", title="secret", make="secret")
        writer.metadata["creation_time"] = "2020-01-02T03:04:05Z"
        stream.metadata.update(handler_name="secret", encoder="secret", timecode="01:02:03:04")
        for packet in reader.demux():
            if packet.size:
                packet.stream = stream
                writer.mux(packet)
    assert all(text in path.read_bytes() for text in (b"secret", b"48.8577", b"videolan"))

    # Neither a cut of the first second nor a copy of the whole file keeps these tags.
    for end_s in (1.0, None):
        result = cut(path, None, end_s)
        assert not any(text in result.path.read_bytes() for text in (b"secret", b"48.8577"))
        with av.open(str(result.path)) as container:
            assert set(container.metadata) == {"major_brand", "minor_version", "compatible_brands"}
            assert [set(s.metadata) for s in container.streams] == [{"language", "handler_name"}]
    # The encoder's name is user data within the stream, which cameras also write.
    assert b"videolan" not in result.path.read_bytes()
    assert np.array_equal(result.frames, read(source))


@pytest.mark.parametrize("is_open", [False, True])
def test_readers_can_seek_if_key_frames_depend_on_others(tmp_path: Path, is_open: bool) -> None:
    # In an open group, frames refer to the previous group. In the other case, all packets are
    # wrongly marked as key frames.
    options = {"x264-params": "open-gop=1:bframes=3:b-adapt=0"} if is_open else {}
    path = write_clip(tmp_path / "a.mp4", range(60), gop=30, size=SIZE, rate=RATE, options=options)
    if not is_open:
        path = remux(path, tmp_path / "b.mp4", lambda packet: setattr(packet, "is_keyframe", True))
    with av.open(str(cut(path).path)) as container:
        stream = container.streams.video[0]
        # The frames lie on both sides of the key frame 30.
        for number in (20, 29, 31, 55):
            container.seek(int(number / RATE / stream.time_base), stream=stream)
            frame = next(f for f in container.decode(stream) if round(f.time * RATE) >= number)
            assert number_of(frame.to_ndarray(format="rgb24")) == number


def test_a_late_span_is_not_decoded_from_the_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = write_clip(tmp_path / "a.mp4", range(500), gop=25, size=SIZE, rate=RATE)
    # Record every packet that is passed to the decoder.
    packets = []
    decode = VideoStream._frames
    monkeypatch.setattr(VideoStream, "_frames", lambda s, p: packets.append(p) or decode(s, p))
    # At 25 frames per second, this span has the frames 460 to 469.
    assert cut(path, 18.4, 18.8).numbers == list(range(460, 470))
    # The limit is twice a group of 25 frames and the span's 10 frames, out of 500 frames.
    assert len(packets) < 2 * (25 + 10)


@pytest.mark.parametrize(
    ("name", "codec", "layout", "rate"),
    [
        ("a.mp4", "aac", "5.1", 44_100),
        ("a.mkv", "libopus", "mono", 48_000),
        ("a.ts", "mp2", "stereo", 32_000),
        ("a.mov", "pcm_s16le", "mono", 8_000),
    ],
)
def test_audio_stays_in_sync(tmp_path: Path, name: str, codec: str, layout: str, rate: int) -> None:
    """A tone lasts from 4 to 4.4 s. The audio ends at 5 s, and the video at 8 s."""
    source = write_clip(tmp_path / "silent.mp4", range(200), size=SIZE, rate=RATE)
    time_s = np.arange(5 * rate) / rate
    tone = np.sin(2 * np.pi * 440 * time_s) * (abs(time_s - 4.2) < 0.2) / 2
    sound = av.AudioFrame.from_ndarray(tone[None].astype(np.float32), "fltp", "mono")
    sound.rate = rate
    sound.pts = 0
    with av.open(str(source)) as reader, av.open(str(tmp_path / name), "w") as writer:
        video = writer.add_stream_from_template(reader.streams.video[0])
        audio = writer.add_stream(codec, rate, layout=layout)
        packets = [packet for packet in reader.demux() if packet.size]
        for packet in packets:
            packet.stream = video
        packets += [*audio.encode(sound), *audio.encode(None)]
        writer.mux(sorted(packets, key=lambda packet: packet.dts * packet.time_base))

    # A cut has the tone at its original time, and its audio (48 kHz) is as long as its video.
    for start_s in (0.0, 3.6):
        result = cut(tmp_path / name, start_s, 6.0)
        with av.open(str(result.path)) as container:
            samples = np.hstack([frame.to_ndarray() for frame in container.decode(audio=0)])
        first_s = result.numbers[0] / 25
        # These are the times, in the source, of all samples above half of the peak amplitude.
        loud_s = first_s + np.flatnonzero(abs(samples[0]) > abs(samples[0]).max() / 2) / 48_000
        assert loud_s[[0, -1]] == pytest.approx([4.0, 4.4], abs=0.02)
        assert samples.shape[1] / 48_000 == pytest.approx(6 - first_s, abs=0.03)
        assert len(samples) == (1 if layout == "mono" else 2)

    # Cutting is reproducible, and a span after the end of the audio has no audio stream.
    content = result.path.read_bytes()
    assert cut(tmp_path / name, 3.6, 6.0).path.read_bytes() == content
    with av.open(str(cut(tmp_path / name, 7.0, 8.0).path)) as container:
        assert not container.streams.audio


@pytest.mark.parametrize("colour", [(255, 255, 255), (40, 40, 40), (200, 120, 60)])
def test_encoding_keeps_the_colours(tmp_path: Path, colour: tuple[int, int, int]) -> None:
    write_images(tmp_path / "a.mkv", [np.full((64, 64, 3), colour, np.uint8)] * 3)
    cut_clip(VideoFile(str(tmp_path), "a.mkv"), str(tmp_path / "b.mp4"), None, None)
    with av.open(str(tmp_path / "a.mkv")) as source, av.open(str(tmp_path / "b.mp4")) as exported:
        source_yuv = next(source.decode(video=0)).to_ndarray()
        assert np.array_equal(next(exported.decode(video=0)).to_ndarray(), source_yuv)
