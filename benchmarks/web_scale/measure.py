"""Run the starter from tars to packs on Ray with a pretended GPU, and record each table's costs.

    python -m benchmarks.web_scale.measure FOLDER ROWS [PHOTOS]

Without PHOTOS, the images are tiny. The results are written to FOLDER/costs.json.
"""

import json
import logging
import os
import shutil
import sys
import time
from collections import Counter, defaultdict
from contextlib import suppress
from pathlib import Path
from typing import Any

import huggingface_hub.constants
import psutil
import ray

import nextscale
from benchmarks.web_scale import shards, stubs
from nextscale.infra.cluster import ENVIRONMENT, RAY_SETTINGS
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.pipelines.engine.pool import RunCosts
from nextscale.pipelines.engine.progress import repeat
from nextscale.pipelines.engine.table import Table

SAMPLE_INTERVAL_S = 1.0


class Monitor:
    """Follows the CPU time and the memory of this process and of Ray's processes."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.cpu_s: dict[int, float] = {}
        self.peak_task_bytes = 0
        self.own_cpu_s = 0.0

    def sample(self) -> None:
        started_s = time.thread_time()
        for process in psutil.Process().children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                self.cpu_s[process.pid] = sum(process.cpu_times()[:2])
                memory = process.memory_info()
                # Shared pages are the object store, and the code of libraries.
                self.peak_task_bytes = max(self.peak_task_bytes, memory.rss - memory.shared)
        self.own_cpu_s += time.thread_time() - started_s

    def totals(self) -> Counter[str]:
        self.sample()
        driver_s = time.process_time() - self.own_cpu_s
        amounts = {"wall_s": time.monotonic(), "driver_s": driver_s}
        amounts["cpu_s"] = driver_s + sum(self.cpu_s.values())
        for name in ("requests", "source_requests"):
            (self.folder / name).touch()
            amounts[name] = (self.folder / name).stat().st_size
        return Counter(amounts)


def step_of(table: str) -> str:
    """Return the kind of a table, or the method for duplicates."""
    kind, _, group = parse_table(table)
    return group if kind == Tables.DUPLICATES else str(kind)


def record_steps(monitor: Monitor) -> dict[str, Counter[str]]:
    """Return a mapping that receives the costs of each step while the recipe runs."""
    steps: dict[str, Counter[str]] = defaultdict(Counter)
    materialize = Table.materialize

    def measured(table: Table, storage: Any, retry: Any = None, costs: Any = None) -> Any:
        costs = costs or RunCosts()
        before = monitor.totals()
        monitor.peak_task_bytes = 0
        record = materialize(table, storage, retry, costs)
        step = steps[step_of(table.table)]
        step.update(monitor.totals() - before)
        step.update({name: costs.amounts[name] for name in ("device_s", "units")})
        step["bytes"] += sum(size for _, size, _ in storage.find(table.table))
        step["task_gb"] = max(step["task_gb"], monitor.peak_task_bytes / 1e9)
        return record

    Table.materialize = measured
    return steps


def write_recipe(folder: Path, *, is_tiny: bool) -> Path:
    """Write the starter with a GPU's batch sizes. Tiny images get the level 64."""
    path = folder / "web.yaml"
    nextscale.init("images", folder / "shards", output=path, crawl=False)
    text = path.read_text(encoding="utf-8")
    replacements = {
        "workspace: workspace/": f"workspace: {folder}/workspace/",
        "collage < 0.3": "collage < 0.9",  # The stub's prompts are all equally likely.
        "\nencoder:": "\nencoder:\n  batch_rows: 32",
        "tokenize: {}": "tokenize: {operator: {batch_rows: 8}}",
    }
    if is_tiny:
        replacements |= {">= 256": ">= 64", "level: 256": "level: 64"}
    for old, new in replacements.items():
        assert old in text, old
        text = text.replace(old, new)
    path.write_text(text, encoding="utf-8")
    return path


def count_planted(recipe: Path) -> dict[str, int]:
    """Count the crops that share a group with their original, and the rows in wrong groups."""
    rows = nextscale.open(recipe).sql(f"""
        WITH rows AS (
            SELECT right(key, 9)::INT % {shards.CROP_PERIOD} = {shards.CROP_PERIOD - 1} AS is_crop,
                min(caption) OVER (PARTITION BY d.duplicate_group) <> caption AS is_wrong,
                d.group_size
            FROM samples JOIN duplicates_cropped AS d USING (sample_id)
        )
        SELECT count_if(is_crop) AS crops, count_if(is_crop AND group_size > 1) AS found,
            count_if(is_wrong) AS wrong, max(group_size) AS largest_group
        FROM rows
    """)
    return {name: int(rows[name][0]) for name in rows.columns}


def measure(folder: Path, num_rows: int, photos: Path | None) -> None:
    if not (folder / "shards").exists():
        draw = shards.web_images(photos) if photos else shards.tiny_images()
        shards.write_shards(folder / "shards", num_rows, draw)
    shutil.rmtree(folder / "workspace", ignore_errors=True)
    (folder / "web.yaml").unlink(missing_ok=True)

    # The features of the stubs' prompts must not reach the user's cache.
    os.environ["HF_ASSETS_CACHE"] = str(folder / "assets")
    huggingface_hub.constants.HF_ASSETS_CACHE = str(folder / "assets")
    os.environ.update(RAY_SETTINGS | ENVIRONMENT | {stubs.FOLDER_VARIABLE: str(folder)})
    # Workers import the stubs before they get the driver's search path.
    os.environ["PYTHONPATH"] = os.pathsep.join(sys.path)
    install_stubs = stubs.for_web_images if photos else stubs.for_tiny_images
    install_stubs()
    recipe = write_recipe(folder, is_tiny=photos is None)
    ray.init(
        address="local",
        num_gpus=1,
        include_dashboard=False,
        log_to_driver=False,
        runtime_env={"worker_process_setup_hook": f"{stubs.__name__}.{install_stubs.__name__}"},
    )

    monitor = Monitor(folder)
    steps = record_steps(monitor)
    with repeat(monitor.sample, SAMPLE_INTERVAL_S):
        started = monitor.totals()
        funnel = nextscale.run(recipe, "pack").funnel
        total = monitor.totals() - started
    result = {"rows": num_rows, "funnel": funnel, "steps": steps, "total": total}
    if photos is None:
        result["planted"] = count_planted(recipe)
    (folder / "costs.json").write_text(json.dumps(result, indent=1), encoding="utf-8")


if __name__ == "__main__":
    logging.basicConfig(format="%(message)s")
    logging.getLogger("nextscale").setLevel(logging.INFO)
    measure(
        Path(sys.argv[1]).resolve(), int(sys.argv[2]), Path(sys.argv[3]) if sys.argv[3:] else None
    )
