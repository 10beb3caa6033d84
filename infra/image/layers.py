"""Put transparent images on a background against which their content is visible."""

import numpy as np
from PIL import Image

from nextscale.infra.lazy_modules import cv2

_BACKGROUNDS = (255, 255, 255), (0, 0, 0), (128, 128, 128)
_FULL_CONTRAST = 32  # A difference of this many levels from the background counts as fully visible.
_SHORT_SIDE = 512  # Larger images are subsampled towards this size to choose the background.
_MIN_ALPHA = 32  # Pixels with a higher alpha belong to the drawing.
_WHITE_PREFERENCE = 0.8  # White is used if it reaches this fraction of the best contrast.


def flatten(image: Image.Image) -> Image.Image:
    """Place an image with transparency on white, black or grey, and return it as RGB.

    White is used unless much of the drawing's outline would disappear, as with a white logo.
    """
    # Pillow cannot convert premultiplied grey to RGBA.
    rgba = image.convert("LA") if image.mode == "La" else image
    rgba = rgba.convert("RGBA")
    alpha = rgba.getchannel("A")
    if alpha.getextrema() == (255, 255):
        return rgba.convert("RGB")

    opaque = Image.new("RGB", rgba.size, _choose_background(rgba))
    opaque.paste(rgba, mask=alpha)
    return opaque


def contrast(rgb: Image.Image) -> int:
    """Return the largest range (maximum minus minimum) of any channel, from 0 to 255."""
    lowest, highest = np.reshape(rgb.getextrema(), (-1, 2)).T
    return int((highest - lowest).max())


def _choose_background(rgba: Image.Image) -> tuple[int, int, int]:
    """Return the background colour against which the drawing's outline stands out."""
    step = max(1, min(rgba.size) // _SHORT_SIDE)
    size = max(1, rgba.width // step), max(1, rgba.height // step)
    pixels = np.asarray(rgba.resize(size, Image.Resampling.NEAREST))
    drawn = (pixels[..., 3] > _MIN_ALPHA).astype(np.uint8)
    interior = cv2.erode(drawn, np.ones((5, 5), np.uint8))
    outline = pixels[(drawn - interior) > 0].astype(np.float32)
    if not len(outline):
        return _BACKGROUNDS[0]

    contrasts = []
    for colour in _BACKGROUNDS:
        difference = np.abs(outline[:, :3] - colour).max(axis=1) * outline[:, 3] / 255
        contrasts.append(float(difference.clip(0, _FULL_CONTRAST).mean()))
    best = int(np.argmax(contrasts))
    is_white_enough = contrasts[0] >= _WHITE_PREFERENCE * contrasts[best]
    return _BACKGROUNDS[0 if is_white_enough else best]
