"""Run a recipe of the paper from its files to packs on Ray, and record each table's costs.

    python -m benchmarks.web_scale.measure FOLDER tiny ROWS
    python -m benchmarks.web_scale.measure FOLDER web ROWS PHOTOS
    python -m benchmarks.web_scale.measure FOLDER clips ROWS VIDEO
    python -m benchmarks.web_scale.measure FOLDER start|networks ROWS PHOTOS

The session has a pretended GPU. An interrupted run resumes, and the costs of all attempts are added
up. The results are written to FOLDER/costs.json, and the CPU time of all processes is printed.

The first three kinds stand for a large job, so that all their phases use Ray Data. `start` is a
small job of web images, whose phases reuse their workers. With `networks`, a CPU also runs the real
networks.
"""

import json
import logging
import os
import resource
import subprocess
import sys
import threading
import time
from collections import Counter, defaultdict
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import Any

import psutil
import yaml
from ray._private.ray_constants import WORKER_PROCESS_SETUP_HOOK_ENV_VAR

import nextscale
from benchmarks.web_scale import shards, stubs
from nextscale.infra import cluster
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.pipelines.engine import small_phases
from nextscale.pipelines.engine.pool import RunCosts
from nextscale.pipelines.engine.progress import repeat
from nextscale.pipelines.engine.table import Table

SAMPLE_INTERVAL_S = 2.0
OTHER = "other"  # The step for the imports, Ray's start, the checks and the summary.
FIRST_QUERY = (
    "SELECT topic, status, reason, count(*) FROM outcomes GROUP BY ALL"  # From the README.
)
TINY_STUBS = {"tiny": stubs.for_tiny_images, "tasks": stubs.for_small_tasks}
STUBS = TINY_STUBS | {"networks": stubs.for_real_networks}
OBJECT_STORE_FRACTION = 0.3  # Ray's default, which nextscale only keeps on a machine with GPUs.
_PEAKS = ("task_gb", "driver_gb")
Steps = dict[str, Counter[str]]


class Monitor:
    """Charges the CPU time and memory of this process and of Ray's processes to the current step.

    It saves its amounts with every sample, so that those of a killed attempt count. The
    first sample has all CPU time since the start of this process, except for ``ignored_cpu_s``.
    """

    def __init__(self, folder: Path, server_pid: int, ignored_cpu_s: float) -> None:
        self.folder = folder
        self.server_pid = server_pid
        self.file = folder / f"attempt-{len(list(folder.glob('attempt-*.json')))}.json"
        self.steps: Steps = defaultdict(Counter)
        self.step = OTHER
        self._cpu_s: dict[int, float] = {}
        self._own_cpu_s = ignored_cpu_s
        self._lock = threading.Lock()
        self._totals = self._read_totals()
        del self._totals["cpu_s"], self._totals["driver_s"]

    @property
    def num_processes(self) -> int:
        """The number of processes that the samples have seen, including this one."""
        return 1 + len(self._cpu_s)

    def sample(self) -> None:
        with self._lock:
            started_s = time.thread_time()
            totals = self._read_totals()
            self.steps[self.step].update(totals - self._totals)
            self._totals = totals
            self.file.with_suffix(".new").write_text(json.dumps(self.steps), encoding="utf-8")
            self.file.with_suffix(".new").replace(self.file)
            self._own_cpu_s += time.thread_time() - started_s

    def _read_totals(self) -> Counter[str]:
        step = self.steps[self.step]
        driver = psutil.Process()
        step["driver_gb"] = max(step["driver_gb"], _private_gb(driver))
        for process in driver.children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                if process.pid != self.server_pid:
                    self._cpu_s[process.pid] = sum(process.cpu_times()[:2])
                    step["task_gb"] = max(step["task_gb"], _private_gb(process))

        driver_s = time.process_time() - self._own_cpu_s
        totals = Counter({"wall_s": time.monotonic(), "driver_s": driver_s})
        totals["cpu_s"] = driver_s + sum(self._cpu_s.values())
        totals.update(stubs.read_counts(self.folder))
        return totals


