"""Time of an update after a dataset has grown by 1%, compared with its first run.

    python -m benchmarks.growth [images] [workers] [tokenizer]

The images are crops of photographs, and the recipe goes from the folder to packs. The tokenizer
takes nine tenths of the time without a GPU. With `small`, it has few channels and random weights,
so that many images can be processed, and everything else has a larger share. Both runs are in one
Ray session, which takes a few seconds to start once. At the end, an update without changes is
compared with listing the files of a folder, for 100 times as many (empty) files, or a million.
"""

import io
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
from PIL import Image

from nextscale.examples.demo.photographs import read_photographs
from nextscale.infra.cluster import session
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.run import curate
from nextscale.pipelines.sources.index import index_phase, list_source
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.stages.extract_codes.token_tables import token_phases
from nextscale.tokenize_offline import checkpoint
from nextscale.tokenize_offline.model.settings import TokenizerSettings
from nextscale.tokenize_offline.model.tokenizer import Tokenizer
from tests.pipelines.projects import stored_pack_table

SIDE = 272


def write_images(folder: Path, photographs: list[np.ndarray], first: int, last: int) -> None:
    """Write different crops, with a caption each."""
    for number in range(first, last):
        draw = np.random.default_rng(number)
        photo = photographs[number % len(photographs)]
        top, left = (int(draw.integers(0, size - SIDE)) for size in photo.shape[:2])
        crop = photo[top : top + SIDE, left : left + SIDE]
        Image.fromarray(crop).save(folder / f"{number:07d}.jpg", quality=90)
        (folder / f"{number:07d}.txt").write_text(f"Crop {number} of a photograph.")


def write_small_tokenizer(path: Path) -> None:
    settings = TokenizerSettings(
        num_codes=256,
        encoder_channels=(8, 8, 8),
        decoder_channels=(8, 8, 8),
        semantic_channels=(8, 8),
    )
    checkpoint.save(Tokenizer(settings), path)


def update(recipe: Recipe) -> tuple[float, dict[str, int]]:
    """Update all tables. Returns the duration and the rows that each phase has computed."""
    storage = recipe.storage
    storage.remove("runs")
    started = time.perf_counter()
    documents = curate(recipe)
    tokens = [materialize(storage, phase) for phase in token_phases(recipe, documents)]
    materialize(storage, stored_pack_table(recipe, *tokens))
    duration_s = time.perf_counter() - started
    records = [storage.read_json(f"runs/{name}") for name in storage.names("runs")]
    return duration_s, {r["table"]: r["rows_computed"] for r in records if "rows_computed" in r}


def compare_with_listing(folder: Path, num_files: int) -> None:
    """Print the time of listing a source, and of an update that finds no changes."""
    for number in range(num_files):
        if number % 1000 == 0:
            (folder / f"files/{number // 1000:05d}").mkdir(parents=True)
        (folder / f"files/{number // 1000:05d}/{number:08d}.jpg").touch()
    source = Source(name="files", kind="folder", path=str(folder / "files"))
    storage = Storage(str(folder / "listed"))
    for _ in range(2):  # the first update indexes the files
        started = time.perf_counter()
        entries = list_source(source)
        listed = time.perf_counter()
        materialize(storage, index_phase(storage, source, entries))
        updated = time.perf_counter()
    ratio = (updated - started) / (listed - started)
    print(
        f"listing {num_files:,} files: {listed - started:.2f} s; an update takes {ratio:.2f} of it"
    )


def main(num_images: int = 3000, workers: int = 2, tokenizer: str = "") -> None:
    images = (Image.open(io.BytesIO(photo.read())) for photo in read_photographs())
    photographs = [np.asarray(image.convert("RGB")) for image in images if min(image.size) > SIDE]
    pool = {"workers": workers}
    with tempfile.TemporaryDirectory() as folder, session(num_cpus=workers):
        source = Path(folder, "images")
        source.mkdir()
        weights = Path(folder, "small.safetensors") if tokenizer == "small" else ""
        if weights:
            write_small_tokenizer(weights)
        recipe = build_recipe(
            {
                "dataset": "crops",
                "workspace": f"{folder}/workspace",
                "sources": [{"name": "crops", "kind": "folder", "path": str(source)}],
                "scores": [{"name": "heuristics", "operators": ["clarity"], "pool": pool}],
                "decide": {"rules": [{"name": "clear", "keep": "clarity > 0"}]},
                "documents": {"pool": pool},
                "tokenizer": {"use": "nextscale", "weights": str(weights)},
                "tokenize": {"pool": pool},
                "pack": {},
            }
        )
        write_images(source, photographs, 0, num_images)
        first_s, computed = update(recipe)
        print(f"first run: {num_images:,} images in {first_s:.1f} s; computed {computed}")
        nothing_s, computed = update(recipe)
        print(f"no change: {nothing_s:.2f} s, {nothing_s / first_s:.4f} of the first run")
        write_images(source, photographs, num_images, num_images * 101 // 100)
        more_s, computed = update(recipe)
        print(f"1% more images: {more_s:.1f} s, {more_s / first_s:.3f} of it; computed {computed}")
        compare_with_listing(Path(folder), min(100 * num_images, 1_000_000))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:3]), *sys.argv[3:])
