"""A stream reads only the needed packets, and returns upright frames with correct colours."""

from pathlib import Path

import av
import numpy as np
import pytest

from nextscale.infra.video.decode import probe, read_frames
from nextscale.infra.video.file import VideoFile
from nextscale.infra.video.packets import plan_decoding
from nextscale.infra.video.stream import Geometry, geometry, open_stream, to_rgb
from tests.clips import image, number_of, write_clip

SHOWN_MS = [40 * i for i in range(120)]


@pytest.fixture(scope="module")
def file(tmp_path_factory: pytest.TempPathFactory) -> VideoFile:
    folder = tmp_path_factory.mktemp("clips")
    write_clip(folder / "clip.mp4", SHOWN_MS, gop=30, b_frames=3)
    return VideoFile(str(folder), "clip.mp4")


def test_packets_around_times_contain_all_frames(file: VideoFile) -> None:
    with open_stream(file) as stream:
        for time_s in (0.0, 1.0, 1.21, 3.99):
            packets = stream.times_around([stream.ticks(time_s)], 0.2 / stream.tick_s)
            # The packets start at a key frame, even if later packets were read before.
            assert packets[0].is_key
            frame_numbers = {round(stream.seconds(packet.pts) * 25) for packet in packets}
            first = int(time_s * 25 + 1e-6)
            # The first frame after the 0.2 s is included, and the clip's last frame is 119.
            last = min(119, int((time_s + 0.2) * 25 + 1e-6) + 1)
            assert set(range(first, last + 1)) <= frame_numbers
            # The limit allows for a group of 30 frames, 5 frames in 0.2 s, and reordered frames.
            assert len(packets) < 30 + 5 + 8


def test_unwanted_frames_are_skipped(file: VideoFile) -> None:
    with open_stream(file) as stream:
        # The packets cover the clip of 4.8 s. Only the frame of one packet is wanted.
        packets = stream.times_around([stream.ticks(0), stream.ticks(4.7)], 0.0)
        wanted_pts = packets[70].pts
        (range_,) = plan_decoding(packets, {wanted_pts})
        decoded_pts = [frame.pts for frame in stream.decode(packets, range_)]
        all_pts = [frame.pts for frame in stream.decode(packets, range_, skip=False)]
        # Skipping decodes the wanted frame, but fewer frames than the range has.
        assert wanted_pts in decoded_pts
        assert set(decoded_pts) < set(all_pts)
        assert len(all_pts) == range_.stop - range_.start


def test_rotated_and_mirrored_frames_are_upright(tmp_path: Path) -> None:
    expected = image(5)
    for rotation in (0, 90, 180, 270):
        for mirrored in (False, True):
            name = f"{rotation}{mirrored}.mp4"
            write_clip(
                tmp_path / name,
                times_ms=[0, 40, 80],
                rotation=rotation,
                mirrored=mirrored,
                first_number=5,
            )
            with open_stream(VideoFile(str(tmp_path), name)) as stream:
                frame = next(stream.decode_all(-np.inf, np.inf))
                shape = geometry(stream, frame)
                rgb = to_rgb(frame, shape, shape.width, shape.height)
            assert rgb.shape == expected.shape
            assert number_of(rgb) == 5

            # The limit on the mean difference, in levels of 255, allows for the lossy encoding.
            assert np.abs(rgb.astype(int) - expected).mean() < 8


def test_downscaling_limits_both_sides_and_never_enlarges() -> None:
    # The arguments are the upright width and height, and the quarter turns of stored frames.
    assert Geometry(1920, 1080, 0).reduced(512) == (910, 512)
    assert Geometry(1080, 1920, 1).reduced(512) == (512, 910)
    assert Geometry(320, 200, 0).reduced(512) == (320, 200)
    assert Geometry(320, 200, 0).reduced(None) == (320, 200)
    # The long side is limited to `MAX_ASPECT` (8) times the requested short side.
    assert Geometry(10_000, 100, 0).reduced(50) == (400, 4)


