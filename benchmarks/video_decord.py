"""Read frames of a video through decord, for the comparison in `video_decode`.

Decord is not a dependency: install it with ``pip install decord``. It decodes all frames from a key
frame on at full size, and ignores rotation and pixel aspect.
"""

from collections.abc import Sequence

import cv2
import numpy as np

from nextscale.infra.image.pixels import Pixels
from nextscale.infra.video.file import VideoFile
from nextscale.infra.video.frames import Frame
from nextscale.infra.video.packets import choose_frames
from nextscale.infra.video.stream import Geometry

_SCALE = 1_000_000  # ticks per second


def read_frames(
    file: VideoFile,
    times_s: Sequence[float],
    short_side: int,
    partner_gap_s: float | None = None,
    partner_short_side: int | None = None,
) -> list[Frame]:
    """Return the same frames as `infra.video.decode.read_frames`, for whole local files."""
    import decord

    decord.logging.set_level(decord.logging.QUIET)
    reader = decord.VideoReader(file.local_path(), ctx=decord.cpu(0), num_threads=1)
    shown = np.round(reader.get_frame_timestamp(range(len(reader)))[:, 0] * _SCALE)
    pts = [int(time) for time in shown]
    gap = None if partner_gap_s is None else partner_gap_s * _SCALE
    indices = {time: index for index, time in enumerate(pts)}
    frames: list[Frame] = []
    for choice in choose_frames(pts, [time_s * _SCALE for time_s in times_s], gap):
        assert choice.pts is not None
        rgb = _reduced(reader[indices[choice.pts]].asnumpy(), short_side)
        partner_s, partner = None, None
        if choice.partner is not None:
            partner_s = choice.partner / _SCALE
            side = partner_short_side or short_side
            partner = _reduced(reader[indices[choice.partner]].asnumpy(), side)
        frames.append(Frame(choice.pts / _SCALE, rgb, partner_s, partner))
    return frames


def _reduced(rgb: Pixels, short_side: int) -> Pixels:
    height, width = rgb.shape[:2]
    size = Geometry(width, height, 0).reduced(short_side)
    return np.asarray(cv2.resize(rgb, size, interpolation=cv2.INTER_AREA), np.uint8)
