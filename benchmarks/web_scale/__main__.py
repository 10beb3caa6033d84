"""The starter from tars to packs on Ray: how its time grows, and a plan for a billion images.

    python -m benchmarks.web_scale PHOTOS WORK [--tiny-rows 30000 1000000] [--web-rows 500 3500]

PHOTOS is a folder of JPEG files. WORK keeps the results of each run, which is not repeated.

- Tiny images with planted crops and placeholders measure the steps that depend on all rows.
- Web images measure the work on pixels. The difference between two runs leaves out the start.
- Units without rows measure the driver, whose time in a small session is mostly polling.

With only one size of images, the start of a run counts as work on its rows, so the plan is too
high. CPU times cover all processes, including Ray's. The speeds of a GPU are assumptions.
"""

import argparse
import json
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, NamedTuple

import faiss
import numpy as np

from nextscale.pipelines.decisions.duplicates.embeddings import Semantic

IMAGES = 1e9
KEPT_FRACTION = 0.7
CORES = 1000
GPU_COUNTS = (8, 64)
# These are assumptions for an H100: SigLIP 2 base with NIMA, and the autoencoder of `latent`.
GPU_SECONDS = {"scores": 1 / 5000, "tokens": 1.3e-3}
PHASES = ("samples", "scores", "captions", "documents", "tokens")
KEPT_STEPS = ("captions", "caption_decisions", "documents", "tokens", "packs")
# How often the measured time per row is needed for all images. The perceptual search grows with the
# power 1.3 (see BENCHMARKS.md). A row compares at most 4 thumbnails, and about 2 in these runs.
GROWTH = {"perceptual": 20, "cropped": 2}
DIMENSIONS = 768
Run = dict[str, Any]
EMPTY_RUN: Run = {"funnel": {"seen": 0, "kept": 0}, "steps": {}}


class Step(NamedTuple):
    """What a step needs for all images."""

    cpu_s: float
    driver_s: float
    feeding_s: float  # The time of the threads that feed the GPUs, without the networks.
    gpu_s: float
    requests: float
    size_bytes: float

    def limit(self, num_gpus: int) -> tuple[float, str]:
        """Return the seconds that the step takes on the cluster, and what limits it."""
        return max(
            (self.cpu_s / CORES, "cores"),
            (self.driver_s, "driver"),
            (self.feeding_s / num_gpus, "feeding"),
            (self.gpu_s / num_gpus, "GPUs"),
        )


def run_starter(folder: Path, num_rows: int, photos: Path | None = None) -> Run:
    """Return the costs of a run, which is measured in a new process unless they are stored."""
    if not (folder / "costs.json").exists():
        arguments = [folder, num_rows, photos] if photos else [folder, num_rows]
        command = [sys.executable, "-m", "benchmarks.web_scale.measure", *map(str, arguments)]
        subprocess.run(command, check=True)
    return json.loads((folder / "costs.json").read_text(encoding="utf-8"))


def measure_driver(work: Path, num_rows: int) -> dict[str, float]:
    """Return the driver's CPU seconds per row for phases with GPUs ("gpu") and without ("ray")."""
    path = work / "driver.json"
    if not path.exists():
        seconds = {}
        millions = str(num_rows / 1e6)
        for kind in ("ray", "gpu"):
            command = [sys.executable, "-m", "benchmarks.driver_simulation", kind, millions]
            output = subprocess.check_output(command, text=True)
            seconds[kind] = float(output.partition("per million:")[2].split()[0]) / 1e6
        path.write_text(json.dumps(seconds), encoding="utf-8")
    return json.loads(path.read_text(encoding="utf-8"))


def per_row(runs: list[Run], step: str, amount: str) -> float:
    """Return how much of an amount each additional row of a step has cost."""
    small = runs[0] if len(runs) > 1 else EMPTY_RUN
    large = runs[-1]
    counted = "kept" if step in KEPT_STEPS else "seen"
    num_rows = large["funnel"][counted] - small["funnel"][counted]
    difference = large["steps"][step].get(amount, 0) - small["steps"].get(step, {}).get(amount, 0)
    return max(0.0, difference / num_rows)