def test_an_hdr_video_is_converted_to_sdr(tmp_path: Path) -> None:
    """The frame has white, grey and red at SDR brightness, encoded as in BT.2100."""
    # The rows are the three colours as linear BT.2020 light, with white at 203 cd/m2.
    light = 203 / 10_000 * np.array([[1, 1, 1], [0.2159, 0.2159, 0.2159], [0.6274, 0.0691, 0.0164]])
    # Apply the PQ curve, and convert the result to 10-bit YCbCr with limited range.
    power = light**0.1593017578125
    red, green, blue = (((0.8359375 + 18.8515625 * power) / (1 + 18.6875 * power)) ** 78.84375).T
    luma = 0.2627 * red + 0.678 * green + 0.0593 * blue
    planes = (
        64 + 876 * luma,
        512 + 896 * (blue - luma) / 1.8814,
        512 + 896 * (red - luma) / 1.4746,
    )
    # Each colour fills a square of 64 x 64 pixels.
    image = av.VideoFrame(192, 64, "yuv444p10le")
    for plane, values in zip(image.planes, planes, strict=True):
        row = np.zeros(plane.line_size // 2, np.uint16)
        row[:192] = np.repeat(values.round(), 64)
        plane.update(np.tile(row, 64).tobytes())
    with av.open(str(tmp_path / "hdr.mkv"), "w") as container:
        stream = container.add_stream("ffv1", rate=25, width=192, height=64, pix_fmt="yuv444p10le")
        context = stream.codec_context
        # These codes mean the BT.2020 primaries, PQ, the BT.2020 matrix, and limited range.
        context.color_primaries = 9
        context.color_trc = 16
        context.colorspace = 9
        context.color_range = 1
        container.mux([*stream.encode(image), *stream.encode(None)])
    file = VideoFile(str(tmp_path), "hdr.mkv")
    assert probe(file).hdr
    (frame,) = read_frames(file, [0.0], None)
    assert frame.rgb is not None

    # These pixels are the centres of the three squares.
    colours = frame.rgb[32, [32, 96, 160]].astype(int)
    assert np.abs(colours - [[255, 255, 255], [128, 128, 128], [255, 0, 0]]).max() <= 4


def test_the_default_or_largest_stream_is_selected(tmp_path: Path) -> None:
    """The first stream is often a thumbnail."""
    path = tmp_path / "a.mp4"
    with av.open(str(path), "w") as container:
        # The file has a thumbnail of 64 pixels, and two videos of 32 and 96 pixels.
        codecs = ("mjpeg", "libx264", "libx264")
        streams = [container.add_stream(codec, rate=25) for codec in codecs]
        for stream, size in zip(streams, (64, 32, 96), strict=True):
            stream.codec_context.width = stream.codec_context.height = size
            stream.codec_context.pix_fmt = "yuvj420p" if size == 64 else "yuv420p"
        for stream, count in zip(streams, (1, 9, 9), strict=True):
            grey = np.full(
                (stream.codec_context.height, stream.codec_context.width, 3), 99, np.uint8
            )
            for _ in range(count):
                container.mux(stream.encode(av.VideoFrame.from_ndarray(grey, format="rgb24")))
            container.mux(stream.encode(None))
    # The stream number 0 selects the best stream, which is not the single-frame thumbnail.
    assert [probe(VideoFile(str(tmp_path), "a.mp4", stream=n)).width for n in range(3)] == [
        96,
        32,
        96,
    ]


@pytest.mark.parametrize("width", [64, 32, 31])
def test_colours_follow_the_formulas_of_the_standards(width: int) -> None:
    """The matrices alternate, because frames of different videos share a scaler."""
    colours = [(255, 255, 255), (0, 0, 0), (128, 128, 128), (255, 0, 0), (0, 0, 255), (40, 200, 90)]
    for red, green, blue in colours:
        # The colour space 1 is BT.709, and 6 is BT.601.
        for colorspace, red_weight, blue_weight in ((1, 0.2126, 0.0722), (6, 0.299, 0.114)):
            # Convert the colour to 8-bit YCbCr with limited range, and fill a frame with it.
            luma = green + red_weight * (red - green) + blue_weight * (blue - green)
            yuv = (
                16 + 219 / 255 * luma,
                128 + 112 / 255 * (blue - luma) / (1 - blue_weight),
                128 + 112 / 255 * (red - luma) / (1 - red_weight),
            )
            frame = av.VideoFrame(64, 64, "yuv420p")
            frame.colorspace = colorspace
            for plane, value in zip(frame.planes, yuv, strict=True):
                plane.update(bytes([round(value)]) * plane.buffer_size)
            rgb = to_rgb(frame, Geometry(64, 64, turns=0), width, width)
            # Greys must be exact, and other colours may be off by one level.
            rounding = 0 if red == green == blue else 1
            assert np.abs(rgb.astype(int) - (red, green, blue)).max() <= rounding
