"""Fields are separated where something has moved between them, with and without a flag."""

from pathlib import Path

import av
import numpy as np
import pytest
from av.video.reformatter import Interpolation

from nextscale.infra.video.decode import probe, read_frames
from nextscale.infra.video.fields import is_combed
from nextscale.infra.video.stream import open_stream
from tests.synthetic_videos import BAR_SPEED, write_bar


@pytest.mark.parametrize("is_marked", [True, False])
def test_moving_objects_have_no_comb_artifacts(tmp_path: Path, is_marked: bool) -> None:
    file = write_bar(tmp_path / "a.mpg", is_marked, BAR_SPEED)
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


@pytest.mark.parametrize("pixel_format", ["yuv420p", "yuv444p", "yuv420p10le"])
def test_the_faintest_comb_is_found_with_and_without_a_plane_of_luma(pixel_format: str) -> None:
    def has_comb(step: int) -> bool:
        planes = np.full((3, 64, 100), 128, np.uint8)  # The stored lines are padded at this width.
        planes[0, 32::2, 80:] += step
        frame = av.VideoFrame.from_ndarray(planes, format="yuv444p")
        return is_combed(frame.reformat(format=pixel_format))

    # Grey has a wider range than luma, so a step of 6 exceeds the limit of 6 grey levels.
    assert [has_comb(step) for step in (0, 4, 6, 40)] == [False, False, True, True]