def _private_gb(process: psutil.Process) -> float:
    """Return a process's memory without the object store and the code of libraries."""
    memory = process.memory_info()
    return (memory.rss - memory.shared) / 1e9


def step_of(table: str) -> str:
    """Return the kind of a table, or the method for duplicates."""
    kind, _, group = parse_table(table)
    return group if kind == Tables.DUPLICATES else str(kind)


def record_steps(monitor: Monitor) -> None:
    """Tell the monitor which step runs, and how many bytes its finished tables have."""
    materialize = Table.materialize

    def measured(table: Table, storage: Any, retry: Any = None, costs: Any = None) -> Any:
        costs = costs or RunCosts()
        monitor.sample()
        outer_step = monitor.step
        monitor.step = step_of(table.table)
        record = materialize(table, storage, retry, costs)
        files = (Path(storage.path(path)) for path, _, _ in storage.find(table.table))
        size_bytes = sum(file.stat().st_size for file in files if not file.is_symlink())
        monitor.steps[monitor.step].update(device_s=costs.amounts["device_s"], bytes=size_bytes)
        monitor.sample()
        monitor.step = outer_step
        return record

    Table.materialize = measured


def add_attempts(folder: Path) -> Steps:
    """Return the amounts of each step over all attempts."""
    steps: Steps = defaultdict(Counter)
    for file in sorted(folder.glob("attempt-*.json")):
        for name, amounts in json.loads(file.read_text(encoding="utf-8")).items():
            for amount, value in amounts.items():
                earlier = steps[name][amount]
                steps[name][amount] = max(earlier, value) if amount in _PEAKS else earlier + value
    return steps


def write_recipe(folder: Path, kind: str, url: str) -> Path:
    """Write the paper's recipe with a GPU's batch sizes, at the level 256 or 64 for images."""
    name = "videos" if kind == "clips" else "images"
    paper_recipe = Path(nextscale.__path__[0], "pipelines", f"{name}.yaml")
    recipe = yaml.safe_load(paper_recipe.read_text(encoding="utf-8"))
    recipe["workspace"] = str(folder / "workspace")
    recipe["sources"][0]["path"] = str(folder / "data")
    # A CPU would need minutes for the padding of a GPU's batches.
    encoder_rows, tokenizer_rows = (1, 1) if kind == "networks" else (32, 8)
    recipe["encoder"]["batch_rows"] = encoder_rows
    # The stubs of the encoder have no opinion about any text.
    section = recipe["transitions" if kind == "clips" else "captions"]
    section["operator"] |= {"base_url": url, "min_match": 0}
    rules = {rule["name"]: rule for rule in recipe["decide"]["rules"]}
    if kind == "clips":
        # All clips show the same footage, and none has given scores.
        del recipe["clips"]
        recipe["decide"] = {"rules": [rules["small"], rules["still"]]}
        recipe["frames"]["min_frames"] = 1
    else:
        recipe["tokenize"]["operator"]["batch_rows"] = tokenizer_rows
        recipe["documents"]["level"] = level = 64 if kind in TINY_STUBS else 256
        rules["small"]["keep"] = rules["small"]["keep"].replace(">= 256", f">= {level}")
        rules["collage"]["keep"] = "collage < 0.9"
    if kind in TINY_STUBS:
        section["pool"] = {"workers": 2}  # One process only sends requests with one core.
    path = folder / "recipe.yaml"
    path.write_text(yaml.safe_dump(recipe, sort_keys=False), encoding="utf-8")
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


