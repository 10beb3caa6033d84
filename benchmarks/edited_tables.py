"""The cost of a first run on a table, and of a second one after its first row is deleted.

    python -m benchmarks.edited_tables LAYOUT ROWS [--photos FOLDER] [--earlier FOLDER]

LAYOUT is `jsonl` or `parquet` for texts, or `images` for crops of photographs in a Parquet table.
One row in a hundred repeats an earlier one. The recipes have no models, which would hide the cost
of keys. `--earlier` is a folder that contains another checkout under the name `nextscale`.
"""

import argparse
import io
import json
import os
import random
import resource
import shutil
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import pyarrow as pa
import pyarrow.parquet as pq
from PIL import Image


def make_texts(num_rows: int, chance: random.Random) -> list[dict]:
    words = (Path(__file__).parents[1] / "LICENSE").read_text().split()
    return [{"text": " ".join(chance.choices(words, k=60))} for _ in range(num_rows)]


def make_images(num_rows: int, chance: random.Random, folder: Path) -> list[dict]:
    photos = [Image.open(path).convert("RGB").resize((640, 640)) for path in folder.glob("*.jpg")]
    rows = []
    for number in range(num_rows):
        left, top = chance.randrange(128), chance.randrange(128)
        file = io.BytesIO()
        chance.choice(photos).crop((left, top, left + 512, top + 512)).save(file, "JPEG")
        rows.append({"image": file.getvalue(), "caption": f"This is crop {number}."})
    return rows


def write_dataset(folder: Path, layout: str, rows: list[dict]) -> None:
    kind = "jsonl" if layout == "jsonl" else "parquet"
    table = folder / f"rows.{kind}"
    if kind == "jsonl":
        table.write_text("".join(json.dumps(row) + "\n" for row in rows))
    else:
        pq.write_table(pa.Table.from_pylist(rows), table)
    recipe = {
        "dataset": "d",
        "workspace": "workspace",
        "sources": [{"name": "s", "kind": kind, "path": table.name}],
        "scores": [{"name": "g", "operators": ["clarity" if layout == "images" else "minhash"]}],
    }
    if layout != "images":
        recipe |= {"media": "text", "tokenize": {}, "pack": {"outdated": "remove"}}
    (folder / "d.yaml").write_text(json.dumps(recipe))


def measure_run(folder: Path, command: str, python_path: str) -> str:
    """Run a command in one process, and return its costs in words."""
    earlier_runs = set(folder.glob("workspace/runs/*"))
    started_cpu_s = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    started_s = time.monotonic()
    subprocess.run(
        [sys.executable, "-m", "nextscale", command, "d.yaml", "--num-cpus", "1"],
        cwd=folder,
        env=os.environ | {"PYTHONPATH": python_path},
        capture_output=True,
        check=True,
    )
    seconds = time.monotonic() - started_s
    cpu_s = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - started_cpu_s
    [run] = set(folder.glob("workspace/runs/*-scores-*")) - earlier_runs
    num_scored = json.loads(run.read_text())["rows_computed"]
    return f"{seconds:6.1f} s, {cpu_s:6.1f} CPU s, {num_scored:,.0f} rows scored"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("layout", choices=["jsonl", "parquet", "images"])
    parser.add_argument("rows", type=int)
    parser.add_argument("--photos", type=Path)
    parser.add_argument("--earlier", type=os.path.abspath)
    options = parser.parse_args()

    chance = random.Random(0)
    if options.layout == "images":
        rows = make_images(options.rows, chance, options.photos)
    else:
        rows = make_texts(options.rows, chance)
    for number in range(99, len(rows), 100):
        rows[number] = rows[chance.randrange(number)]
    command = "curate" if options.layout == "images" else "pack"
    with TemporaryDirectory() as name:
        folder = Path(name)
        write_dataset(folder, options.layout, rows)
        if options.earlier:
            print("first run, earlier code:", measure_run(folder, command, options.earlier))
            shutil.rmtree(folder / "workspace")
        print("first run:              ", measure_run(folder, command, ""))
        write_dataset(folder, options.layout, rows[1:])
        print("without the first row:  ", measure_run(folder, command, ""))


if __name__ == "__main__":
    main()
