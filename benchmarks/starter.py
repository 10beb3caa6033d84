"""What the unchanged recipe of `nextscale init images` rejects, on photographs that were labelled.

    python -m benchmarks.starter FOLDER WORK [--split choose|report]

FOLDER contains the files of starter_labels.csv, in any subfolders. They are from COCO, Open Images
and ImageNet, and were labelled by eye before any score was computed. Prompts and thresholds were
chosen on the split `choose`. WORK is a new folder for the recipes and their workspaces.

    good       nothing is wrong with it
    text       a good photograph of signs, books, shops or labels
    watermark  with a watermark, a signature, a date stamp or other added text
    collage, frame, graphic (not a photograph), poor (blurred, too dark, or with wrong colours)
"""

import argparse
import csv
import shutil
import time
from collections import Counter, defaultdict
from pathlib import Path

import numpy as np
import pyarrow as pa
from PIL import Image, ImageOps

import nextscale
from nextscale.infra.image.pixels import decode
from nextscale.infra.intervals import fraction_interval
from nextscale.infra.schema import ERROR_TYPE
from tests.operators.image.altered_images import add_frame, crop, make_collage, tile_watermark

LABELS = Path(__file__).with_name("starter_labels.csv")
COPIES = ("copy", "similar")  # the rules for duplicates


def reasons_of(folder: Path) -> dict[str, str | None]:
    """Curate a folder with the starter, and return the rule that has rejected each file."""
    recipe = folder.with_suffix(".yaml")
    dataset = nextscale.init("images", str(folder), output=recipe, captions=False)
    dataset.curate()
    rows = dataset.sql("SELECT key, coalesce(reason, '') AS reason FROM results")
    return {key: reason or None for key, reason in zip(rows.key, rows.reason, strict=True)}


def print_share(name: str, reasons: list[str | None]) -> None:
    counts = Counter(filter(None, reasons))
    rejected, (low, high) = counts.total(), fraction_interval(counts.total(), len(reasons))
    by_rule = ", ".join(f"{rule} {count}" for rule, count in counts.most_common())
    share = f"{rejected / len(reasons):.1%} ({low:.1%} to {high:.1%})"
    print(f"| {name} | {rejected} of {len(reasons)} | {share} | {by_rule} |")


def read(file: Path) -> Image.Image:
    return Image.fromarray(decode(file.read_bytes(), 768).rgb)


def plant(files: list[Path], folder: Path) -> None:
    """Write altered photographs. Only the copies have their original in the folder."""
    rng = np.random.default_rng(0)
    images = (read(files[number]) for number in rng.permutation(len(files)))
    large = (image for image in images if min(image.size) >= 350)  # so that crops are not `small`
    for number in range(60):
        tile_watermark(next(images), rng).save(folder / f"tiled_{number}.jpg", quality=88)
    for number in range(40):
        kind, original = "mirrored" if number % 2 else "cropped", next(large)
        copy = ImageOps.mirror(original) if number % 2 else crop(original, rng)
        copy.save(folder / f"{kind}_{number}.jpg", quality=88)
        original.save(folder / f"original_{number}.jpg", quality=88)
    for number in range(20):
        add_frame(next(images), rng).save(folder / f"frame_{number}.jpg", quality=88)
        collage = make_collage([read(files[n]) for n in rng.permutation(len(files))[:4]], rng)
        collage.save(folder / f"collage_{number}.jpg", quality=88)


def print_costs(folder: Path) -> None:
    """Print the share of each operator of the starter in the CPU time of all."""
    recipe = nextscale.load_recipe(folder.with_suffix(".yaml"))
    files = [file.read_bytes() for file in sorted(folder.iterdir())[:32]]
    for _ in range(2):  # the first pass loads the models
        seconds = defaultdict(float)
        for group in recipe.scores:
            batch = pa.table({"bytes": files, "error": pa.nulls(len(files), ERROR_TYPE)})
            for operator in recipe.media_operators(group):
                start = time.process_time()
                batch = operator(batch)
                seconds[type(operator).__name__] += time.process_time() - start
    print(", ".join(f"{name} {s / sum(seconds.values()):.1%}" for name, s in seconds.items()))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("work", type=Path)
    parser.add_argument("--split", choices=("choose", "report"), default="report")
    arguments = parser.parse_args()
    files = {path.name: path for path in arguments.folder.rglob("*")}
    with LABELS.open() as lines:
        rows = [row for row in csv.DictReader(lines) if row["split"] == arguments.split]
    real, planted = arguments.work / "real", arguments.work / "planted"
    for folder in real, planted:
        folder.mkdir(parents=True)
    for row in rows:
        shutil.copy(files[row["file"]], real)
    plant([files[row["file"]] for row in rows if row["label"] == "good"], planted)

    groups, reasons = defaultdict(list), reasons_of(real)
    for row in rows:
        groups[row["label"]].append(reasons[row["file"]])
    groups["good or text"] = groups["good"] + groups["text"]
    reasons = reasons_of(planted)
    for name, reason in reasons.items():
        kind, number = name.split("_")
        if kind in ("cropped", "mirrored"):  # either file of a pair may stay
            pair = (reason, reasons[f"original_{number}"])
            groups[f"planted: {kind}"].append(next((r for r in pair if r in COPIES), None))
        elif kind != "original":
            groups[f"planted: {kind}"].append(reason)
    print("| images | rejected | share (95% interval) | by the rules |\n|---|---|---|---|")
    for name in sorted(groups):
        print_share(name, groups[name])
    print_costs(real)


if __name__ == "__main__":
    main()
