"""Good images that are not photographs."""

import numpy as np
from PIL import Image, ImageDraw, ImageFont


def draw_shirt() -> Image.Image:
    """Return a shirt with a straight hem on a white background."""
    noise = np.random.default_rng(0).normal((40, 60, 120), 25, (128, 96, 3)).clip(0, 255)
    cloth = Image.fromarray(noise.astype(np.uint8)).resize((768, 1024))
    left = [(384, 190), (310, 130), (170, 190), (70, 400), (170, 440), (190, 390), (150, 900)]
    right = [(768 - x, y) for x, y in reversed(left)]
    mask = Image.new("L", cloth.size)
    ImageDraw.Draw(mask).polygon(left + right, fill=255)
    return Image.composite(cloth, Image.new("RGB", cloth.size, "white"), mask)


def draw_chart() -> Image.Image:
    """Return a bar chart whose title bar resembles a frame, and whose footer a signature."""
    chart = Image.new("RGB", (640, 480), "white")
    draw = ImageDraw.Draw(chart)
    font = ImageFont.load_default(20)
    draw.rectangle((0, 0, 640, 30), "navy")
    draw.text((40, 50), "Harvest of apples, in tonnes", "black", font)
    for index, height in enumerate((120, 200, 170, 290, 240)):
        left = 60 + 110 * index
        draw.rectangle((left, 400 - height, left + 70, 400), "steelblue")
        draw.text((left + 10, 405), str(2015 + index), "black", font)
    draw.text((10, 450), "Source: www.example.org", "black", font)
    return chart


def draw_sprite() -> Image.Image:
    """Return a heart of 9 x 9 pixels, enlarged without smoothing."""
    rows = (
        "000000000 001101100 012212210 013222210 012222210 001222100 000121000 000010000 000000000"
    )
    indices = np.array([list(row) for row in rows.split()]).astype(int)
    palette = np.array([(150, 200, 240), (0, 0, 0), (220, 30, 50), (255, 255, 255)], np.uint8)
    return Image.fromarray(palette[indices]).resize((360, 360), Image.Resampling.NEAREST)
