"""Images of one coloured shape at a named position, and a rule that reads them from pixels."""

import itertools
import random
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageDraw

from nextscale.infra.image.pixels import Pixels, resize_crop

SIZE = 128  # pixels
BACKGROUND = (128, 128, 128)
COLOURS = {
    "red": (220, 30, 30),
    "green": (30, 180, 50),
    "blue": (30, 60, 220),
    "yellow": (240, 220, 40),
    "white": (250, 250, 250),
    "black": (10, 10, 10),
}
SHAPES = ("circle", "square", "triangle")
POSITIONS = {"left": (32, 64), "right": (96, 64), "top": (64, 32), "bottom": (64, 96)}  # x, y
UNSEEN = {("red", "triangle"), ("blue", "circle"), ("yellow", "square")}  # not in any image
_MIN_AREA = 125  # pixels of an object, which has about 1,500


class Scene(NamedTuple):
    """What an image shows."""

    colour: str
    shape: str
    position: str

    @property
    def caption(self) -> str:
        preposition = "on" if self.position in ("left", "right") else "at"
        return f"a {self.colour} {self.shape} {preposition} the {self.position}"


SCENES = [Scene(*words) for words in itertools.product(COLOURS, SHAPES, POSITIONS)]
SEEN = [scene for scene in SCENES if scene[:2] not in UNSEEN]
# The bundled tokenizer loses the other colours at level 64.
PLAIN = [scene for scene in SEEN if scene.colour in ("red", "blue", "white", "black")]


def draw(scene: Scene, rng: random.Random) -> Pixels:
    """Return an image [SIZE, SIZE, 3] of a scene, with a random offset and size."""
    x, y = (centre + rng.uniform(-4, 4) for centre in POSITIONS[scene.position])
    coverage = _coverage(scene.shape, x, y, rng.uniform(21, 26))[..., None]
    mixed = coverage * COLOURS[scene.colour] + (1 - coverage) * BACKGROUND
    pixels: Pixels = mixed.round().astype(np.uint8)
    return pixels


def _coverage(shape: str, x: float, y: float, radius: float) -> NDArray[np.float64]:
    """Return the fraction of each pixel that a shape covers, [SIZE, SIZE]."""
    factor = 4  # for smooth edges
    mask = Image.new("L", (factor * SIZE, factor * SIZE))
    x = factor * x
    y = factor * y
    r = factor * radius
    pen = ImageDraw.Draw(mask)
    if shape == "circle":
        pen.circle((x, y), r, fill=255)
    elif shape == "square":
        pen.rectangle((x - 0.9 * r, y - 0.9 * r, x + 0.9 * r, y + 0.9 * r), fill=255)
    else:
        pen.polygon([(x, y - r), (x - r, y + r), (x + r, y + r)], fill=255)
    return np.asarray(mask.reduce(factor)) / 255


def write_shapes(
    folder: str | Path, images_per_scene: int, scenes: Sequence[Scene] = SEEN, shuffled: float = 0.0
) -> None:
    """Write images with their captions, unless they exist.

    The share ``shuffled`` of the images has the caption of a random scene.
    """
    Path(folder).mkdir(parents=True, exist_ok=True)
    for number, scene in enumerate([*scenes] * images_per_scene):
        caption = Path(folder) / f"{number:05}.txt"
        rng = random.Random(number)
        if not caption.exists():
            Image.fromarray(draw(scene, rng)).save(caption.with_suffix(".png"))
            described = rng.choice(scenes) if rng.random() < shuffled else scene
            caption.write_text(described.caption, encoding="utf-8")


def recognise(image: Pixels) -> Scene:
    """Return what an image shows, or empty words if it has no object.

    The object consists of the pixels that are nearest to the most frequent of the colours. Its
    shape is the one with the same area and centroid that overlaps it most.
    """
    palette = np.array([BACKGROUND, *COLOURS.values()])
    nearest = np.square(resize_crop(image, SIZE, SIZE)[0][:, :, None] - palette).sum(-1).argmin(-1)
    areas = np.bincount(nearest.ravel(), minlength=len(palette))[1:]
    if areas.max() < _MIN_AREA:
        return Scene("", "", "")
    mask = nearest == areas.argmax() + 1
    centroid = np.argwhere(mask).mean(axis=0)[::-1] + 0.5

    def overlap(shape: str) -> float:
        model = _coverage(shape, SIZE / 2, SIZE / 2, SIZE / 4) > 0.5
        scale = np.sqrt(mask.sum() / model.sum())
        x, y = centroid - scale * (np.argwhere(model).mean(axis=0)[::-1] + 0.5 - SIZE / 2)
        ideal = _coverage(shape, x, y, scale * SIZE / 4) > 0.5
        return float((mask & ideal).sum() / (mask | ideal).sum())

    position = min(POSITIONS, key=lambda name: float(np.linalg.norm(centroid - POSITIONS[name])))
    return Scene(list(COLOURS)[areas.argmax()], max(SHAPES, key=overlap), position)


def check(images: Sequence[Pixels], prompts: Sequence[str]) -> dict[str, list[bool]]:
    """Return whether each image has the colour, the shape and the position of its prompt."""
    pairs = [(recognise(image), text.split()) for image, text in zip(images, prompts, strict=True)]
    right = {name: [getattr(s, name) in words for s, words in pairs] for name in Scene._fields}
    both = list(map(all, zip(right["colour"], right["position"], strict=True)))
    every = list(map(all, zip(*right.values(), strict=True)))
    return right | {"colour_and_position": both, "all_right": every}
