"""What a night with 12 new images costs for each image that was there before (Linux).

    python -m benchmarks.growth [images in a tar]

The paper's recipe packs one tar of tiny images and then three, with the command for every night of
docs/guides/lifecycle.md. The difference between the nights after them is the old images' cost.
All of it runs in one process, which counts its bytes. The networks are the stubs of `web_scale`,
captions are given, and one topic has half of the images, so that resampling moves its quota.
"""

import logging
import os
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import psutil
import yaml
from numpy.typing import NDArray

import nextscale
from benchmarks.web_scale import shards, stubs
from benchmarks.web_scale.measure import write_recipe
from nextscale.pipelines.engine import session

NEW_IMAGES = 12
NUM_TARS = (1, 3)
UNITS = ("CPU ms", "kB read", "kB written", "requests")


def adapt_recipe(path: Path) -> None:
    """Let the recipe run without a server, give each tar its own part, and skew the topics."""
    recipe = yaml.safe_load(path.read_text(encoding="utf-8"))
    recipe["sources"][0]["part_files"] = 1
    recipe["captions"] = {"operator": {"engine": "given"}}
    recipe["decide"]["balance"]["by"] = "least(right(caption, 1), '5')"
    recipe["pack"] = {"packing": {"tokens_per_pack": 1024}, "outdated": "remove"}
    path.write_text(yaml.safe_dump(recipe), encoding="utf-8")


def read_totals(folder: Path) -> NDArray[np.float64]:
    """Return what this process has used so far, in the `UNITS`. DuckDB's requests are missing."""
    counters = psutil.Process().io_counters()
    counts = stubs.read_counts(folder)
    requests = counts.get("requests", 0) + counts.get("source_requests", 0)
    kilobytes = counters.read_chars / 1000, counters.write_chars / 1000
    return np.array([1000 * time.process_time(), *kilobytes, requests])


def measure_run(recipe: Path) -> NDArray[np.float64]:
    """Pack the recipe, and return what this has used."""
    before = read_totals(recipe.parent)
    nextscale.run(recipe, "pack", num_cpus=1)
    return read_totals(recipe.parent) - before


def print_row(label: str, amounts: NDArray[np.float64]) -> None:
    print(f"{label:<36}" + "".join(f"{amount:12,.2f}" for amount in amounts))


def main(tar_rows: int = 4500) -> None:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "data").mkdir()
        os.environ[stubs.FOLDER_VARIABLE] = name
        stubs.for_tiny_images()
        session.MIN_SECONDS = float("inf")
        logging.getLogger("nextscale").setLevel(logging.ERROR)
        recipe = write_recipe(folder, "tiny", url="")
        adapt_recipe(recipe)
        draw = shards.tiny_images()
        num_rows = 0

        def add_tar(size: int) -> None:
            nonlocal num_rows
            path = folder / f"data/{num_rows:09d}.tar"
            shards.write_tar(path, range(num_rows, num_rows + size), draw)
            num_rows += size

        print(" " * 36 + "".join(f"{unit:>12}" for unit in UNITS))
        nights = []
        for num_tars in NUM_TARS:
            num_added = num_tars - num_rows // tar_rows
            for _ in range(num_added):
                add_tar(tar_rows)
            print_row("a first run, for each image", measure_run(recipe) / (num_added * tar_rows))
            print_row(f"no change, with {num_rows:,} images", measure_run(recipe))
            add_tar(NEW_IMAGES)
            nights.append(measure_run(recipe))
            print_row(f"a night with {NEW_IMAGES} new images", nights[-1])

        num_old = (NUM_TARS[1] - NUM_TARS[0]) * tar_rows
        print_row("a night, for each old image", (nights[1] - nights[0]) / num_old)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