def time_search() -> float:
    """Return the CPU seconds to compare an embedding with all centroids and its clusters' rows."""
    search = Semantic(threshold=0.9)
    num_clusters = search.count_clusters(int(IMAGES))
    num_products = num_clusters + search.probes * IMAGES / num_clusters
    vectors = np.random.default_rng(0).random((8192, DIMENSIONS), np.float32)
    started_s = time.process_time()
    faiss.knn(vectors[:4096], vectors, search.probes, faiss.METRIC_INNER_PRODUCT)
    return (time.process_time() - started_s) / (4096 * len(vectors)) * num_products


def plan_step(name: str, web: list[Run], tiny: list[Run], driver_s: dict[str, float]) -> Step:
    """Extrapolate a step to `IMAGES`."""
    num_rows = IMAGES * (KEPT_FRACTION if name in KEPT_STEPS else 1)
    runs = web if name in ("scores", "documents", "tokens") else tiny
    row_cpu_s = GROWTH.get(name, 1) * per_row(runs, name, "cpu_s")
    if name == "cropped":
        row_cpu_s += time_search()
    row_driver_s = per_row(tiny, name, "driver_s")
    if name in PHASES:
        row_driver_s = driver_s["gpu" if name in GPU_SECONDS else "ray"]
    row_requests = per_row(tiny, name, "requests") + per_row(web, name, "source_requests")
    return Step(
        cpu_s=num_rows * row_cpu_s,
        driver_s=num_rows * row_driver_s,
        feeding_s=num_rows * per_row(web, name, "device_s"),
        gpu_s=num_rows * GPU_SECONDS.get(name, 0),
        requests=num_rows * row_requests,
        size_bytes=num_rows * per_row(web if name == "packs" else runs, name, "bytes"),
    )


def print_growth(tiny: list[Run]) -> None:
    print("| images | CPU ms per row | largest task | crops found | wrong groups | largest group |")
    print("|---" * 6 + "|")
    for run in tiny:
        planted = run["planted"]
        task_gb = max(step["task_gb"] for step in run["steps"].values())
        print(
            f"| {run['rows']:,} | {1000 * run['total']['cpu_s'] / run['rows']:.1f} | "
            f"{task_gb:.1f} GB | {planted['found']:,} of {planted['crops']:,} | "
            f"{planted['wrong']} | {planted['largest_group']:,} |"
        )


def print_plan(steps: dict[str, Step]) -> None:
    clusters = " | ".join(f"hours with {num_gpus} GPUs" for num_gpus in GPU_COUNTS)
    print(f"\n| step | CPU hours | driver hours | feeding hours | TB | M requests | {clusters} |")
    print("|---" * (6 + len(GPU_COUNTS)) + "|")
    for name, step in steps.items():
        limits = [step.limit(num_gpus) for num_gpus in GPU_COUNTS]
        durations = " | ".join(f"{seconds / 3600:.1f} ({cause})" for seconds, cause in limits)
        print(
            f"| `{name}` | {step.cpu_s / 3600:,.0f} | {step.driver_s / 3600:.1f} | "
            f"{step.feeding_s / 3600:,.0f} | {step.size_bytes / 1e12:.1f} | "
            f"{step.requests / 1e6:,.0f} | {durations} |"
        )

    for num_gpus in GPU_COUNTS:
        limits = {name: step.limit(num_gpus) for name, step in steps.items()}
        total_s = sum(seconds for seconds, _ in limits.values())
        slowest = max(limits, key=lambda name: limits[name])
        print(
            f"\n{CORES:,} cores and {num_gpus} GPUs need {total_s / 3600:.0f} hours. The slowest "
            f"step is `{slowest}`, and its limit is: {limits[slowest][1]}."
        )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("photos", type=Path)
    parser.add_argument("work", type=Path)
    parser.add_argument("--tiny-rows", type=int, nargs="+", default=[30_000, 1_000_000])
    parser.add_argument("--web-rows", type=int, nargs="+", default=[500, 3500])
    parser.add_argument("--driver-rows", type=int, default=500_000)
    options = parser.parse_args()

    work = options.work
    tiny = [run_starter(work / f"tiny-{rows}", rows) for rows in options.tiny_rows]
    web = [run_starter(work / f"web-{rows}", rows, options.photos) for rows in options.web_rows]
    driver_s = measure_driver(work, options.driver_rows)
    print_growth(tiny)
    print_plan({name: plan_step(name, web, tiny, driver_s) for name in tiny[-1]["steps"]})


if __name__ == "__main__":
    main()
