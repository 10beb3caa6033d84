"""Each command in a new process, on a workspace of a million short texts in 1,000 parts.

The floor is a new process in which DuckDB reads the table of decisions.
"""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

from benchmarks.breadth.measure import Result, time_call, write_recipe

NUM_PARTS = 1000
PART_ROWS = 1000
QUERY = "SELECT status, reason, count(*) FROM outcomes GROUP BY ALL"
SCAN = "import duckdb; duckdb.sql(\"SUMMARIZE FROM '{}/decisions/notes/*.parquet'\").fetchall()"


def measure(folder: Path, scale: float) -> Iterator[Result]:
    num_parts = max(2, round(scale * NUM_PARTS))
    (folder / "notes").mkdir()
    for part in range(num_parts):
        write_part(folder, part)
    tree = {
        "dataset": "notes",
        "media": "text",
        "workspace": str(folder / "workspace"),
        "sources": [
            {"name": "notes", "kind": "parquet", "path": str(folder / "notes"), "part_files": 1}
        ],
        "scores": [{"name": "measures", "operators": ["text_probe"]}],
        "decide": {"rules": [{"name": "long", "keep": "num_chars > 25"}]},
        "tokenize": {},
        "pack": {"outdated": "remove"},
    }
    recipe = str(write_recipe(folder / "notes.yaml", tree))
    pack = ("pack", recipe, "--num-cpus", "1")
    first_s = time_call(run_python, "-m", "nextscale", *pack)
    floor_s = time_call(run_python, "-c", SCAN.format(folder / "workspace"))
    yield Result("the first `pack`", "CPU s", first_s, floor_s)

    row = "00001.parquet#500"
    commands = {
        "`status`": ("status", recipe),
        "`sql`": ("sql", recipe, QUERY),
        "`stats`": ("stats", recipe),
        "`explain`": ("explain", recipe, row),
        "`report`": ("report", recipe),
        "`estimate`": ("estimate", recipe, "--num-cpus", "1"),
        "`pack`, with nothing to do": pack,
        "`pack --tag`": (*pack, "--tag", "v1"),
        "`pack`, after one more part": pack,
        "`forget`": ("forget", recipe, "--where", f"table_row = '{row}'", "--num-cpus", "1"),
        "`workspace gc`": ("workspace", "gc", recipe, "--days", "0"),
    }
    for name, arguments in commands.items():
        if name.endswith("one more part"):
            write_part(folder, num_parts)
        yield Result(name, "CPU s", time_call(run_python, "-m", "nextscale", *arguments), floor_s)


def write_part(folder: Path, part: int) -> None:
    texts = [f"Note {row} of book {part} is about boats." for row in range(PART_ROWS)]
    pq.write_table(pa.table({"text": texts}), folder / f"notes/{part:05d}.parquet")


def run_python(*arguments: str) -> None:
    result = subprocess.run([sys.executable, *arguments], capture_output=True, text=True)
    if result.returncode:
        raise RuntimeError(result.stderr)
