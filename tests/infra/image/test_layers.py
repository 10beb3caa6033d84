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
    """Return a logo with one ring per colour, on a transparent background."""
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
        ([(20, 20, 20, 90)], 255),  # This is a shadow.
        ([(255, 255, 255, 255)], 0),
        ([(250, 250, 245, 200)], 0),
        ([(238, 238, 238, 255)], 0),  # This would be hardly visible on white.
        ([(255, 255, 255, 255), (0, 0, 0, 255)], 128),
    ],
)
def test_a_transparent_drawing_gets_a_background_that_contrasts_with_it(
    colours: Any, background: int, format_: str
) -> None:
    rgb = decode(encode(logo(*colours), format_, lossless=True)).rgb
    # The corner is transparent, so it shows the grey level of the chosen background.
    assert rgb[0, 0].tolist() == [background] * 3
    is_drawn = np.asarray(logo(*colours))[..., 3] > 0
    # The drawing stays visible, because it differs from the background by more than 50 levels.
    assert np.abs(rgb[is_drawn].astype(int) - background).max(axis=-1).mean() > 50


def test_transparent_grey_and_palette_images_get_a_background() -> None:
    # A white logo gets a black background.
    white = logo((255, 255, 255, 255))
    for image in (white.convert("LA"), white.quantize(8)):
        assert decode(encode(image, "PNG")).rgb[0, 0].tolist() == [0, 0, 0]
    palette = Image.new("P", (4, 4), 3)
    palette.putpalette([0, 0, 0] * 4)
    # A completely transparent image becomes white.
    assert decode(encode(palette, "PNG", transparency=3)).rgb.min() == 255


def test_opaque_pixels_are_kept_and_translucent_pixels_are_blended_with_white() -> None:
    opaque = Image.new("RGBA", (8, 8), (250, 250, 250, 255))
    assert decode(encode(opaque, "PNG")).rgb.min() == 250

    # The left half is red with 50% opacity, which gives light red on a white background.
    translucent = Image.new("RGBA", (16, 16), CLEAR)
    translucent.paste((255, 0, 0, 128), (0, 0, 8, 16))
    np.testing.assert_allclose(
        decode(encode(translucent, "PNG")).rgb[4, 2], [255, 127, 127], atol=1
    )


@pytest.mark.parametrize("format_", ["GIF", "WEBP", "PNG", "AVIF"])
def test_an_animation_decodes_to_its_first_visible_frame(format_: str) -> None:
    """Many animations start empty, or fade in from black."""
    red, blue = (logo(colour) for colour in ((255, 0, 0, 255), (0, 0, 255, 255)))
    for empty in (Image.new("RGBA", red.size, CLEAR), Image.new("RGBA", red.size, "black")):
        frames = [empty, red, blue]
        data = encode(frames[0], format_, save_all=True, append_images=frames[1:], duration=100)
        # This pixel lies on the ring, which must be red and not blue.
        ring_pixel = decode(data).rgb[60, 24].astype(int)
        assert ring_pixel[0] - ring_pixel[2] > 100

    # The darkest frames of a fade-in are skipped.
    dark = Image.new("RGB", red.size)
    bright = Image.alpha_composite(dark.convert("RGBA"), red).convert("RGB")
    fading = [Image.blend(dark, bright, share) for share in (0, 0.05, 0.1, 0.5, 1)]
    data = encode(dark, format_, save_all=True, append_images=fading[1:])
    assert decode(data).rgb[60, 24, 0] > 100

    # An animation with only black frames stays black.
    only_empty = encode(empty, format_, save_all=True, append_images=[empty.copy()])
    assert decode(only_empty).rgb.max() < 5
