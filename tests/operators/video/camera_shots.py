"""The frames of simulated shots, for operators that compare the frames of a clip."""

import numpy as np
import pyarrow as pa
from PIL import Image, ImageDraw, ImageFont

from nextscale.infra.schema import ERROR_TYPE
from nextscale.infra.video.frames import Frame, to_frames

SIZE = (512, 288)


def open_scene(path):
    return Image.open(path).convert("RGB").resize((720, 480))


def pan(scene, step=40, count=4):
    """Return the images of a camera that moves by ``step`` pixels between them."""
    width, height = SIZE
    return [scene.crop((step * i, 90, step * i + width, 90 + height)) for i in range(count)]


def add_logo(image, opacity=255):
    image = image.copy()
    draw = ImageDraw.Draw(image, "RGBA")
    for radius in (8, 16):
        draw.circle((470, 28), radius, outline=(255, 255, 255, opacity), width=3)
    return image


def add_text(image, text, centre=(256, 258), size=20):
    image = image.copy()
    font = ImageFont.load_default(size)
    draw = ImageDraw.Draw(image)
    draw.text(centre, text, "white", font, "mm", stroke_width=1, stroke_fill="black")
    return image


def score_clip(operator, images, partners=None):
    """Return an operator's columns for a clip. None is an image that was not decoded."""
    frames = [
        Frame(i, image and np.asarray(image), i + 0.125, partners and np.asarray(partners[i]))
        for i, image in enumerate(images)
    ]
    batch = pa.table({"frames": to_frames([frames]), "error": pa.nulls(1, ERROR_TYPE)})
    [row] = operator(batch).select(operator.writes.names).to_pylist()
    return row
