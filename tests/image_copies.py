"""Altered copies of images, and drawings that are similar without being copies."""

import io

import numpy as np
from PIL import Image, ImageDraw

SHIRT_COLOURS = ("red", "blue", "black", "#383838", "#1c2444", "gray", "#a0a0a0")


def to_jpeg(image, quality=95):
    file = io.BytesIO()
    image.save(file, "JPEG", quality=quality)
    return file.getvalue()


def scale(image, factor):
    return image.resize((round(image.width * factor), round(image.height * factor)))


def random_crop(image, rng):
    """Keep 75 to 95% of each side."""
    width, height = rng.uniform(0.75, 0.95, 2) * image.size
    left = rng.uniform(0, image.width - width)
    top = rng.uniform(0, image.height - height)
    return image.crop((left, top, left + width, top + height))


def draw_shirt(colour):
    image = Image.new("RGB", (512, 512), "white")
    right_side = [(330, 100), (430, 180), (350, 220), (350, 430)]
    left_side = [(512 - x, y) for x, y in reversed(right_side)]
    ImageDraw.Draw(image).polygon(right_side + left_side, colour)
    return image


def draw_chart(style, seed):
    """Draw six similar values as "bars", "dots" or a "line"."""
    image = Image.new("RGB", (640, 480), "white")
    draw = ImageDraw.Draw(image)
    draw.rectangle((70, 50, 590, 430), outline="black")
    tops = np.random.default_rng(seed).integers(130, 260, 6).tolist()
    points = list(zip(range(130, 531, 80), tops, strict=True))
    if style == "line":
        draw.line(points, "steelblue", 2)
    for x, y in points:
        if style == "bars":
            draw.rectangle((x - 25, y, x + 25, 430), "steelblue")
        elif style == "dots":
            draw.circle((x, y), 3, "steelblue")
    return image
