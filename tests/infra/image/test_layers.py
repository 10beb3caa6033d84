"""Transparent images and animations."""

import io
from typing import Any

import numpy as np
import pytest
from PIL import Image, ImageDraw

from nextscale.infra.image.pixels import decode

CLEAR = (0, 0, 0, 0)


def encode(image: Image.Image, format_: str, **options: Any) -> bytes:
    buffer = io.BytesIO()
    image.save(buffer, format_, **options)
    return buffer.getvalue()


def logo(*colours: tuple[int, ...]) -> Image.Image:
    """A logo of rings, from outside to inside, on transparent ground."""
    image = Image.new("RGBA", (200, 120), CLEAR)
    draw = ImageDraw.Draw(image)
    for number, colour in enumerate(colours):
        draw.ellipse((20 + 25 * number, 10, 70 + 25 * number, 110), outline=colour, width=9)
    return image


@pytest.mark.parametrize("format_", ["PNG", "WEBP"])
@pytest.mark.parametrize(
    ("colours", "background"),
    [
        ([(255, 0, 0, 255)], 255),
        ([(20, 20, 20, 255)], 255),
        ([(20, 20, 20, 90)], 255),  # a shadow
        ([(255, 255, 255, 255)], 0),
        ([(250, 250, 245, 200)], 0),
        ([(238, 238, 238, 255)], 0),  # hardly visible on white
        ([(255, 255, 255, 255), (0, 0, 0, 255)], 128),
    ],
)
def test_drawings_are_visible(colours: Any, background: int, format_: str) -> None:
    rgb = decode(encode(logo(*colours), format_, lossless=True)).rgb
    assert rgb[0, 0].tolist() == [background] * 3
    drawn = np.asarray(logo(*colours))[..., 3] > 0
    assert np.abs(rgb[drawn].astype(int) - background).max(axis=-1).mean() > 50


def test_grey_and_palette_with_transparency() -> None:
    white = logo((255, 255, 255, 255))
    for image in (white.convert("LA"), white.quantize(8)):
        assert decode(encode(image, "PNG")).rgb[0, 0].tolist() == [0, 0, 0]
    palette = Image.new("P", (4, 4), 3)
    palette.putpalette([0, 0, 0] * 4)
    assert decode(encode(palette, "PNG", transparency=3)).rgb.min() == 255  # nothing is drawn


def test_opaque_and_partly_transparent_images() -> None:
    opaque = Image.new("RGBA", (8, 8), (250, 250, 250, 255))
    assert decode(encode(opaque, "PNG")).rgb.min() == 250
    half = Image.new("RGBA", (16, 16), CLEAR)
    half.paste((255, 0, 0, 128), (0, 0, 8, 16))
    np.testing.assert_allclose(decode(encode(half, "PNG")).rgb[4, 2], [255, 127, 127], atol=1)


@pytest.mark.parametrize("format_", ["GIF", "WEBP", "PNG", "AVIF"])
def test_first_visible_frame_of_an_animation(format_: str) -> None:
    """Many animations start empty, or fade in from black."""
    red, blue = (logo(colour) for colour in ((255, 0, 0, 255), (0, 0, 255, 255)))
    for empty in (Image.new("RGBA", red.size, CLEAR), Image.new("RGBA", red.size, "black")):
        frames = [empty, red, blue]
        data = encode(frames[0], format_, save_all=True, append_images=frames[1:], duration=100)
        centre = decode(data).rgb[60, 24].astype(int)
        assert centre[0] - centre[2] > 100
    dark = Image.new("RGB", red.size)
    bright = Image.alpha_composite(dark.convert("RGBA"), red).convert("RGB")
    fading = [Image.blend(dark, bright, share) for share in (0, 0.05, 0.1, 0.5, 1)]
    data = encode(dark, format_, save_all=True, append_images=fading[1:])
    assert decode(data).rgb[60, 24, 0] > 100
    only_empty = encode(empty, format_, save_all=True, append_images=[empty.copy()])
    assert decode(only_empty).rgb.max() < 5
