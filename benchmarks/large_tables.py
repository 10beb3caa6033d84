"""The time of `init` for a small and a large table.

python -m benchmarks.large_tables
"""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet as pq

SIZES = (1_000, 1_000_000)
NUM_FILES = 100  # The other rows name files that have not been downloaded.
CAPTION = "A photograph of a small boat that lies on a beach in the evening, with the number"


def write_table(path: Path, num_rows: int) -> None:
    """Write a table of captions, and its first images into a folder that it does not name."""
    (path.parent / "images").mkdir(parents=True)
    for number in range(NUM_FILES):
        (path.parent / f"images/{number}.jpg").write_text("an image")
    rows = [{"file_name": f"{n}.jpg", "text": f"{CAPTION} {n}."} for n in range(num_rows)]
    if path.suffix == ".jsonl":
        path.write_text("\n".join(map(json.dumps, rows)))
    elif path.suffix == ".json":
        path.write_text(json.dumps(rows))
    else:
        write = pq.write_table if path.suffix == ".parquet" else pyarrow.csv.write_csv
        write(pa.Table.from_pylist(rows), path)


def measure(*arguments: object) -> tuple[float, float]:
    """Run a Python module, and return its CPU seconds and its peak memory in MB."""
    command = [sys.executable, "-m", *map(str, arguments)]
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    _, status, usage = os.wait4(process.pid, 0)
    assert status == 0, command
    return usage.ru_utime + usage.ru_stime, usage.ru_maxrss / 1e3


def main(root: Path) -> None:
    for suffix in ("parquet", "csv", "jsonl", "json"):
        times = []
        for num_rows in SIZES:
            folder = root / f"{suffix}{num_rows}"
            # A child inherits its parent's peak memory, so another process writes the table.
            measure(__spec__.name, "write", folder / f"table.{suffix}", num_rows)
            seconds, _ = measure(
                "nextscale", "init", "images", folder, "--offline", "-o", f"{folder}.yaml"
            )
            times.append(seconds)
        print(
            f"init, {suffix}: {times[0]:.1f} and {times[1]:.1f} s, ratio {times[1] / times[0]:.2f}"
        )


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["write", path, size]:
            write_table(Path(path), int(size))
        case _:
            with tempfile.TemporaryDirectory() as temporary:
                main(Path(temporary))
