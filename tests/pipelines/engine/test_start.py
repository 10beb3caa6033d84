"""A small job starts few processes, and its phases share them."""

import os
import signal
import subprocess
import sys
import time
from contextlib import nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from unittest.mock import Mock

import pyarrow as pa
import pytest
import ray

from nextscale.infra import nodes
from nextscale.infra.errors import PluginError
from nextscale.infra.store.storage import Storage
from nextscale.operators.image.aesthetics import Aesthetics
from nextscale.operators.image.clarity import Clarity
from nextscale.operators.image.probe import Probe
from nextscale.operators.operator import FunctionOperator, Operator
from nextscale.operators.video.clip_probe import ClipProbe
from nextscale.packing import codebook
from nextscale.pipelines.engine import idle_workers, session, sizing, small_phases
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.engine.tasks import as_ray_task
from nextscale.tokenize_offline.protocol import tokenizer_id
from nextscale.tokenize_offline.tokenizers.latent import Latent
from tests.pipelines.conftest import this_process
from tests.pipelines.engine.hash_phase import PER_PART, computed_rows, make_phase, part_hashes

MAX_UNITS = small_phases.MAX_UNITS  # The fixture `ray_session` replaces it.
STEPS = ("preprocess", "infer", "postprocess")

# Workers cannot import a test module: its classes travel by value.
ray.cloudpickle.register_pickle_by_value(sys.modules[__name__])


@dataclass(frozen=True)
class Reverse(Operator):
    """A model that logs the process of each step. In ``bad_step``, it crashes once or raises."""

    reads = ("id", "error")
    writes = pa.schema([("h", pa.string())])
    needs_device = True
    not_in_output = ("folder", "bad_step", "crashes")

    folder: str
    bad_step: str = ""
    crashes: bool = False

    def note(self, step):
        with Path(self.folder, step).open("a") as file:
            file.write(f"{os.getpid()}\n")
        if step == self.bad_step and not self.crashes:
            raise ValueError("the model is wrong")
        if step == self.bad_step and not Path(self.folder, "crashed").exists():
            Path(self.folder, "crashed").touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def preprocess(self, batch):
        self.note("preprocess")
        return batch["id"].to_pylist()

    def infer(self, batch, inputs):
        self.note("infer")
        return [text[::-1] for text in inputs]

    def postprocess(self, batch, outputs):
        self.note("postprocess")
        return batch.append_column("h", pa.array(outputs, pa.string()))


@pytest.fixture
def small(ray_session, monkeypatch):
    monkeypatch.setattr(small_phases, "MAX_UNITS", MAX_UNITS)


@pytest.fixture
def no_ray_data(small, monkeypatch):
    monkeypatch.setattr(ray.data, "from_items", Mock(side_effect=AssertionError("a dataset")))


def run_model(folder, name, num_gpus=1, **options):
    """Compute a table with `Reverse` in a new workspace, and return the hashes of its parts."""
    pool = Pool(num_gpus=num_gpus, workers=1, cpu_workers=1, unit_rows=3, gpu_batch_rows=6)
    phase = replace(make_phase(folder), operators=(Reverse(str(folder), **options),), pool=pool)
    storage = Storage(str(folder / name))
    with nullcontext() if num_gpus else this_process():
        materialize(storage, phase)
    return part_hashes(storage)


def processes(log):
    return {line.split()[0] for line in log.read_text().splitlines()}


def wait_for_free_gpus():
    deadline_s = time.monotonic() + 100  # This is before the end of `MAX_IDLE_S`.
    while ray.available_resources().get("GPU") != ray.cluster_resources()["GPU"]:
        assert time.monotonic() < deadline_s
        time.sleep(0.05)


@pytest.mark.usefixtures("no_ray_data")
def test_the_phases_of_a_command_share_one_gpu_worker(tmp_path):
    with session.lazy_session():
        first = run_model(tmp_path, "first")
        materialize(Storage(str(tmp_path / "between")), make_phase(tmp_path / "log"))
        second = run_model(tmp_path, "second")
    wait_for_free_gpus()
    [gpu_worker] = processes(tmp_path / "infer")
    for step in ("preprocess", "postprocess"):
        assert gpu_worker not in processes(tmp_path / step)
    assert first == second == run_model(tmp_path, "here", num_gpus=0)
    assert list(computed_rows(tmp_path / "log").values()) == [1] * sum(PER_PART)


@pytest.mark.nightly
@pytest.mark.usefixtures("small")
@pytest.mark.parametrize("step", STEPS)
def test_ray_data_finishes_a_small_phase_after_a_crash(step, tmp_path):
    with session.lazy_session():
        hashes = run_model(tmp_path, "crashing", bad_step=step, crashes=True)
        wait_for_free_gpus()
    assert (tmp_path / "crashed").exists()
    assert hashes == run_model(tmp_path, "here", num_gpus=0)


