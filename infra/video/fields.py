"""Detect and deinterlace frames whose odd and even lines (fields) show different moments.

Flags are not sufficient: many files from television, DVDs and old web videos were encoded as
progressive video with both fields, and many progressive videos are marked as interlaced.
"""

from fractions import Fraction
from typing import TYPE_CHECKING

import numpy as np

from nextscale.infra.lazy_modules import cv2

if TYPE_CHECKING:
    import av

_MIN_STEP = 6  # Compression changes neighbouring lines by fewer grey levels than this.
_BLOCK = 16  # The side of the examined blocks, in pixels.
# A frame is combed if lines alternate in more than this fraction of any block.
_COMBED_FRACTION = 0.6
_COMBED_FRACTION_IF_FLAGGED = 0.1


def is_combed(frame: "av.VideoFrame") -> bool:
    """Return whether a frame shows combing: the alternating lines of interlaced motion."""
    if frame.format.is_rgb or min(frame.height, frame.width) < _BLOCK:
        return False  # RGB videos are animations, whose colours are often dithered.

    grey = frame.reformat(format="gray", threads=1).to_ndarray()
    # Average horizontally. This removes dithering and fine textures, but not combing.
    size = frame.width // 4, frame.height
    lines = cv2.resize(grey, size, interpolation=cv2.INTER_AREA).astype(np.int16)

    # In a comb, three successive steps between lines go up, down and up, or the reverse. With the
    # middle step negated, all three then have the same sign.
    steps = lines[1:] - lines[:-1]
    first = steps[:-2]
    second = -steps[1:-1]
    third = steps[2:]
    lowest = np.minimum(np.minimum(first, second), third)
    highest = np.maximum(np.maximum(first, second), third)
    amplitude = np.maximum(lowest, -highest)  # It is positive if the steps alternate.

    # Lines of the same field are similar, unlike the lines of a fine texture.
    change_in_field = np.maximum(abs(first - second), abs(second - third))
    alternates = (amplitude > _MIN_STEP) & (change_in_field < amplitude)

    fractions = cv2.blur(alternates.astype(np.float32), (_BLOCK // 4, _BLOCK))
    threshold = _COMBED_FRACTION_IF_FLAGGED if frame.interlaced_frame else _COMBED_FRACTION
    return bool(fractions.max() > threshold)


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
