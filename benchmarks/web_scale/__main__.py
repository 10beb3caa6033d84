"""The paper's recipes from files to packs on Ray: how their time grows, and a plan for its job.

    python -m benchmarks.web_scale PHOTOS VIDEO WORK [--tiny-rows 30000 1000000] ...

PHOTOS is a folder of JPEG files, and VIDEO has at least 28 s in 720p. WORK keeps the results of
each run, which is not repeated. An interrupted run resumes.

- Tiny images with planted crops and placeholders measure the steps that depend on all rows.
- Web images and clips measure the work on pixels. The difference of two runs reveals the start.
- Units without rows measure the driver, whose time in a small session is mostly polling.
- For the same reason, the driver's time for crops is from a run with many small tasks.

With only one size, the start of a run counts as work on its rows, so the plan is too high. CPU
times cover all processes, including Ray's. The speeds of the networks are an H200's, and that of
the server is an assumption.
"""

import argparse
import json
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import faiss
import numpy as np

from benchmarks.web_scale.measure import OTHER
from benchmarks.web_scale.stubs import TASK_FACTOR
from nextscale.pipelines.decisions.duplicates.embeddings import Semantic
from nextscale.tokenize_offline.tokenizers.latent import H200_IMAGES_PER_S

CORES = 1000
GPU_COUNTS = (8, 64)
IMAGES = 1e9
KEPT_IMAGES = 0.7e9
CLIPS = 36e6
SCORED_CLIPS = 0.25 * CLIPS  # The paper's thresholds for the given scores leave a quarter.
KEPT_CLIPS = 5.3e6  # Paper, 5.4.
# These are the speeds of an H200 (../gpu/README.md).
ENCODER_S = 1 / 9300  # SigLIP 2 base for an image. A text has fewer tokens, but counts the same.
RAFT_S = {128: 1 / 2150, 256: 1 / 380}  # For a pair of frames, by their short side.
ANSWER_S = 0.1  # We assume that Qwen3-VL-8B writes 3,000 tokens per second, and 300 for an answer.
CLIP_CANDIDATES = 7  # A clip has a candidate every 2 s.

PHASES = ("samples", "scores", "frames", "captions", "documents", "tokens")
KEPT_STEPS = ("frames", "captions", "caption_decisions", "documents", "tokens", "packs")
PIXEL_STEPS = ("scores", "captions", "documents", "tokens")
# How often the measured time per row is needed for all images. The perceptual search grows with the
# power 1.3 (see ../curation.md). Of a million rows, nearly all have their 4 candidates for crops.
GROWTH = {"perceptual": 20}
DIMENSIONS = 768
Run = dict[str, Any]
EMPTY_RUN: Run = {"funnel": {"seen": 0, "kept": 0}, "steps": {}, "query": {}}


class Step(NamedTuple):
    """What a step needs for all rows."""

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


def run_recipe(work: Path, kind: str, num_rows: int, *media: Path) -> Run:
    """Return the costs of a run, which is measured in a new process unless they are stored."""
    folder = work / f"{kind}-{num_rows}"
    if not (folder / "costs.json").exists():
        arguments = map(str, (folder, kind, num_rows, *media))
        subprocess.run(
            [sys.executable, "-m", "benchmarks.web_scale.measure", *arguments], check=True
        )
    return json.loads((folder / "costs.json").read_text(encoding="utf-8"))


def measure_driver(work: Path, num_rows: int) -> dict[str, float]:
    """Return the driver's CPU seconds per row for each kind of `driver_simulation`."""
    path = work / "driver.json"
    if not path.exists():
        seconds = {}
        for kind, fraction in (("ray", 1), ("gpu", 1), ("clips", 0.04)):
            millions = str(fraction * num_rows / 1e6)
            command = [sys.executable, "-m", "benchmarks.driver_simulation", kind, millions]
            output = subprocess.check_output(command, text=True)
            seconds[kind] = float(output.partition("per million:")[2].split()[0]) / 1e6
        path.write_text(json.dumps(seconds), encoding="utf-8")
    return json.loads(path.read_text(encoding="utf-8"))


def growth(runs: list[Run], counted: str, read: Callable[[Run], float]) -> float:
    """Return how much a value has grown with each additional row that the funnel has counted."""
    small = runs[0] if len(runs) > 1 else EMPTY_RUN
    large = runs[-1]
    num_rows = large["funnel"][counted] - small["funnel"][counted]
    return max(0.0, (read(large) - read(small)) / num_rows)


def per_row(runs: list[Run], step: str, amount: str) -> float:
    """Return how much of an amount a row of a step costs, without the quantizer's arithmetic."""

    def read(run: Run) -> float:
        amounts = run["steps"].get(step, {})
        on_gpu_s = amounts.get("quantizer_ms", 0) / 1000 if amount in ("cpu_s", "device_s") else 0
        return amounts.get(amount, 0) - on_gpu_s

    return growth(runs, "kept" if step in KEPT_STEPS else "seen", read)


def sum_cpu_s(run: Run) -> float:
    """Return the CPU seconds of all steps and processes of a run."""
    return sum(step.get("cpu_s", 0) for step in run["steps"].values())


def time_search() -> float:
    """Return the CPU seconds to compare an embedding with all centroids and its clusters' rows."""
    search = Semantic(threshold=0.9)
    num_clusters = search.count_clusters(int(IMAGES))
    num_products = num_clusters + search.probes * IMAGES / num_clusters
    vectors = np.random.default_rng(0).random((8192, DIMENSIONS), np.float32)
    started_s = time.process_time()
    faiss.knn(vectors[:4096], vectors, search.probes, faiss.METRIC_INNER_PRODUCT)
    return (time.process_time() - started_s) / (4096 * len(vectors)) * num_products


