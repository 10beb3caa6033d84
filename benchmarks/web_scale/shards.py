"""Write the input files. The caption of an image ends with the number of its scene."""

import csv
import io
import shutil
import tarfile
from collections.abc import Callable
from pathlib import Path

import cv2
import numpy as np
import simplejpeg

from nextscale.infra.image.pixels import Pixels, decode

TAR_ROWS = 10_000  # This is img2dataset's default.
TINY_SIDE = 80
CLIP_S = 13.75  # The mean duration of the clips of Koala-36M (arXiv:2410.08260).
CROP_PERIOD = 100  # One of this many tiny images is a crop, and half of these are mirrored.
PLACEHOLDER_PERIOD = 20
_TEXTURE_SIDE = 2048

Draw = Callable[[int], tuple[Pixels, int]]
"""Returns the image of a row, and the number of its scene."""


def write_shards(folder: Path, num_rows: int, draw: Draw) -> None:
    folder.mkdir(parents=True)
    for first in range(0, num_rows, TAR_ROWS):
        rows = range(first, min(first + TAR_ROWS, num_rows))
        write_tar(folder / f"{first // TAR_ROWS:05d}.tar", rows, draw)


def write_tar(path: Path, rows: range, draw: Draw) -> None:
    with tarfile.open(path, "w", format=tarfile.USTAR_FORMAT) as tar:
        for row in rows:
            rgb, scene = draw(row)
            jpeg = simplejpeg.encode_jpeg(np.ascontiguousarray(rgb), 95, "RGB", "420")
            for suffix, data in (("jpg", jpeg), ("txt", f"A scene {scene}".encode())):
                member = tarfile.TarInfo(f"{row:09d}.{suffix}")
                member.size = len(data)
                tar.addfile(member, io.BytesIO(data))


def write_clips(folder: Path, num_rows: int, video: Path) -> None:
    """Write a table like that of Koala-36M, whose clips start at different times of one video."""
    folder.mkdir(parents=True)
    shutil.copy(video, folder)
    with (folder / "clips.csv").open("w", encoding="utf-8", newline="") as file:
        table = csv.writer(file)
        table.writerow(["videoID", "timestamp"])
        for row in range(num_rows):
            start_s = row / num_rows * CLIP_S
            table.writerow([video.name, f"[{start_s:.3f}, {start_s + CLIP_S:.3f}]"])


def web_images(photos: Path) -> Draw:
    """Draw windows of a folder's photographs, with short sides of 384 to 512 pixels."""
    originals = [decode(path.read_bytes(), 800).rgb for path in sorted(photos.glob("*.jpg"))]
    originals = [rgb for rgb in originals if min(rgb.shape[:2]) >= 400]

    def draw(row: int) -> tuple[Pixels, int]:
        rng = np.random.default_rng(row)
        window = _random_window(originals[row % len(originals)], 0.6, rng)
        scale = rng.uniform(384, 512) / min(window.shape[:2])
        return cv2.resize(window, None, fx=scale, fy=scale, interpolation=cv2.INTER_CUBIC), row

    return draw


def tiny_images() -> Draw:
    """Draw distinct patterns, crops of earlier ones, and one placeholder in 5% of the rows."""
    rng = np.random.default_rng(0)
    layers = []
    for cell_pixels in (24, 6, 1):
        noise = rng.normal(0, 1, (*[_TEXTURE_SIDE // cell_pixels] * 2, 3)).astype(np.float32)
        layer = cv2.resize(noise, (_TEXTURE_SIDE, _TEXTURE_SIDE), interpolation=cv2.INTER_CUBIC)
        layers.append(layer * cell_pixels**0.6)
    texture = np.clip(128 + 8 * sum(layers), 0, 255).astype(np.uint8)

    def draw(row: int) -> tuple[Pixels, int]:
        scene = scene_of(row)
        corners = np.random.default_rng(scene).integers(_TEXTURE_SIDE - TINY_SIDE, size=(2, 2))
        first, second = (texture[top:, left:][:TINY_SIDE, :TINY_SIDE] for top, left in corners)
        rgb = cv2.addWeighted(first, 0.7, second, 0.7, -50)
        if is_crop(row):
            rgb = _random_window(rgb, 0.82, np.random.default_rng([row, 1]))
            rgb = rgb[:, ::-1] if row // CROP_PERIOD % 2 else rgb
        return rgb, scene

    return draw


def is_crop(row: int) -> bool:
    return row % CROP_PERIOD == CROP_PERIOD - 1


def scene_of(row: int) -> int:
    """Return the first tiny row that shows the same scene. Row 0 is the placeholder."""
    if is_crop(row):
        # The original is about half as far into the dataset, and is an ordinary row.
        return row // (2 * CROP_PERIOD) * CROP_PERIOD + 1 + row // CROP_PERIOD % 2
    return row if row % PLACEHOLDER_PERIOD else 0


def _random_window(rgb: Pixels, min_fraction: float, rng: np.random.Generator) -> Pixels:
    height, width = (int(side * rng.uniform(min_fraction, 1)) for side in rgb.shape[:2])
    top = rng.integers(rgb.shape[0] - height + 1)
    left = rng.integers(rgb.shape[1] - width + 1)
    return rgb[top : top + height, left : left + width]
