"""Create thumbnails that are embedded in HTML pages."""

from nextscale.infra.image.pixels import Pixels, encode_jpeg, resize_crop
from nextscale.tools.pages import html

SIDE = 160  # The longer side of a thumbnail is not reduced below this many pixels.


def thumbnail(image: Pixels) -> str:
    """Return a JPEG data URI of the image, shrunk by an integer factor to under twice `SIDE`."""
    factor = max(1, max(image.shape) // SIDE)
    small, _ = resize_crop(image, image.shape[0] // factor, image.shape[1] // factor)
    return html.jpeg_uri(encode_jpeg(small, 85))
