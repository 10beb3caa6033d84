"""Compare the image starter's decisions with images.csv, and with faults that are planted.

Each row has an image's `type`, and the label `good` or a fault. Images with the same `subject` are
different shots of one subject, charts of one style, or colour variants. Every second good image
gets its specific caption, and the others get a general one, as is usual for fine-tuning.

Intervals treat the images as independent, so they understate how much other sources may differ.
"""

import csv
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pandas as pd
from PIL import Image, ImageOps

import nextscale
from benchmarks.quality.checkouts import PublicFile
from benchmarks.quality.results import Result, count
from nextscale.infra.image.pixels import decode
from tests.operators.image.altered_images import crop, tile_watermark

LABELS = Path(__file__).with_suffix(".csv")
GENERAL_CAPTIONS = {
    "photo": "a photo in the style of ohwx",
    "product": "product photo on a white background",
    "painting": "a painting in the style of ohwx",
    "illustration": "an illustration, high quality",
    "pixel_art": "pixel art, retro game style",
    "text": "an image with text in it",
}
FAULT_TARGETS = {"watermark": "at least 80%", "shaken": "at least 75%", "frame": "", "collage": ""}
COPY_RULES = {"duplicate", "crop"}
PLANTED_PER_TYPE = 10


class Labelled(NamedTuple):
    file: Path
    repository: str
    type: str
    label: str
    subject: str
    caption: str


def measure(checkouts: Path, work: Path, split: str) -> list[Result]:
    """Curate the images of a split in the folder ``work``, first alone and then with faults."""
    folder = work / "images"
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    images = copy_images(checkouts, folder, split)
    dataset = create_starter(folder)
    return measure_real(dataset, images) + measure_planted(dataset, images)


def create_starter(folder: Path) -> nextscale.Dataset:
    """Write a new starter for the images of a folder, beside that folder."""
    recipe = folder.with_suffix(".yaml")
    recipe.unlink(missing_ok=True)
    return nextscale.init("images", str(folder), output=recipe, captions=False)


def copy_labelled(
    labels: Path, checkouts: Path, folder: Path, split: str, prefix: str = ""
) -> None:
    """Fill a folder with only the files of a split, named by ``prefix`` and their label."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    for number, row in pd.read_csv(labels, dtype=str).query("split == @split").iterrows():
        data = PublicFile(checkouts, row.repository, row.commit, row.path).read()
        (folder / f"{prefix}{row.label}-{number}{Path(row.path).suffix}").write_bytes(data)


def copy_images(checkouts: Path, folder: Path, split: str) -> list[Labelled]:
    """Write the images of a split and their captions to a folder."""
    images = []
    for number, row in enumerate(csv.DictReader(LABELS.read_text(encoding="utf-8").splitlines())):
        if row["split"] != split:
            continue
        source = PublicFile(checkouts, row["repository"], row["commit"], row["path"])
        file = folder / f"{number:04d}{Path(source.path).suffix}"
        file.write_bytes(source.read())
        is_specific = row["caption"] and number % 2
        caption = row["caption"] if is_specific else GENERAL_CAPTIONS[row["type"]]
        file.with_suffix(".txt").write_text(caption, encoding="utf-8")
        images.append(Labelled(file, *(row[name] for name in Labelled._fields[1:])))
    return images


def curate(dataset: nextscale.Dataset) -> dict[str, set[str]]:
    """Update a dataset, and return all reasons against each file. A kept file has none."""
    dataset.curate()
    rows = dataset.sql(
        "SELECT key, list_distinct(list_append(failed_rules, reason)) AS reasons FROM results"
    )
    return {key: set(reasons) for key, reasons in zip(rows.key, rows.reasons, strict=True)}


def measure_real(dataset: nextscale.Dataset, images: Sequence[Labelled]) -> list[Result]:
    """Return how many good and faulty images are rejected."""
    reasons = curate(dataset)
    good = {image: reasons[image.file.name] for image in images if image.label == "good"}
    results = [count("good images lost", good.values(), "at most 5%")]
    for type_ in GENERAL_CAPTIONS:
        lost = [good[image] for image in good if image.type == type_]
        results.append(count(f"good images lost: {type_}", lost, "at most 10%"))
    as_ruined = ["ruined_tones" in names for names in good.values()]
    results.append(count("good images lost as `ruined_tones`", as_ruined, "at most 0.5%"))
    as_copies = [COPY_RULES & good[image] for image in good if image.subject]
    results.append(count("shots, charts and variants lost as copies", as_copies, "none"))
    for label, target in FAULT_TARGETS.items():
        rejected = [reasons[image.file.name] for image in images if image.label == label]
        results.append(count(f"real `{label}` rejected", rejected, target))
    return results


def measure_planted(dataset: nextscale.Dataset, images: Sequence[Labelled]) -> list[Result]:
    """Add watermarks, copies and wrong captions for some good images, and count the detections."""
    rng = np.random.default_rng(0)
    good = [images[i] for i in rng.permutation(len(images)) if images[i].label == "good"]
    marked: dict[str, list[str]] = {}
    pairs = []
    swapped = []
    for type_ in GENERAL_CAPTIONS:
        of_type = [image for image in good if image.type == type_]
        for image in of_type[:PLANTED_PER_TYPE]:
            original = read(image)
            # White text would be invisible on a white page or background.
            colour = "grey" if np.median(original) > 200 else "white"
            name = save_altered(image, "tiled", tile_watermark(original, rng, colour))
            marked.setdefault(type_, []).append(name)
            unrelated = [other for other in good if other.repository != image.repository]
            caption = unrelated[rng.integers(len(unrelated))].caption
            image.file.with_suffix(".txt").write_text(caption, encoding="utf-8")
            swapped.append(image.file.name)

        for number, image in enumerate(of_type[PLANTED_PER_TYPE : 2 * PLANTED_PER_TYPE]):
            copy = ImageOps.mirror(read(image)) if number % 2 else crop(read(image), rng)
            if min(copy.size) >= 256:  # A smaller crop would be rejected for its size.
                pairs.append((image.file.name, save_altered(image, "copy", copy)))

    reasons = curate(dataset)
    results = []
    for type_, names in marked.items():
        rejected = [reasons[name] - COPY_RULES - {"wrong_caption"} for name in names]
        results.append(count(f"tiled watermarks rejected: {type_}", rejected, "at least 90%"))
    found = [COPY_RULES & (reasons[first] | reasons[second]) for first, second in pairs]
    results.append(count("cropped or mirrored copies found", found, "at least 90%"))
    wrong = ["wrong_caption" in reasons[name] for name in swapped]
    results.append(count("swapped captions rejected", wrong, "at least 90%"))
    return results


def read(image: Labelled) -> Image.Image:
    return Image.fromarray(decode(image.file.read_bytes(), 768).rgb)


def save_altered(original: Labelled, fault: str, altered: Image.Image) -> str:
    """Save an image next to its original, with a general caption, and return the file's name."""
    file = original.file.with_name(f"{original.file.stem}_{fault}.jpg")
    altered.save(file, quality=88)
    file.with_suffix(".txt").write_text(GENERAL_CAPTIONS[original.type], encoding="utf-8")
    return file.name
