"""Write the images of the ablations as WebDataset shards, and calibrate their codes."""

import io
import random
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path

import webdataset
from PIL import Image

from benchmarks.ablations import fashion
from benchmarks.ablations.fashion import FOLDER
from benchmarks.ablations.pixel_codes import write_calibration
from nextscale.examples.demo import shapes
from nextscale.infra.image.pixels import Pixels, resize_crop

NUM_SHAPES = 6_500
NUM_CALIBRATED = 400  # The codes are fitted to the first images.

Examples = Iterator[tuple[Pixels, str]]
"""Images [64, 64, 3] with their captions."""


def garment_examples(data: Path) -> Examples:
    """Yield the 60,000 photographs of Fashion-MNIST's training split."""
    for photograph, label in zip(*fashion.read_split(data, "train"), strict=True):
        yield fashion.enlarge(photograph), fashion.CAPTIONS[label]


def shape_examples(num_shapes: int = NUM_SHAPES) -> Examples:
    """Yield the shapes of `make demo-model`, each with its own offset and size."""
    for number in range(num_shapes):
        rng = random.Random(number)
        scene = rng.choice(shapes.SCENES)
        image, _ = resize_crop(shapes.draw(scene, rng), fashion.LEVEL, fashion.LEVEL)
        yield image, scene.caption


def write_source(name: str, examples: Callable[[], Examples]) -> None:
    """Write the folder NAME-images and the calibration NAME.safetensors, unless they exist."""
    calibration = FOLDER / f"{name}.safetensors"
    if calibration.exists():  # It is written last.
        return

    folder = FOLDER / f"{name}-images"
    folder.mkdir(parents=True, exist_ok=True)
    with webdataset.ShardWriter(f"{folder}/%02d.tar", maxcount=10_000, verbose=0) as shards:
        for number, (image, caption) in enumerate(examples()):
            png = io.BytesIO()
            Image.fromarray(image).save(png, "PNG", compress_level=1)
            shards.write({"__key__": f"{number:05}", "png": png.getvalue(), "txt": caption})

    unfinished = calibration.with_suffix(".unfinished")
    write_calibration(unfinished, [image for image, _ in islice(examples(), NUM_CALIBRATED)])
    unfinished.replace(calibration)
