"""Time many paths of the product, each beside a floor from the same run, and print one table.

    python -m benchmarks.breadth WORK [ROW ...] [--scale 1]

WORK must be a new folder. Each row runs in its own process, and its module describes the floor.
"""

import argparse
import subprocess
import sys
from importlib import import_module
from pathlib import Path

ROWS = ("texts", "mixture", "videos", "clips", "store", "datasets", "commands")


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("work", type=Path)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=", ".join(ROWS))
    parser.add_argument("--scale", type=float, default=1, help="Fraction of the data.")
    options = parser.parse_args()
    if unknown := [row for row in options.rows if row not in ROWS]:
        parser.error(f"unknown row {unknown[0]}: choose from {', '.join(ROWS)}")

    if len(options.rows) == 1:
        print_row(options.work.absolute(), options.rows[0], options.scale)
        return
    print("| path | unit | cost | floor | ratio |\n|---|---|---|---|---|", flush=True)
    for row in options.rows or ROWS:  # Stubs and Ray must not outlast their row.
        arguments = [str(options.work), row, "--scale", str(options.scale)]
        subprocess.run([sys.executable, "-m", "benchmarks.breadth", *arguments], check=True)


def print_row(work: Path, row: str, scale: float) -> None:
    (work / row).mkdir(parents=True)
    module = import_module(f"benchmarks.breadth.{row}")
    for path, unit, cost, floor in module.measure(work / row, scale):
        print(f"| {path} | {unit} | {cost:.3g} | {floor:.3g} | {cost / floor:.1f} |", flush=True)


if __name__ == "__main__":
    main()
