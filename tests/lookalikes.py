"""Different images with nearly equal perceptual hashes: memes, invoices and products."""

from pathlib import Path

import numpy as np
from PIL import Image, ImageDraw, ImageFont

WORDS = "apple cloud engine forest harbour island jacket lemon mirror night ocean pencil".split()
COLOURS = ((200, 35, 40), (35, 70, 195), (40, 150, 60), (215, 190, 30), (140, 40, 170))


def draw_pattern(seed, size=(96, 96)):
    """Return smooth random colours."""
    cells = np.random.default_rng(seed).integers(30, 225, (6, 6, 3), np.uint8)
    return Image.fromarray(cells).resize(size, Image.Resampling.BICUBIC)


def draw_meme(number, template=None):
    """Return a template with the two lines of text that a number chooses."""
    image = template.copy() if template else draw_pattern(500, (320, 320))
    font = ImageFont.load_default(image.width // 15)
    lines = np.random.default_rng(number).choice(WORDS, (2, 3))
    for words, height in zip(lines, (0.08, 0.92), strict=True):
        place = (image.width / 2, height * image.height)
        text = " ".join(words).upper()
        ImageDraw.Draw(image).text(place, text, "white", font, "mm", stroke_width=2, stroke_fill=0)
    return image


def draw_invoice(number, logo=None):
    """Return a form with the small print that a number chooses. Thumbnails do not show it."""
    image = Image.new("RGB", (480, 640), "white")
    image.paste((logo or draw_pattern(501)).resize((300, 110)), (30, 30))
    pen = ImageDraw.Draw(image)
    pen.rectangle((250, 480, 450, 560), (170, 170, 180))
    random = np.random.default_rng(number)
    for row in range(4):
        text = f"Item {row}: {random.integers(10**7, 10**8)}"
        pen.text((40, 200 + 50 * row), text, "black", ImageFont.load_default(12))
    return image


def draw_product(number, texture=None):
    """Return an object on white, in the colour that a number chooses."""
    shades = np.asarray((texture or draw_pattern(502)).convert("L").resize((200, 200)), float)
    colour = COLOURS[number % len(COLOURS)]
    cloth = Image.fromarray(((0.6 + shades[..., None] / 640) * colour).astype(np.uint8))
    mask = Image.new("L", cloth.size)
    ImageDraw.Draw(mask).polygon([(60, 20), (15, 90), (50, 185), (170, 165), (150, 35)], 255)
    return Image.composite(cloth, Image.new("RGB", cloth.size, "white"), mask)


def save(path, image, scale=1.0, **options):
    """Write an image and its caption."""
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    size = (round(scale * image.width), round(scale * image.height))
    image.resize(size, Image.Resampling.LANCZOS).save(path, **options)
    Path(path).with_suffix(".txt").write_text(f"The image {Path(path).stem}")
