"""Write the images of the ablations as WebDataset shards, and calibrate their codes."""

import io
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

import webdataset
from PIL import Image

from benchmarks.ablations import fashion
from benchmarks.ablations.fashion import FOLDER
from benchmarks.ablations.pixel_codes import write_calibration
from nextscale.infra.image.pixels import Pixels

NUM_CALIBRATED = 400  # The codes are fitted to the first images.


def garment_examples(data: Path) -> Iterator[tuple[Pixels, str]]:
    """Yield the 60,000 photographs [64, 64, 3] of the training split, with their captions."""
    for photograph, label in zip(*fashion.read_split(data, "train"), strict=True):
        yield fashion.enlarge(photograph), fashion.CAPTIONS[label]


def write_garments(data: Path) -> None:
    """Write the folder of shards and the calibration of their codes, unless they exist."""
    calibration = FOLDER / "garments.safetensors"
    if calibration.exists():  # It is written last.
        return

    folder = FOLDER / "garments-images"
    folder.mkdir(parents=True, exist_ok=True)
    with webdataset.ShardWriter(f"{folder}/%02d.tar", maxcount=10_000, verbose=0) as shards:
        for number, (image, caption) in enumerate(garment_examples(data)):
            png = io.BytesIO()
            Image.fromarray(image).save(png, "PNG", compress_level=1)
            shards.write({"__key__": f"{number:05}", "png": png.getvalue(), "txt": caption})

    unfinished = calibration.with_suffix(".unfinished")
    first_images = [image for image, _ in islice(garment_examples(data), NUM_CALIBRATED)]
    write_calibration(unfinished, first_images)
    unfinished.replace(calibration)
