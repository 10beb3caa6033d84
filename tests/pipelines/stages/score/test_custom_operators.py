"""Operators of a user's own module: their scores work in all places that built-in scores do."""

import importlib
import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
import ray

from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.tools.commands.cli import main

MODULE = '''
import time
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

import pyarrow as pa

from nextscale import Operator
from nextscale.infra.image.pixels import images_of


@dataclass(frozen=True)
class Brightness(Operator):
    """Write ``brightness``, the mean of all pixels."""

    reads: ClassVar[tuple[str, ...]] = ("image",)
    writes: ClassVar[pa.Schema] = pa.schema([("brightness", pa.float32())])

    maximum: int = 255

    def __call__(self, batch: pa.Table) -> pa.Table:
        images = images_of(batch)
        values = [None if image is None else image.mean() / self.maximum for image in images]
        return batch.append_column("brightness", pa.array(values, pa.float32()))


def measure_files(batch):
    sizes = [len(data) / 1000 for data in batch["bytes"].to_pylist()]
    batch = batch.append_column("kilobytes", pa.array(sizes, pa.float32()))
    return batch.append_column("imported_from", pa.array([__file__] * len(batch)))


@dataclass(frozen=True)
class Node(Operator):
    """Write ``node``, after a worker of another node has also received a unit."""

    reads: ClassVar[tuple[str, ...]] = ("bytes",)
    writes: ClassVar[pa.Schema] = pa.schema([("node", pa.string())])

    folder: str

    def __call__(self, batch: pa.Table) -> pa.Table:
        import ray

        node = ray.get_runtime_context().get_node_id()
        Path(self.folder, node).touch()
        deadline = time.monotonic() + 180
        while len(list(Path(self.folder).iterdir())) < 2:
            assert time.monotonic() < deadline
            time.sleep(0.05)
        return batch.append_column("node", pa.array([node] * len(batch)))
'''
RECIPE = """
dataset: photos
workspace: {workspace}
sources: [{{name: p, kind: folder, path: {photos}}}]
scores:
  - name: custom
    operators:
      - {{use: "own_scores:Brightness", maximum: 255}}
      - use: own_scores:measure_files
        reads: [bytes]
        columns: {{kilobytes: float32, imported_from: string}}
  - {{name: heuristics, gate: brightness > 0.4, operators: [clarity]}}
decide:
  rules:
    - {{name: dark, keep: brightness > 0.3}}
    - {{name: small, keep: kilobytes > 150}}
    - {{name: best, top: 0.4, by: brightness}}
documents: {{level: 64}}
"""
REASONS = {
    "astronaut.png": "best",
    "camera.png": "small",
    "chelsea.png": None,
    "china.jpg": None,
    "coffee.png": "best",
    "flower.jpg": "dark",
    "retina.jpg": "best",
    "rocket.jpg": "dark",
}


@pytest.fixture
def lab(tmp_path: Path, photos: Path) -> Path:
    """A folder with the user's module and recipe."""
    folder = tmp_path / "lab"
    folder.mkdir()
    (folder / "own_scores.py").write_text(MODULE)
    recipe = RECIPE.format(workspace=tmp_path / "workspace", photos=photos)
    (folder / "recipe.yaml").write_text(recipe)
    return folder


def check_tables(workspace: Path) -> str:
    """Check the decisions and the gate, and return where the module was imported from."""
    with catalog.connect(Storage(str(workspace))) as con:
        reasons = con.sql("SELECT key, reason FROM samples JOIN decisions USING (sample_id)")
        assert dict(reasons.fetchall()) == REASONS
        scores = con.sql("SELECT brightness, clarity FROM scores").fetchall()
        [(path,)] = con.sql("SELECT DISTINCT imported_from FROM scores").fetchall()
    assert [clarity is not None for _, clarity in scores] == [value > 0.4 for value, _ in scores]
    return str(path)