def plan_images(name: str, web: list[Run], tiny: list[Run], driver_s: dict[str, float]) -> Step:
    """Extrapolate a step to `IMAGES`."""
    num_rows = KEPT_IMAGES if name in KEPT_STEPS else IMAGES
    runs = web if name in PIXEL_STEPS else tiny
    gpu_s = {
        "scores": ENCODER_S,
        "captions": ANSWER_S + 3 * ENCODER_S,
        "tokens": 1 / H200_IMAGES_PER_S[256],
    }
    cpu_s = GROWTH.get(name, 1) * per_row(runs, name, "cpu_s")
    if name == "cropped":
        cpu_s += time_search()
    row_driver_s = per_row(tiny, name, "driver_s")
    if name in PHASES:
        row_driver_s = driver_s["gpu" if name in gpu_s else "ray"]
    elif name == "cropped":
        row_driver_s = driver_s["cropped"]
    row = Step(
        cpu_s=cpu_s,
        driver_s=row_driver_s,
        feeding_s=per_row(web, name, "device_s"),
        gpu_s=gpu_s.get(name, 0),
        requests=per_row(tiny, name, "requests") + per_row(web, name, "source_requests"),
        size_bytes=per_row(web if name == "packs" else runs, name, "bytes"),
    )
    return Step(*(num_rows * amount for amount in row))


def plan_clips(name: str, clips: list[Run], driver_s: dict[str, float]) -> Step:
    """Extrapolate a step to `CLIPS`. Their frames have the level 512."""
    funnel = clips[-1]["funnel"]
    num_frames = funnel["frames clips-512"] / funnel["kept"]
    gpu_s = {
        "scores": 4 * (RAFT_S[256] + ENCODER_S),
        "frames": 2 * CLIP_CANDIDATES * RAFT_S[128],
        "captions": clips[-1]["answers"] * (ANSWER_S + 4 * ENCODER_S),
        "tokens": num_frames / H200_IMAGES_PER_S[512],
    }
    row = Step(
        cpu_s=per_row(clips, name, "cpu_s"),
        driver_s=driver_s["clips" if name in gpu_s else "ray"],
        feeding_s=per_row(clips, name, "device_s"),
        gpu_s=gpu_s.get(name, 0),
        requests=per_row(clips, name, "requests") + per_row(clips, name, "source_requests"),
        size_bytes=per_row(clips, name, "bytes"),
    )
    num_rows = KEPT_CLIPS if name in KEPT_STEPS else CLIPS
    if name == "scores":
        num_rows = SCORED_CLIPS
    return Step(*(num_rows * amount for amount in row))


def print_growth(tiny: list[Run]) -> None:
    names = "images|attempts|CPU ms per row|largest task|driver|crops found|wrong groups"
    print(f"| {names.replace('|', ' | ')} | largest group |")
    print("|---" * 8 + "|")
    for run in tiny:
        planted = run["planted"]
        steps = run["steps"].values()
        cpu_s = sum_cpu_s(run)
        task_gb, driver_gb = (
            max(step[name] for step in steps) for name in ("task_gb", "driver_gb")
        )
        print(
            f"| {run['rows']:,} | {run['attempts']} | {1000 * cpu_s / run['rows']:.1f} | "
            f"{task_gb:.1f} GB | {driver_gb:.1f} GB | {planted['found']:,} of {planted['crops']:,} "
            f"| {planted['wrong']} | {planted['largest_group']:,} |"
        )


def print_start(web: list[Run]) -> None:
    """Print the CPU time that a run of web images needs in addition to the work on its rows."""
    row_s = growth(web, "seen", sum_cpu_s)
    start_s = sum_cpu_s(web[0]) - web[0]["funnel"]["seen"] * row_s
    print(f"\nA start needs {start_s:.0f} CPU s, and each web image {1000 * row_s:.1f} ms.")


def print_first_query(tiny: list[Run]) -> None:
    cpu_s = IMAGES * growth(tiny, "seen", lambda run: run["query"].get("cpu_s", 0))
    size_bytes = IMAGES * growth(tiny, "seen", lambda run: run["query"].get("bytes", 0))
    print(
        f"\nThe first SQL query needs {cpu_s / 3600:.1f} CPU hours on one machine, and "
        f"{size_bytes / 1e9:,.0f} GB of its memory or disk."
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
    parser.add_argument("video", type=Path)
    parser.add_argument("work", type=Path)
    parser.add_argument("--tiny-rows", type=int, nargs="+", default=[30_000, 1_000_000])
    parser.add_argument("--web-rows", type=int, nargs="+", default=[500, 3500])
    parser.add_argument("--clip-rows", type=int, nargs="+", default=[8, 48])
    parser.add_argument("--driver-rows", type=int, default=500_000)
    options = parser.parse_args()

    work = options.work
    web = [run_recipe(work, "web", rows, options.photos) for rows in options.web_rows]
    clips = [run_recipe(work, "clips", rows, options.video) for rows in options.clip_rows]
    driver_s = measure_driver(work, options.driver_rows)
    tiny = [run_recipe(work, "tiny", rows) for rows in options.tiny_rows]
    small_tasks = run_recipe(work, "tasks", options.tiny_rows[0])
    driver_s["cropped"] = per_row([small_tasks], "cropped", "driver_s") / TASK_FACTOR
    print_growth(tiny)
    if len(web) > 1:
        print_start(web)
    image_steps = [name for name in tiny[-1]["steps"] if name != OTHER]
    print_plan({name: plan_images(name, web, tiny, driver_s) for name in image_steps})
    print_first_query(tiny)
    clip_steps = [name for name in clips[-1]["steps"] if name in (*PHASES, "packs")]
    print_plan({name: plan_clips(name, clips, driver_s) for name in clip_steps})


if __name__ == "__main__":
    main()
