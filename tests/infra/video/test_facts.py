"""Facts are measured from packets, not read from headers."""

from pathlib import Path

import av
import pytest

from nextscale.infra.video.decode import probe
from nextscale.infra.video.file import VideoFile
from tests.clips import write_clip


def test_frame_rate_frame_count_duration_and_size_are_measured(tmp_path: Path) -> None:
    for name, step_ms, num_frames in (("25.mp4", 40, 50), ("24.webm", 42, 60), ("10.mkv", 100, 20)):
        codec = "libvpx" if name.endswith("webm") else "libx264"
        write_clip(tmp_path / name, [step_ms * i for i in range(num_frames)], codec=codec)
        facts = probe(VideoFile(str(tmp_path), name))
        assert facts.num_frames == num_frames
        assert facts.fps == pytest.approx(1000 / step_ms)
        assert facts.duration_s == pytest.approx(num_frames * step_ms / 1000, abs=0.06)
        assert not facts.variable_frame_rate

        # By default, `write_clip` writes 320 x 192 pixels without a rotation.
        assert (facts.width, facts.height, facts.rotation) == (320, 192, 0)
        assert facts.file_bytes == (tmp_path / name).stat().st_size


def test_a_long_pause_is_a_variable_rate(tmp_path: Path) -> None:
    # Frames are 40 ms apart, with an extra pause of 500 ms after frame 20.
    shown_ms = [40 * i + 500 * (i > 20) for i in range(50)]
    write_clip(tmp_path / "pause.mp4", shown_ms)
    assert probe(VideoFile(str(tmp_path), "pause.mp4")).variable_frame_rate


def test_long_videos_are_measured_at_both_ends(tmp_path: Path) -> None:
    """The duration of a truncated video is that of its data."""
    # The clip has 700 frames at 10 frames per second, and lasts 70 s.
    shown_ms = [100 * i for i in range(700)]
    for name, codec in (("long.mp4", "libx264"), ("long.webm", "libvpx")):
        write_clip(
            tmp_path / name, shown_ms, codec=codec, size=(64, 48), faststart=codec != "libvpx"
        )
        facts = probe(VideoFile(str(tmp_path), name))
        assert facts.duration_s == pytest.approx(70, abs=0.2)
        assert facts.num_frames == pytest.approx(700, abs=2)
        assert facts.fps == pytest.approx(10)

        # Without the last 5% of its bytes, about 66.5 of the 70 s remain.
        data = (tmp_path / name).read_bytes()
        (tmp_path / name).write_bytes(data[: len(data) * 95 // 100])
        assert 62 < probe(VideoFile(str(tmp_path), name)).duration_s < 69


@pytest.mark.parametrize("num_hidden", [170, 240])
def test_frames_that_an_edit_list_hides_are_not_counted(num_hidden: int, tmp_path: Path) -> None:
    """`ffmpeg -ss -c copy` keeps the packets since the key frame, and an edit list hides them."""
    write_clip(tmp_path / "whole.mp4", [40 * i for i in range(500)], size=(64, 48), gop=250)
    with av.open(tmp_path / "whole.mp4") as whole, av.open(tmp_path / "cut.mp4", "w") as cut:
        stream = cut.add_stream_from_template(whole.streams.video[0])
        # Each frame lasts 0.04 s. Frames that are shifted to negative times become hidden.
        shift = round(num_hidden * 0.04 / whole.streams.video[0].time_base)
        for packet in whole.demux():
            if packet.size:
                packet.pts -= shift
                packet.dts -= shift
                packet.stream = stream
                cut.mux(packet)

    facts = probe(VideoFile(str(tmp_path), "cut.mp4"))
    assert facts.num_frames == 500 - num_hidden
    assert facts.duration_s == pytest.approx(facts.num_frames * 0.04, abs=0.05)


def test_the_number_of_streams_and_the_rotation_are_reported(tmp_path: Path) -> None:
    write_clip(tmp_path / "two.mp4", [0, 40, 80], streams=2)
    assert probe(VideoFile(str(tmp_path), "two.mp4")).num_video_streams == 2
    for rotation in (90, 180, 270):
        write_clip(tmp_path / "turned.mp4", [0, 40, 80], rotation=rotation)
        facts = probe(VideoFile(str(tmp_path), "turned.mp4"))
        # Width and height are those of the upright frames.
        assert (facts.rotation, facts.width, facts.height) == (rotation, 320, 192)


@pytest.mark.parametrize("name", ["one.mp4", "one.mkv"])
def test_a_video_with_one_frame_has_a_short_positive_duration(name: str, tmp_path: Path) -> None:
    write_clip(tmp_path / name, [0])
    facts = probe(VideoFile(str(tmp_path), name))
    assert facts.num_frames == 1
    assert 0 < facts.duration_s < 1
    assert not facts.variable_frame_rate


def test_real_clips_have_their_known_codec_size_rate_and_duration(assets: Path) -> None:
    # The values are the codec, width, height, frame rate, number of frames, and seconds.
    expected_facts = {
        "bbb_0_30.webm": ("vp8", 1280, 720, 24, 720, 30.0),
        "cars_topdown_30s.mp4": ("h264", 768, 432, 12.5, 377, 30.16),
        "driving_mjpeg.avi": ("mjpeg", 640, 480, 30, 78, 2.6),
        "persons_static_139s.mp4": ("h264", 768, 432, 10, 1394, 139.4),
        "stream_static.mp4": ("h264", 480, 360, 29.97, 90, 3.0),
        # This clip has a pixel aspect ratio of 399:400, so it is a little narrower than stored.
        "tears_of_steel_cuts.webm": ("vp8", 798, 332, 24, 1691, 70.46),
    }
    for name, (codec, width, height, rate, frames, seconds) in expected_facts.items():
        facts = probe(VideoFile(str(assets / "videos"), name))
        assert (facts.codec, facts.width, facts.height) == (codec, width, height)
        assert facts.fps == pytest.approx(rate, rel=1e-3)
        assert facts.num_frames == frames
        assert facts.duration_s == pytest.approx(seconds, abs=0.02)
        assert not facts.variable_frame_rate
