"""Images and clips for the benchmark, which are drawn from the demo's media."""

import os
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path

import av
import cv2
import numpy as np
from PIL import Image

from benchmarks.web_scale.shards import CLIP_S, write_tar
from nextscale.examples.demo.clips import encode_clip
from nextscale.examples.demo.sources import MEDIA
from nextscale.infra.image.pixels import Pixels, decode
from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.infra.sequence.schedules import Schedule

# How many of 1,000 photographs, one of each class of ImageNet, have each grid at level 256.
PHOTOGRAPHS = {
    (14, 18): 325,
    (13, 19): 236,
    (18, 14): 92,
    (19, 13): 77,
    (16, 16): 52,
    (13, 18): 49,
    (18, 13): 31,
    (14, 17): 29,
    (12, 20): 17,
    (16, 15): 17,
    (15, 16): 10,
    (17, 15): 9,
    (20, 12): 9,
    (15, 17): 9,
    (17, 14): 8,
    (12, 21): 6,
    (21, 12): 4,
    (11, 22): 3,
    (10, 24): 3,
    (11, 21): 3,
    (24, 10): 2,
    (10, 25): 2,
    (23, 11): 2,
    (21, 11): 2,
    (11, 23): 1,
    (8, 29): 1,
    (9, 26): 1,
}
_TAR_ROWS = 250


def draw_grids(count: int) -> list[tuple[int, int]]:
    """Return grids (height, width) with the aspect ratios of `PHOTOGRAPHS`."""
    shares = np.array([*PHOTOGRAPHS.values()]) / 1000
    return [*map(tuple, np.random.default_rng(0).choice([*PHOTOGRAPHS], count, p=shares))]


def draw_schedules(count: int, level: int) -> list[Schedule]:
    return [PAPER.nearest(*grid, level) for grid in draw_grids(count)]


@cache
def _read_photographs() -> list[Pixels]:
    photographs = [decode(path.read_bytes()).rgb for path in sorted(MEDIA.glob("*.jpg"))]
    return [rgb for rgb in photographs if min(rgb.shape[:2]) >= 384]


def draw_image(number: int, height: int, width: int) -> Pixels:
    """Return an image that is tiled with a photograph, because enlarging would blur it."""
    photographs = _read_photographs()
    photograph = photographs[number % len(photographs)]
    top, left = np.random.default_rng(number).integers(128, size=2)
    window = photograph[top:, left:]
    rows = max(0, height - window.shape[0])
    columns = max(0, width - window.shape[1])
    tiled = cv2.copyMakeBorder(window, 0, rows, 0, columns, cv2.BORDER_REFLECT)
    return np.ascontiguousarray(tiled[:height, :width])


def write_tars(folder: Path, num_images: int, short_sides: tuple[int, int]) -> None:
    """Write JPEGs with captions, whose short sides lie in a range of pixels."""
    grids = draw_grids(num_images)

    def draw(row: int) -> tuple[Pixels, int]:
        scale = np.random.default_rng(row).uniform(*short_sides) / min(grids[row])
        height, width = (round(scale * side) for side in grids[row])
        return draw_image(row, height, width), row

    def write(first: int) -> None:
        rows = range(first, min(first + _TAR_ROWS, num_images))
        write_tar(folder / f"{first:07}.tar", rows, draw)

    folder.mkdir(parents=True)
    with ThreadPoolExecutor() as threads:
        list(threads.map(write, range(0, num_images, _TAR_ROWS)))


def write_clips(folder: Path, num_clips: int, duration_s: float = CLIP_S) -> None:
    """Write copies of one filmed shot, enlarged to 720p."""
    with av.open(MEDIA / "cockatoo.mp4") as video:
        frames = [frame.to_image() for frame in video.decode(video=0)]

    def paint(time_s: float) -> Image.Image:
        return frames[int(time_s / CLIP_S * len(frames))].resize((1280, 720))

    folder.mkdir(parents=True)
    (folder / "0.mp4").write_bytes(encode_clip(paint, duration_s))
    for number in range(1, num_clips):
        os.link(folder / "0.mp4", folder / f"{number}.mp4")
