"""What a part of a table costs: the same images in many parts, and in one.

    python tests/benchmarks/small_parts.py [parts] [images per part] [tars | models]

With ``tars``, the images are in that many tars instead, whose parts have the default size. With
``models``, aesthetics and topics are also scored. CPU time is that of all processes.
"""

import sys
import tarfile
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import psutil
from PIL import Image
from skimage import data

from nextscale.infra.cluster import session
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.engine.table import Table, materialize
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.run import curate

SIDE = 256


def write_images(folder: Path, num_images: int) -> None:
    """Write different crops of a photograph."""
    rng = np.random.default_rng(0)
    for number in range(num_images):
        top, left = rng.integers(0, 512 - SIDE, 2)
        crop = data.astronaut()[top : top + SIDE, left : left + SIDE]
        Image.fromarray(crop).save(folder / f"{number:06d}.jpg", quality=90)
        (folder / f"{number:06d}.txt").write_text(f"Crop {number} of a photograph.")


def write_tars(images: Path, folder: Path, per_tar: int) -> None:
    """Write the images and their captions into tars."""
    folder.mkdir()
    files = sorted(images.iterdir())  # an image and its caption have neighbouring names
    for number, start in enumerate(range(0, len(files), 2 * per_tar)):
        with tarfile.open(folder / f"{number:05d}.tar", "w") as tar:
            for file in files[start : start + 2 * per_tar]:
                tar.add(file, file.name)


def cpu_s() -> float:
    """Return the CPU time of this process and of all processes below it."""
    root = psutil.Process()
    return sum(sum(process.cpu_times()[:4]) for process in (root, *root.children(recursive=True)))


def run(source: dict[str, Any], workspace: str, operators: list[str]) -> Counter[str]:
    """Create all tables up to the documents. Returns the CPU time of each."""
    pool = {"workers": 2}
    recipe = build_recipe(
        {
            "dataset": "crops",
            "workspace": workspace,
            "sources": [{"name": "crops", **source}],
            "scores": [{"name": "heuristics", "operators": operators, "pool": pool}],
            "decide": {"rules": [{"name": "clear", "keep": "clarity > 0"}]},
            "captions": {"pool": pool},
            "documents": {"pool": pool, "level": 256},
        }
    )
    times: Counter[str] = Counter()

    def measured(storage: Storage, table: Table) -> TableRecord:
        before_s = cpu_s()
        record = materialize(storage, table)
        times[table.table] += cpu_s() - before_s
        return record

    curate(recipe, measured)
    return times


def main(num_parts: int = 374, per_part: int = 8, kind: str = "folder") -> None:
    num_images = num_parts * per_part
    with tempfile.TemporaryDirectory() as folder, session(num_cpus=2):
        images = Path(folder, "images")
        images.mkdir()
        write_images(images, num_images)
        one: dict[str, Any] = {"kind": "folder", "path": str(images), "part_rows": num_images}
        many = one | {"part_rows": per_part}
        if kind == "tars":
            one, many = ({"kind": "webdataset", "path": f"{folder}/{n}"} for n in ("one", "many"))
            write_tars(images, Path(one["path"]), num_images)
            write_tars(images, Path(many["path"]), per_part)
        operators = ["clarity", "aesthetics", "topics"] if kind == "models" else ["clarity"]
        run(one, f"{folder}/warm", operators)  # starts the workers
        before_s = time.perf_counter()
        whole = run(one, f"{folder}/whole", operators)
        whole_s = time.perf_counter() - before_s
        parts = run(many, f"{folder}/parts", operators)
        parts_s = time.perf_counter() - before_s - whole_s
    for table, seconds in parts.items():
        print(f"{table:<28} {whole[table]:>7.1f} s {seconds:>7.1f} s CPU")
    ratio = parts.total() / whole.total()
    name = "tar" if kind == "tars" else "part"
    print(
        f"{num_images:,} images in {num_parts} {name}s: {ratio:.2f} of the CPU time of one {name},"
    )
    print(f"{parts_s / whole_s:.2f} of its time ({whole_s:.1f} s)")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:3]), *sys.argv[3:])
