"""Load portable files as trainers do, in a process without our plugins and settings."""

import subprocess
import sys

import numpy as np

from nextscale.infra.image import portable
from nextscale.infra.image.pixels import DecodeError, decode
from nextscale.operators.image.original_image import OriginalImage

# Prints the files that differ from their arrays.
TRAINER = """
import pathlib, sys, cv2, numpy as np
from PIL import Image, ImageOps
for path in sorted(pathlib.Path(sys.argv[1]).glob("*.image")):
    expected, image = np.load(path.with_suffix(".npy")), Image.open(path)
    tolerance = 5 if path.stem.endswith("lossy") else 0
    for name, rgb in (
        ("Pillow", image.convert("RGB")),
        ("turned", ImageOps.exif_transpose(image).convert("RGB")),
        ("OpenCV", cv2.imread(str(path), cv2.IMREAD_COLOR_RGB)),
    ):
        if np.shape(rgb) != expected.shape:
            print(path.name, name, np.shape(rgb))
        elif (error := cv2.absdiff(np.asarray(rgb), expected).mean()) > tolerance:
            print(path.name, name, error)
    assert image.format in ("JPEG", "PNG", "WEBP")
"""


def differences_in_trainer(files, folder):
    """Return how many files we decode, and the differences of their portable files."""
    count = 0
    for name, data in files:
        try:
            decoded = decode(data, max_pixels=8_000_000)
        except DecodeError:
            continue
        image = OriginalImage().of_file(data)
        count = count + 1
        assert (image["width"], image["height"]) == (decoded.width, decoded.height), name
        assert portable.copy_portable(image["image"]).data == image["image"], name
        is_lossy = image["image"][:2] == b"\xff\xd8" and not portable.copy_portable(data)
        stem = f"{count}_{name[:40].replace('.', '_')}{'_lossy' * is_lossy}"
        (folder / f"{stem}.image").write_bytes(image["image"])
        np.save(folder / f"{stem}.npy", decoded.rgb)
    command = [sys.executable, "-I", "-W", "error", "-c", TRAINER, folder]
    return count, subprocess.check_output(command, text=True).splitlines()
