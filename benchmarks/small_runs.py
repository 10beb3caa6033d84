"""CPU seconds of small runs in all processes, compared with an earlier checkout and a plain loop.

    python -m benchmarks.small_runs FOLDER_OF_JPEGS EARLIER_CHECKOUT

Both checkouts curate all images with the offline starter. Then a run without changes and one with
another threshold are measured. Finally, 10 images go from a folder to packs, and through a loop
that calls the same operators, decodes each image once, and cannot resume.
"""

import io
import os
import resource
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import psutil

CHECKOUT = Path(__file__).parents[1]
REPEATS = 3
START_RAY = """
import ray
from nextscale.infra.cluster import session
with session(num_cpus=1):
    ray.data.range(1).map(lambda row: __import__("torch") and row).take()
"""


def measure(checkout: Path, folder: Path, *arguments: str) -> float:
    """Return the CPU seconds of Python with these arguments, and of all of its children."""
    before, seconds = resource.getrusage(resource.RUSAGE_CHILDREN), {}
    variables = os.environ | {"PYTHONPATH": str(checkout.parent), "OMP_NUM_THREADS": "1"}
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    root = psutil.Popen([sys.executable, *arguments], cwd=folder, env=variables, **quiet)
    while root.poll() is None:  # Ray does not wait for all of its children
        with suppress(psutil.Error):
            for process in (root, *root.children(recursive=True)):
                seconds[process.pid] = sum(process.cpu_times()[:2])
        time.sleep(0.3)
    assert not root.returncode, f"{arguments} has failed"
    waited_s = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - sum(before[:2])
    return max(waited_s, sum(seconds.values()))


def command(checkout: Path, folder: Path, *arguments: str) -> float:
    module = "nextscale" if (checkout / "__main__.py").exists() else "nextscale.pipelines.cli"
    return measure(checkout, folder, "-m", module, *arguments)


def create_project(checkout: Path, folder: Path, photos: list[Path]) -> None:
    (folder / "source").mkdir(parents=True)
    for number, path in enumerate(photos):
        shutil.copy(path, folder / f"source/{number:06d}.jpg")
        (folder / f"source/{number:06d}.txt").write_text("A photo of a thing.")
    command(checkout, folder, "init", "images", "source", "--offline")


def measure_updates(checkout: Path, folder: Path, photos: list[Path]) -> tuple[float, float]:
    """Return the smallest seconds of runs without changes, and of runs with a higher threshold."""
    create_project(checkout, folder, photos)
    recipe, curate = folder / "images.yaml", ("curate", "images.yaml", "--num-cpus", "1")
    command(checkout, folder, *curate)
    text, unchanged, changed = recipe.read_text(), [], []
    assert "aesthetic > 3.9" in text
    for number in range(REPEATS):
        unchanged.append(command(checkout, folder, *curate))
        recipe.write_text(text.replace("aesthetic > 3.9", f"aesthetic > 4.{4 + number}"))
        changed.append(command(checkout, folder, *curate))
    return min(unchanged), min(changed)


def plain_loop() -> None:
    """Score, decide, deduplicate, tokenize and pack the images of the current folder."""
    import numpy as np
    import pyarrow as pa
    import pyarrow.parquet as pq

    from nextscale.infra.image.pixels import from_struct, resize_crop
    from nextscale.infra.schema import ERROR_TYPE
    from nextscale.infra.sequence.paper_schedules import PAPER
    from nextscale.operators.operator import apply
    from nextscale.pipelines.recipes.images import ImageRecipe
    from nextscale.pipelines.recipes.load import load_recipe
    from nextscale.tokenize_offline import checkpoint, text
    from nextscale.tokenize_offline.codes import extract
    from nextscale.tokenize_offline.correction import Correction

    recipe = load_recipe("images.yaml")
    assert isinstance(recipe, ImageRecipe)
    cheap, models = (group.operators for group in recipe.scores)
    network, words = checkpoint.load("", "cpu"), text.load("")
    paths = sorted(Path("source").glob("*.jpg"))
    columns = {
        "sample_id": [path.name for path in paths],
        "bytes": pa.array([path.read_bytes() for path in paths], pa.large_binary()),
        "caption": [path.with_suffix(".txt").read_text() for path in paths],
    }
    rows = pa.table(columns | {"error": pa.nulls(len(paths), ERROR_TYPE)})
    for operator in (recipe.probe, *cheap):
        rows = apply(operator, rows)
    rows = rows.filter(np.minimum(rows["width"].to_numpy(), rows["height"].to_numpy()) >= 256)
    for operator in models:
        rows = apply(operator, rows)
    scores = rows.drop_columns(["bytes", "image", "thumbnail"])
    pq.write_table(scores, "plain.parquet")
    hashes: list[int] = []
    arrays = []
    for row, rgb in zip(scores.to_pylist(), from_struct(rows["image"]), strict=True):
        is_copy = any((row["phash"] ^ other).bit_count() <= 4 for other in hashes)
        if rgb is None or row["clarity"] <= 0.3 or row["aesthetic"] <= 4.3 or is_copy:
            continue
        hashes.append(row["phash"])
        schedule = PAPER.nearest(row["height"], row["width"], 256)
        image = resize_crop(rgb, *PAPER.image_size(schedule))[0]
        codes = extract(network, [image], [row["sample_id"]], schedule, Correction())
        arrays += [np.array(words.encode(row["caption"])), codes.input_codes, codes.target_codes]
    with tarfile.open("plain.tar", "w") as tar:
        np.savez(pack := io.BytesIO(), *arrays)
        member = tarfile.TarInfo("0.npz")
        member.size = pack.tell()
        tar.addfile(member, io.BytesIO(pack.getvalue()))


def main(source: Path, earlier: Path) -> None:
    photos = sorted(path for path in source.iterdir() if path.suffix.lower() in (".jpg", ".jpeg"))
    with tempfile.TemporaryDirectory() as name:
        old = measure_updates(earlier.resolve(), Path(name, "old"), photos)
        new = measure_updates(CHECKOUT, Path(name, "new"), photos)
        for work, old_s, new_s in zip(("no change", "a threshold"), old, new, strict=True):
            print(f"{work:<12} {new_s:5.1f} s, earlier {old_s:5.1f} s: {new_s / old_s:.2f}")
        create_project(CHECKOUT, folder := Path(name, "ten"), photos[:10])
        ours, loops = [], []
        for _ in range(REPEATS):
            ours.append(command(CHECKOUT, folder, "pack", "images.yaml"))
            loops.append(measure(CHECKOUT, folder, "-P", __file__, "loop"))
            shutil.rmtree(folder / "workspace")
        ours_s, loop_s = min(ours), min(loops)
        print(f"10 images    {ours_s:5.1f} s, a loop  {loop_s:5.1f} s: {ours_s / loop_s:.2f}")
        print(f"Ray and a worker with PyTorch {measure(CHECKOUT, folder, '-c', START_RAY):.1f} s")


if __name__ == "__main__":
    if sys.argv[1:] == ["loop"]:
        plain_loop()
    else:
        main(Path(sys.argv[1]), Path(sys.argv[2]))
