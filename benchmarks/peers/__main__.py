"""Compare nextscale with other tools, which process the same files, and print one table.

    python -m benchmarks.peers [ROW ...] [--runs 5] [--scale 1] [--without-peers]

Each tool is installed in its own environment, `workspace/peers/NAME`. The tools take turns, so that
a busy machine slows all of them. Speeds are items per second of CPU time, summed over all processes
of a tool. The time for a tenth of the data is subtracted, which leaves out the start of workers and
models. Memory is the peak of the sum of all processes, in which shared pages count once.
The physical limit is the part of the work that no tool can avoid.

Each figure is the median of the runs, with their range in brackets. Ratios are taken between the
runs of the same turn. "Our share" is nextscale's CPU time divided by that of the other tool.
"""

import argparse
import json
import platform
import site
import statistics
import subprocess
import sys
import tempfile
import threading
from dataclasses import dataclass, replace
from datetime import date
from importlib import import_module
from pathlib import Path

import psutil

from benchmarks.process_times import TreeClock

HERE = Path(__file__).parent
ENVIRONMENTS = Path("workspace/peers").absolute()
PACKAGES = {
    "data-juicer": [
        "py-data-juicer==1.6.5",
        "jsonargparse<5",  # data-juicer imports `dict_to_namespace`, which version 5 has removed.
        "imagededup",
        "opencv-python-headless",
        "aiohttp",
    ],
    "datatrove": ["datatrove[io,processing]==0.10.1", "spacy", "orjson"],
    # NeMo Curator only declares Python up to 3.13.
    "nemo-curator": ["nemo-curator==1.4.0", "nvidia-dali-cuda120", "--ignore-requires-python"],
}
SHARES_PACKAGES = ("nemo-curator",)  # It then runs on the same PyTorch and Ray as we do.
SMALL = 0.1
ROWS = {
    # row: module, and the functions of the programs with their environment ("": our own)
    "images": (
        "images",
        {"limit": "", "nextscale": "", "nextscale_default": "", "data_juicer": "data-juicer"},
    ),
    "image-tars": ("tars", {"limit": "", "nextscale": "", "curator": "nemo-curator"}),
    "text-tokens": ("tokens", {"limit": "", "nextscale": "", "curator": "nemo-curator"}),
    "text-quality": (
        "texts",
        {"limit": "", "nextscale_quality": "", "datatrove_quality": "datatrove"},
    ),
    "text-duplicates": (
        "texts",
        {"limit": "", "nextscale_duplicates": "", "datatrove_duplicates": "datatrove"},
    ),
}
LABELS = {"limit": "physical limit", "nextscale_default": "nextscale, default scores"}


@dataclass(frozen=True)
class Measurement:
    cpu_s: float
    memory_mib: float
    kept: int


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("rows", nargs="*", metavar="ROW", help=", ".join(ROWS))
    parser.add_argument("--runs", type=int, default=5, help="runs of each tool")
    parser.add_argument("--scale", type=float, default=1, help="share of the data")
    parser.add_argument(
        "--without-peers", action="store_true", help="Do not install and run the other tools."
    )
    arguments = parser.parse_args()
    ENVIRONMENTS.mkdir(parents=True, exist_ok=True)
    if unknown := [row for row in arguments.rows if row not in ROWS]:
        parser.error(f"unknown row {unknown[0]}: choose from {', '.join(ROWS)}")
    print(f"{date.today()}, {platform.machine()}, median of {arguments.runs} runs\n")
    print("| work | tool | per second and core | times the limit | our share | peak MiB | kept |")
    print("|---|---|---|---|---|---|---|")
    for row in arguments.rows or ROWS:
        compare(row, arguments.runs, arguments.scale, with_peers=not arguments.without_peers)


