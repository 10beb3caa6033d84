"""Fields are separated where something has moved between them, with and without a flag."""

from pathlib import Path

import av
import numpy as np
import pytest
from av.video.reformatter import Interpolation

from nextscale.infra.video.decode import probe, read_frames
from nextscale.infra.video.file import VideoFile
from nextscale.infra.video.stream import open_stream

SPEED = 24  # The bar moves by this many pixels per field.


def write_bar(path: Path, is_marked: bool, speed: int) -> VideoFile:
    """Write frames of two fields with a moving bar, above a resting pattern of lines."""
    with av.open(str(path), "w") as container:
        stream = container.add_stream(
            "mpeg2video", rate=25, width=320, height=192, pix_fmt="yuv420p"
        )
        flags = {"flags": "+ilme+ildct"} if is_marked else {}
        stream.codec_context.options = {"qmin": "2", "qmax": "2"} | flags
        for number in range(5):
            woven = np.full((192, 320, 3), 40, np.uint8)
            woven[96::4] = woven[97::4] = 90
            for field in (0, 1):
                left = speed * (2 * number + field)
                woven[field:96:2, left : left + 40] = 220
            container.mux(stream.encode(av.VideoFrame.from_ndarray(woven, format="rgb24")))
        container.mux(stream.encode(None))
    return VideoFile(str(path.parent), path.name)


@pytest.mark.parametrize("is_marked", [True, False])
def test_moving_objects_have_no_comb_artifacts(tmp_path: Path, is_marked: bool) -> None:
    file = write_bar(tmp_path / "a.mpg", is_marked, SPEED)
    assert probe(file).interlaced
    for short_side in (192, 80):
        (frame,) = read_frames(file, [0.08], short_side)
        assert frame.rgb is not None

        # A vertical bar moves in the upper half. Without a comb, neighbouring rows there are equal.
        grey = frame.rgb[: short_side // 2].mean(2)
        assert np.abs(np.diff(grey[4:-4], axis=0)).mean() < 1
        # The background is 40, and the bar is 180 brighter and covers 40 of the 320 columns.
        assert grey.mean() == pytest.approx(40 + 180 * 40 / 320, abs=5)


def test_a_still_video_that_is_marked_as_interlaced_keeps_all_lines(tmp_path: Path) -> None:
    # The clip is marked as interlaced, and its bar has a speed of 0.
    file = write_bar(tmp_path / "a.mpg", True, 0)
    with open_stream(file) as stream:
        decoded = next(stream.decode_all(-np.inf, np.inf))
    assert decoded.interlaced_frame
    (frame,) = read_frames(file, [0.0], None)
    assert frame.rgb is not None

    # The frame equals PyAV's plain conversion to RGB, which does not deinterlace.
    exact = Interpolation.AREA | Interpolation.ACCURATE_RND | Interpolation.FULL_CHR_H_INT
    assert np.array_equal(frame.rgb, decoded.to_ndarray(format="rgb24", interpolation=exact))
