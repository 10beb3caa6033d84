"""Small images for pages."""

from nextscale.infra.image.pixels import Pixels, encode_jpeg, resize_crop
from nextscale.pipelines.pages import html

SIDE = 160  # pixels


def thumbnail(image: Pixels) -> str:
    """Return a data URI of the image, reduced to at most twice `SIDE` pixels."""
    factor = max(1, max(image.shape) // SIDE)
    small, _ = resize_crop(image, image.shape[0] // factor, image.shape[1] // factor)
    return html.jpeg_uri(encode_jpeg(small, 85))
