"""A PNG that compares images with their reconstructions, scale by scale.

Each row shows an image, its reconstructions after some scales and after all, and the final error.
"""

from collections.abc import Iterable
from pathlib import Path

import numpy as np
import torch
from PIL import Image, ImageDraw, ImageFont

from nextscale.infra.image.pixels import Pixels
from nextscale.infra.networks.codebook import exact_float32
from nextscale.infra.sequence.paper_schedules import NUM_SCALES
from nextscale.lab.tokenizer_training.images import NamedImage, resize_to_schedule
from nextscale.tokenize_offline.codes import to_pixels, to_unit
from nextscale.tokenize_offline.metrics import mse, psnr_db
from nextscale.tokenize_offline.model.tokenizer import Tokenizer

_CELL_SIZE = {256: 320, 512: 512, 1024: 512}  # The side of one tile in pixels, by level.
_GAP = 8
_LABEL_HEIGHT = 24
_ERROR_FACTOR = 4  # An error of a quarter of the pixel range appears white.


def write_sample_grid(
    tokenizer: Tokenizer, images: Iterable[NamedImage], level: int, path: str | Path
) -> Pixels:
    """Write a grid of images and their reconstructions, and return its pixels.

    The file's bytes are reproducible on one machine.

    Args:
        tokenizer: The tokenizer that reconstructs the images.
        images: The images, of which each gets one row.
        level: The resolution at which the images are encoded.
        path: The output file, which is a PNG regardless of its suffix.

    Raises:
        ValueError: If there are no images.
    """
    rows = [_reconstruct(tokenizer, image, level) for image in images]
    if not rows:
        raise ValueError("a sample grid needs one image or more")

    size = _CELL_SIZE[level]
    width = size + _GAP
    height = size + _LABEL_HEIGHT + _GAP
    sheet = Image.new("RGB", (_GAP + len(rows[0]) * width, _GAP + len(rows) * height), "white")
    pen = ImageDraw.Draw(sheet)
    font = ImageFont.load_default(size=13)

    for row, cells in enumerate(rows):
        for column, (label, rgb) in enumerate(cells):
            left = _GAP + column * width
            top = _GAP + row * height
            label_center = (left + size // 2, top + _LABEL_HEIGHT // 2)
            pen.text(label_center, label, fill="black", font=font, anchor="mm")
            cell = Image.fromarray(rgb)
            cell.thumbnail((size, size), Image.Resampling.BOX)  # This never enlarges an image.
            sheet.paste(cell, (left + (size - cell.width) // 2, top + _LABEL_HEIGHT))

    sheet.save(path, format="PNG")
    return np.asarray(sheet)


@torch.inference_mode()
def _reconstruct(tokenizer: Tokenizer, image: NamedImage, level: int) -> list[tuple[str, Pixels]]:
    """Return titled tiles: the image, reconstructions from more and more scales, and the error."""
    schedule, rgb = resize_to_schedule(image, level)
    num_scales = NUM_SCALES[level]
    grids = schedule.grids
    with exact_float32(tokenizer.device):
        pixels = to_unit([rgb]).to(tokenizer.device)
        codes = tokenizer.quantizer.encode(tokenizer.encode(pixels), grids)

    # Pillow's default font supports Latin letters only.
    name = image.name.rpartition("/")[2].encode("ascii", "replace").decode()
    cells = [(f"{name[-32:]}, {rgb.shape[1]} x {rgb.shape[0]}", rgb)]
    for count in (num_scales // 4, num_scales // 2, 3 * num_scales // 4, num_scales):
        features = tokenizer.quantizer.decode(codes, grids, count)
        decoded = to_pixels(tokenizer.decode(features))[0]
        psnr = psnr_db(mse(rgb, decoded))
        cells.append((f"{count} of {num_scales} scales: {psnr:.2f} dB", decoded))

    error = np.abs(rgb.astype(np.int16) - decoded).mean(axis=2, keepdims=True)
    amplified = np.minimum(error * _ERROR_FACTOR, 255).astype(np.uint8).repeat(3, axis=2)
    return [*cells, (f"error x {_ERROR_FACTOR}, mean {error.mean():.1f} of 255", amplified)]
