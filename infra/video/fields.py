"""Detect and deinterlace frames whose odd and even lines (fields) show different moments.

Flags are not sufficient: many files from television, DVDs and old web videos were encoded as
progressive video with both fields, and many progressive videos are marked as interlaced.
"""

from fractions import Fraction
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.lazy_modules import cv2

if TYPE_CHECKING:
    import av

_MIN_STEP = 6  # Compression changes neighbouring lines by fewer grey levels than this.
_BLOCK = 16  # The side of the examined blocks, in pixels.
# A frame is combed if lines alternate in more than this fraction of any block.
_COMBED_FRACTION = 0.6
_COMBED_FRACTION_IF_FLAGGED = 0.1

_FORMATS_WITH_LUMA_PLANE = ("yuv420p", "yuv422p", "yuv444p")
_LUMA_TOLERANCE = 3  # This covers the narrower range of stored luma, and the rounding of grey.
_LUMA_THRESHOLD_FACTOR = 0.75


def is_combed(frame: "av.VideoFrame") -> bool:
    """Return whether a frame shows combing: the alternating lines of interlaced motion."""
    if frame.format.is_rgb or min(frame.height, frame.width) < _BLOCK:
        return False  # RGB videos are animations, whose colours are often dithered.

    threshold = _COMBED_FRACTION_IF_FLAGGED if frame.interlaced_frame else _COMBED_FRACTION
    # FFmpeg converts HD to grey by way of RGB, which takes ten times as long as the test itself.
    # The stored luma is nearly the same, so a lenient test of it already rules out most frames.
    if frame.format.name in _FORMATS_WITH_LUMA_PLANE:
        plane = frame.planes[0]
        luma = np.frombuffer(plane, np.uint8).reshape(-1, plane.line_size)
        fraction = _measure_combing(luma[: plane.height, : plane.width], _LUMA_TOLERANCE)
        if fraction <= _LUMA_THRESHOLD_FACTOR * threshold:
            return False
    grey = frame.reformat(format="gray", threads=1).to_ndarray()
    return _measure_combing(grey, tolerance=0) > threshold


def _measure_combing(grey: NDArray[Any], tolerance: int) -> float:
    """Return the largest fraction of a block in which the lines of an image [h, w] alternate.

    The steps between lines may be ``tolerance`` grey levels too small.
    """
    # Average horizontally. This removes dithering and fine textures, but not combing.
    height, width = grey.shape
    lines = cv2.resize(grey, (width // 4, height), interpolation=cv2.INTER_AREA)

    # In a comb, three successive steps between lines go up, down and up, or the reverse. OpenCV
    # clips negative differences to 0, so the amplitude is 0 unless the steps alternate.
    up = cv2.subtract(lines[1:], lines[:-1])
    down = cv2.subtract(lines[:-1], lines[1:])
    amplitude = np.maximum(
        np.minimum(np.minimum(up[:-2], down[1:-1]), up[2:]),
        np.minimum(np.minimum(down[:-2], up[1:-1]), down[2:]),
    )

    # Lines of the same field are similar, unlike the lines of a fine texture.
    change_in_field = cv2.absdiff(lines[2:], lines[:-2])
    limit = np.maximum(np.maximum(change_in_field[:-1], change_in_field[1:]), _MIN_STEP)
    alternates = (amplitude > limit - tolerance).astype(np.uint8)

    block_width = _BLOCK // 4
    counts = cv2.boxFilter(alternates, -1, (block_width, _BLOCK), normalize=False)
    return int(counts.max()) / (block_width * _BLOCK)


def deinterlace(frame: "av.VideoFrame", height: int) -> "av.VideoFrame":
    """Deinterlace a frame that the caller will then scale to ``height`` lines."""
    import av.filter

    # For small images, one field has enough lines. Otherwise, the second field is interpolated.
    name, options = ("field", "type=top") if 2 * height <= frame.height else ("yadif", None)

    graph = av.filter.Graph()
    source = graph.add_buffer(
        width=frame.width,
        height=frame.height,
        format=frame.format,
        time_base=Fraction(1, 1000),  # It has no effect on a single frame.
    )
    graph.link_nodes(source, graph.add(name, options), graph.add("buffersink")).configure()
    graph.push(frame)
    graph.push(None)
    result = graph.pull()
    assert isinstance(result, av.VideoFrame)
    return result
