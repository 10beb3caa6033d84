"""The CPU time of nights with 12 new images, in a dataset with many old ones.

    python -m benchmarks.night FOLDER [old images] [nights]

The recipe has duplicates, a rule with `top` and resampling, but no networks, so that the first run
is short. FOLDER keeps its result, and another version of nextscale can continue in a copy.
"""

import json
import logging
import sys
import time
from pathlib import Path

import nextscale
from benchmarks.web_scale import shards
from nextscale.pipelines.engine import session

NEW_IMAGES = 12
RECIPE = {
    "dataset": "night",
    "workspace": "workspace",
    "sources": [{"name": "night", "kind": "webdataset", "path": "data", "part_files": 1}],
    "scores": [{"name": "hashes", "operators": ["perceptual_hash"]}],
    "duplicates": {},
    "decide": {
        "rules": [
            {"name": "duplicate", "keep": "NOT (exact_duplicate OR perceptual_duplicate)"},
            {"name": "detail", "top": 0.7, "by": "file_bytes"},
        ],
        "balance": {"by": "least(right(caption, 1), '5')", "cap": 12_000},
    },
    "documents": {"level": 64},
    "tokenizer": "nextscale.examples.own_tokenizer:Mosaic",
    "tokenize": {},
    "pack": {"packing": {"tokens_per_pack": 1024}, "outdated": "remove"},
}


def measure_run(label: str, recipe: Path) -> None:
    started_s = time.process_time()
    nextscale.run(recipe, "pack", num_cpus=1, yes=True)
    print(f"{label:<32}{time.process_time() - started_s:8.2f} CPU s", flush=True)


def main(folder: Path, num_images: int = 100_000, num_nights: int = 3) -> None:
    session.MIN_SECONDS = float("inf")  # One process does all the work, and counts its time.
    logging.getLogger("nextscale").setLevel(logging.ERROR)
    draw = shards.tiny_images()
    recipe = folder / "night.yaml"
    if not recipe.exists():
        shards.write_shards(folder / "data", num_images, draw)
        recipe.write_text(json.dumps(RECIPE), encoding="utf-8")
    measure_run("the first run", recipe)

    for _ in range(num_nights):
        first = num_images + NEW_IMAGES * len(list(folder.glob("data/night-*")))
        shards.write_tar(folder / f"data/night-{first}.tar", range(first, first + NEW_IMAGES), draw)
        measure_run(f"a night with {NEW_IMAGES} new images", recipe)


if __name__ == "__main__":
    main(Path(sys.argv[1]), *map(int, sys.argv[2:]))
