"""Export JPEGs in the format `folder`, against a loop that copies them and writes their captions.

python -m benchmarks.export PHOTOS WORK [NUM_IMAGES]
"""

import itertools
import shutil
import statistics
import sys
import time
from pathlib import Path

import nextscale
from nextscale.infra.image.portable import copy_portable
from nextscale.pipelines.export.export import export_dataset

REPEATS = 3


def plain_loop(captions: dict[Path, str], folder: Path) -> None:
    folder.mkdir()
    for path, caption in captions.items():
        shutil.copy(path, folder / path.name)
        (folder / path.with_suffix(".txt").name).write_text(caption)


def main(photos: str, work: str, num_images: str = "10000") -> None:
    source, output = Path(work, "source"), Path(work, "output")
    files = sorted(Path(photos).glob("*.[jJ]*[gG]"))
    ordinary = [path for path in files if copy_portable(path.read_bytes())]
    print(f"{len(files) - len(ordinary)} of {len(files)} photographs need a conversion: left out")
    originals = itertools.cycle(ordinary)
    captions = {source / f"{n:06}.jpg": f"Photograph number {n}." for n in range(int(num_images))}
    if not source.exists():
        source.mkdir(parents=True)
        for (path, caption), original in zip(captions.items(), originals, strict=False):
            shutil.copy(original, path)
            path.with_suffix(".txt").write_text(caption)
    recipe = nextscale.ImageRecipe(
        dataset="photos",
        workspace=Path(work, "workspace"),
        sources=[{"name": "mine", "kind": "folder", "path": str(source)}],
        scores=[],
        documents={"level": 64},
    )
    nextscale.open(recipe).curate()
    runs = {
        "plain loop": lambda: plain_loop(captions, output),
        "export": lambda: export_dataset(recipe, "folder", output=output),
    }
    seconds: dict[str, list[tuple[float, float]]] = {name: [] for name in runs}
    for name, run in [*runs.items()] * REPEATS:
        shutil.rmtree(output, ignore_errors=True)
        wall_s, cpu_s = time.perf_counter(), time.process_time()
        run()
        seconds[name].append((time.perf_counter() - wall_s, time.process_time() - cpu_s))
    for index, clock in enumerate(("wall", "CPU")):
        loop, export = (statistics.median(run[index] for run in seconds[name]) for name in runs)
        print(f"{clock}: loop {loop:.2f} s, export {export:.2f} s, ratio {export / loop:.2f}")


if __name__ == "__main__":
    main(*sys.argv[1:])