def test_custom_scores_work_in_rules_gates_statistics_and_reports(
    lab: Path,
    tmp_path: Path,
    curate_here: Callable[[Recipe], TableRecord],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(lab)
    # Registering the name makes monkeypatch remove the imported module after the test.
    monkeypatch.setitem(sys.modules, "own_scores", None)
    del sys.modules["own_scores"]

    def output(*arguments: str) -> str:
        assert main(arguments) == 0
        return capsys.readouterr().out

    curate_here(load_recipe("recipe.yaml"))
    # The helper checks the rules and the gate, and returns the path of the imported module.
    assert check_tables(tmp_path / "workspace") == str(lab / "own_scores.py")

    # Statistics and the report show the custom columns. The rule `small` uses `kilobytes`.
    statistics = output("stats", "recipe.yaml")
    assert "brightness" in statistics
    assert "kilobytes" in statistics
    assert "small" in output("stats", "recipe.yaml", "--what-if", "kilobytes > 200")
    report = Path(output("report", "recipe.yaml").strip())
    assert "kilobytes" in report.read_text()

    # An edited module computes its scores again.
    assert "scores/p/custom" in output("status", "recipe.yaml")
    (lab / "own_scores.py").write_text(f"{MODULE}\n# edited\n")
    assert main(["status", "recipe.yaml"]) == 2  # This process still has the old code.
    importlib.reload(sys.modules["own_scores"])
    assert "outdated scores/p/custom" in output("status", "recipe.yaml")


# `ray job submit --runtime-env-json …` sets this value for its driver.
RAY_JOB = json.dumps({"runtime_env": {"env_vars": {"AWS_REGION": "eu-north-1"}}})


@pytest.mark.usefixtures("second_node")
@pytest.mark.promise
def test_workers_of_two_nodes_receive_the_module(lab: Path, tmp_path: Path) -> None:
    """Another process joins the session, whose workers cannot import from the folder ``lab``."""
    nodes = tmp_path / "nodes"
    nodes.mkdir()
    # The operator `Node` waits until workers on two nodes have started, and records its node.
    group = f"""
  - name: nodes
    operators: [{{use: "own_scores:Node", folder: {nodes}}}]
    # A worker takes all CPUs of a node. `max_failed` keeps both units out of an earlier pass.
    pool: {{workers: 2, num_cpus: 4, unit_rows: 4, max_failed: 0.5}}
decide:"""
    recipe = (lab / "recipe.yaml").read_text().replace("\ndecide:", group)
    (lab / "recipe.yaml").write_text(recipe)
    address = ray.get_runtime_context().gcs_address
    command = [
        sys.executable,
        "-m",
        "nextscale",
        "curate",
        str(lab / "recipe.yaml"),
    ]
    # The other phases get one worker, because each new process of this job imports for seconds.
    for section in ("scores.custom", "scores.heuristics", "captions", "documents"):
        command.append(f"{section}.pool.workers=1")
    python_path = os.pathsep.join([os.environ.get("PYTHONPATH", ""), str(lab)])
    # Ray adds the driver's working directory to the path of all workers, so this is another one.
    elsewhere = lab / "elsewhere"
    elsewhere.mkdir()
    process = subprocess.run(
        [*command, "--ray", address],
        cwd=elsewhere,
        env=os.environ | {"PYTHONPATH": python_path, "RAY_JOB_CONFIG_JSON_ENV_VAR": RAY_JOB},
        capture_output=True,
        text=True,
        timeout=240,
    )
    assert process.returncode == 0, process.stderr

    # The workers imported a copy of the module, and not the file in `lab`.
    assert not check_tables(tmp_path / "workspace").startswith(str(lab))
    with catalog.connect(Storage(str(tmp_path / "workspace"))) as con:
        rows = con.sql("SELECT node, count(*) FROM scores GROUP BY node").fetchall()
    # Each node has scored four of the eight photographs.
    assert sorted(count for _, count in rows) == [4, 4]