def compare(row: str, num_runs: int, scale: float, *, with_peers: bool) -> None:
    """Run the programs of a row in turn, and print its lines of the table."""
    module, programs = ROWS[row]
    if not with_peers:
        programs = {function: name for function, name in programs.items() if not name}
    pythons = {function: install(name) for function, name in programs.items()}
    with tempfile.TemporaryDirectory(dir=ENVIRONMENTS) as temporary:
        write_data = import_module(f"benchmarks.peers.{module}").write_data
        small, large = (Path(temporary, name) for name in ("small", "large"))
        small.mkdir()
        large.mkdir()
        count = write_data(large, scale) - write_data(small, SMALL * scale)
        runs: dict[str, list[Measurement]] = {function: [] for function in programs}
        for turn in range(1, num_runs + 1):
            for function, python in pythons.items():
                start, run = (measure([python, module, function, str(f)]) for f in (small, large))
                # In a test, the noise may exceed the work.
                runs[function].append(replace(run, cpu_s=max(run.cpu_s - start.cpu_s, 1e-6)))
                times = f"{run.cpu_s:.1f} - {start.cpu_s:.1f} CPU s"
                print(f"{row}, turn {turn}, {function}: {times}", file=sys.stderr, flush=True)
    # The first program after the limit does the same work as the other tool.
    limit, ours, *_ = runs.values()
    for function, results in runs.items():
        environment = programs[function]
        tool = LABELS.get(function, function.partition("_")[0])
        cells = [
            row,
            next((package for package in PACKAGES.get(environment, ()) if "==" in package), tool),
            describe([count / run.cpu_s for run in results], ",.0f"),
            describe(divide_times(results, limit), ".2f"),
            describe(divide_times(ours, results), ".3f") if environment else "",
            f"{statistics.median(run.memory_mib for run in results):,.0f}",
            f"{results[0].kept:,}",
        ]
        print(f"| {' | '.join(cells)} |", flush=True)


def divide_times(runs: list[Measurement], others: list[Measurement]) -> list[float]:
    """Return the CPU time of each run, divided by that of another program in the same turn."""
    return [run.cpu_s / other.cpu_s for run, other in zip(runs, others, strict=True)]


def describe(values: list[float], style: str) -> str:
    """Return the median of some values and their range, in the format ``style``."""
    return f"{statistics.median(values):{style}} ({min(values):{style}} to {max(values):{style}})"


def install(name: str) -> str:
    """Return the Python of an environment, which is created if it does not exist."""
    if not name:
        return sys.executable
    folder = ENVIRONMENTS / name
    if not (folder / ".complete").exists():
        subprocess.run([sys.executable, "-m", "venv", "--clear", folder], check=True)
        if name in SHARES_PACKAGES:
            [packages] = folder.glob("lib/*/site-packages")
            line = f"import site; site.addsitedir({site.getsitepackages()[0]!r})\n"
            (packages / "shared.pth").write_text(line, encoding="utf-8")
        pip = [folder / "bin/pip", "install", "--quiet", "--disable-pip-version-check"]
        subprocess.run([*pip, *PACKAGES[name]], check=True, stdout=sys.stderr)
        (folder / ".complete").touch()
    return str(folder / "bin/python")


def measure(command: list[str]) -> Measurement:
    """Run a program, and measure all of its processes from the line `start` to its result."""
    python, *arguments = command
    process = subprocess.Popen(
        [python, str(HERE / "program.py"), *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    assert process.stdout is not None
    assert process.stderr is not None
    messages: list[str] = []
    reader = threading.Thread(target=lambda errors: messages.extend(errors), args=[process.stderr])
    reader.start()
    for line in process.stdout:
        if line == "start\n":
            break
    clock = TreeClock(process.pid)
    started = clock.read_cpu_s()
    peak = 0.0
    ended = threading.Event()

    def watch() -> None:
        nonlocal peak
        while not ended.wait(0.5):
            peak = max(peak, memory_mib(clock))

    watcher = threading.Thread(target=watch)
    watcher.start()
    with clock:
        result = next((line for line in process.stdout if line.startswith('{"kept"')), "")
        spent = clock.read_cpu_s() - started
    peak = max(peak, memory_mib(clock))
    ended.set()
    watcher.join()
    process.communicate()
    reader.join()
    if not result:
        raise RuntimeError(f"{' '.join(arguments)} failed:\n{''.join(messages)[-2000:]}")
    values = json.loads(result)
    # The system counts in steps of 10 ms, and the program's own clock is exact.
    return Measurement(max(spent, values["cpu_s"]), peak, values["kept"])


def memory_mib(clock: TreeClock) -> float:
    total = 0
    for process in clock.list_processes():
        try:
            total += process.memory_full_info().pss
        except psutil.NoSuchProcess, psutil.AccessDenied:
            continue
    return total / 2**20


if __name__ == "__main__":
    main()
