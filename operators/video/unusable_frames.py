"""Find the frames of a clip that have one colour, or belong to a fade."""

import math
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.image.arrays import thumbnail
from nextscale.infra.image.pixels import Pixels
from nextscale.infra.video.frames import Frame
from nextscale.operators.video.motion import gap_s

_THUMBNAIL_SIDE = 96  # This size averages noise away, but still shows a bird in the sky.
_MIN_RANGE = 16  # A frame has one colour if each channel spans fewer levels.
_QUANTILES = np.linspace(0.02, 0.98, 25)
_MAX_FADED_CONTRAST = 0.8  # A frame with more of its clip's highest contrast looks normal.
_MIN_FADE_RATE = 0.2  # A fade changes the brightness by at least this fraction per second.
_MAX_UNEXPLAINED = 0.55  # Motion during a fade may cause this fraction of the change.


def find_unusable(frames: Sequence[Frame]) -> dict[int, str]:
    """Return why frames of a clip cannot be selected, by index. Undecoded frames are ignored.

    A fade from or to black or white is only found in a frame that has a partner.
    """
    images = {index: frame.rgb for index, frame in enumerate(frames) if frame.rgb is not None}
    contrasts = {index: float(_levels(rgb).std()) for index, rgb in images.items()}
    normal_contrast = _MAX_FADED_CONTRAST * max(contrasts.values(), default=0.0)

    reasons = {}
    for index, rgb in images.items():
        channels = np.unstack(thumbnail(rgb, _THUMBNAIL_SIDE), axis=2)
        if all(np.ptp(channel) < _MIN_RANGE for channel in channels):
            reasons[index] = "the frame has one colour"
        elif contrasts[index] < normal_contrast and _is_fading(frames[index]):
            reasons[index] = "the frame is part of a fade"
    return reasons


def _is_fading(frame: Frame) -> bool:
    """Return whether one factor changes all brightness levels from a frame to its partner.

    A fade scales every level's distance from black or white. Motion changes only some levels.
    """
    if frame.rgb is None or frame.partner is None or gap_s(frame) <= 0:
        return False
    levels = _levels(frame.rgb)
    change = _levels(frame.partner) - levels
    # The targets lie just beyond black and white, so that no distance is 0.
    for target in (-1, 256):
        distances = levels - target
        growth = change @ distances / (distances @ distances)
        rate = abs(math.log1p(growth)) / gap_s(frame)
        unexplained = np.linalg.norm(change - growth * distances)
        if rate > _MIN_FADE_RATE and unexplained < _MAX_UNEXPLAINED * np.linalg.norm(change):
            return True
    return False


def _levels(rgb: Pixels) -> NDArray[np.float64]:
    """Return the quantiles of an image's brightness, from 0 to 255."""
    # Subsampling gives the same quantiles at every size, whereas averaging lowers the contrast.
    step = max(1, min(rgb.shape[:2]) // _THUMBNAIL_SIDE)
    red, green, blue = np.unstack(rgb[::step, ::step], axis=2)  # `mean` would be much slower.
    brightness = (red.astype(np.float64) + green + blue) / 3
    # `np.quantile` is faster on sorted values.
    return np.quantile(np.sort(brightness, axis=None), _QUANTILES)