def measure_first_query(recipe: Path) -> dict[str, float]:
    """Return the CPU seconds and the peak memory of `nextscale sql` for `FIRST_QUERY`."""
    command = [sys.executable, "-m", "nextscale", "sql", str(recipe), FIRST_QUERY]
    peak_bytes = 0
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    with psutil.Popen(command, stdout=subprocess.DEVNULL) as process:
        while process.poll() is None:
            with suppress(psutil.NoSuchProcess):
                peak_bytes = max(peak_bytes, process.memory_info().rss)
            time.sleep(0.05)
    assert process.returncode == 0, "the query has failed"
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return {"cpu_s": sum(after[:2]) - sum(before[:2]), "bytes": peak_bytes}


def write_data(folder: Path, kind: str, num_rows: int, media: Path | None) -> None:
    if (folder / "data").exists():
        return
    unfinished = folder / f"data-{os.getpid()}"
    if kind == "clips":
        shards.write_clips(unfinished, num_rows, media)
    else:
        draw = shards.tiny_images() if kind in TINY_STUBS else shards.web_images(media)
        shards.write_shards(unfinished, num_rows, draw)
    unfinished.rename(folder / "data")


def start_session(folder: Path, kind: str) -> AbstractContextManager[None]:
    """Install the stubs in all processes, and return nextscale's session with a pretended GPU."""
    os.environ[stubs.FOLDER_VARIABLE] = str(folder)
    # Workers import the stubs before they get the driver's search path.
    os.environ["PYTHONPATH"] = os.pathsep.join(sys.path)
    install_stubs = STUBS.get(kind, stubs.for_real_media)
    install_stubs()
    if kind not in ("start", "networks"):
        small_phases.MAX_UNITS = 0
    # With a `runtime_env`, each worker would import Ray twice.
    os.environ[WORKER_PROCESS_SETUP_HOOK_ENV_VAR] = f"{stubs.__name__}.{install_stubs.__name__}"

    store_bytes = int(OBJECT_STORE_FRACTION * psutil.virtual_memory().total)
    resources = {"GPU": 1, "object_store_memory": store_bytes}
    os.environ["RAY_OVERRIDE_RESOURCES"] = json.dumps(resources)
    return cluster.session(num_cpus=psutil.cpu_count() + 1)  # The stubs leave the GPU's core idle.


def measure(folder: Path, kind: str, num_rows: int, media: Path | None) -> None:
    started_s = time.process_time()
    write_data(folder, kind, num_rows, media)
    writing_s = time.process_time() - started_s

    # The plan takes the cost of captions from web images, so tiny images get short ones.
    num_sentences = 2 if kind in TINY_STUBS else 12
    command = [sys.executable, "-m", "benchmarks.web_scale.server", str(num_sentences)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with start_session(folder, kind), subprocess.Popen(command, text=True, **pipes) as server:
        recipe = write_recipe(folder, kind, server.stdout.readline().strip())
        monitor = Monitor(folder, server.pid, writing_s)
        record_steps(monitor)
        with repeat(monitor.sample, SAMPLE_INTERVAL_S):
            funnel = nextscale.run(recipe, "pack").funnel
        monitor.sample()

    result = {"rows": num_rows, "funnel": funnel, "steps": add_attempts(folder)}
    cpu_s = sum(step["cpu_s"] for step in result["steps"].values())
    print(f"{num_rows:,} rows: {cpu_s:.1f} CPU s in {monitor.num_processes} processes")
    result["attempts"] = len(list(folder.glob("attempt-*.json")))
    result["query"] = measure_first_query(recipe)
    if kind == "tiny":
        result["planted"] = count_planted(recipe)
    if kind == "clips":
        result["answers"] = nextscale.open(recipe).sql(
            "SELECT avg(1 + len(transitions)) AS answers FROM captions"
        )["answers"][0]
    (folder / "costs.json").write_text(json.dumps(result, indent=1), encoding="utf-8")


if __name__ == "__main__":
    logging.basicConfig(format="%(message)s")
    logging.getLogger("nextscale").setLevel(logging.INFO)
    _, folder_name, kind_name, rows, *media_names = sys.argv
    media_path = Path(media_names[0]).resolve() if media_names else None
    measure(Path(folder_name).resolve(), kind_name, int(rows), media_path)