@pytest.mark.nightly
@pytest.mark.usefixtures("no_ray_data")
@pytest.mark.parametrize("step", STEPS)
def test_a_mistake_in_any_stage_stops_a_small_phase_with_one_line(step, tmp_path):
    with session.lazy_session():
        with pytest.raises(PluginError, match="the model is wrong") as raised:
            run_model(tmp_path, "wrong", bad_step=step)
        wait_for_free_gpus()
    assert "\n" not in str(raised.value)


@pytest.mark.nightly
@pytest.mark.usefixtures("small")
def test_a_large_phase_gets_the_gpus_of_idle_workers(tmp_path, monkeypatch):
    with session.lazy_session():
        run_model(tmp_path, "small")
        monkeypatch.setattr(small_phases, "MAX_UNITS", 0)
        run_model(tmp_path, "large")
        wait_for_free_gpus()
    assert len(processes(tmp_path / "infer")) == 2


@pytest.mark.nightly
@pytest.mark.usefixtures("small")
def test_a_task_that_needs_all_gpus_does_not_wait_for_idle_workers(tmp_path):
    with session.lazy_session():
        run_model(tmp_path, "small")
        start = as_ray_task(os.getpid, num_gpus=ray.cluster_resources()["GPU"])
        assert ray.get(start(), timeout=idle_workers.MAX_IDLE_S / 2) != os.getpid()


def test_a_cluster_that_may_grow_keeps_no_gpu_worker(monkeypatch):
    monkeypatch.setattr(small_phases, "MAX_UNITS", MAX_UNITS)
    sized = sizing.SizedPool(Pool(num_gpus=1), workers=1, cpu_workers=1)
    assert small_phases.is_small_phase([{}], sized)
    with nodes.expect_more(0):
        assert not small_phases.is_small_phase([{}], sized)


def test_idle_workers_end_unless_a_phase_takes_them_in_time(monkeypatch):
    killed = []
    monkeypatch.setattr(ray, "kill", killed.append)
    idle_workers.keep_idle_workers(["a", "b"], num_gpus=1)
    assert (idle_workers.take_idle_workers(1, max_workers=1), killed) == (["a"], ["b"])
    idle_workers.keep_idle_workers(["c"], num_gpus=1)
    assert (idle_workers.take_idle_workers(0.5, max_workers=1), killed) == ([], ["b", "c"])

    monkeypatch.setattr(idle_workers, "MAX_IDLE_S", 0)
    idle_workers.keep_idle_workers(["d"], num_gpus=1)
    idle_workers._timer.join()
    assert killed == ["b", "c", "d"]


def test_only_rows_that_may_be_slow_get_a_worker_each():
    assert sizing.count_min_unit_rows((Probe(), Clarity())) == sizing.MIN_LIGHT_ROWS
    for slow in (Aesthetics(), ClipProbe(), FunctionOperator("math:sin", {"a": "int8"})):
        assert sizing.count_min_unit_rows((Probe(), slow)) == 1


def test_a_phase_without_rows_does_not_start_ray_on_a_machine_with_gpus(tmp_path, monkeypatch):
    monkeypatch.setattr(sizing, "has_local_gpus", lambda: True)
    monkeypatch.setattr(session, "has_local_gpus", lambda: True)
    monkeypatch.setattr("nextscale.infra.cluster.session", Mock(side_effect=AssertionError("Ray")))
    monkeypatch.setattr("tests.pipelines.engine.hash_phase.PER_PART", (0, 0, 0))
    phase = replace(make_phase(tmp_path), operators=(Reverse(str(tmp_path)),))
    with session.lazy_session():
        assert materialize(Storage(str(tmp_path / "workspace")), phase).num_rows == 0


WRITE_CODEBOOK = """
import sys
from nextscale.pipelines.stages.pack.write_packs import write_codebook
from nextscale.tokenize_offline.tokenizers.latent import Latent

write_codebook(sys.argv[1], Latent())
assert "torch" not in sys.modules
"""


@pytest.mark.integration
def test_the_driver_writes_the_default_codebook_without_pytorch(tmp_path):
    subprocess.run([sys.executable, "-c", WRITE_CODEBOOK, tmp_path / "driver"], check=True)
    codebook.write(tmp_path / "trainer", Latent().load_codebook(), tokenizer_id(Latent()))
    assert (tmp_path / "driver").read_bytes() == (tmp_path / "trainer").read_bytes()


LIST_PROCESSES = """
import psutil, ray
from nextscale.infra import cluster

with cluster.session(num_cpus=8):
    actor = ray.remote(type("Actor", (), {})).remote()
    ray.get(actor.__ray_ready__.remote())
    for process in psutil.Process().children(recursive=True):
        if process.status() != psutil.STATUS_ZOMBIE:
            print(*process.cmdline()[:3])
"""


@pytest.mark.nightly
def test_a_session_starts_no_worker_in_advance():
    output = subprocess.check_output([sys.executable, "-c", LIST_PROCESSES], text=True)
    assert output.count("ray::Actor") == 1
    for unwanted in ("ray::IDLE", "default_worker.py", "log_monitor.py"):
        assert unwanted not in output
