"""Small work runs in the calling process, and moves to Ray if it is long or has crashed."""

import json
import os
import subprocess
import sys
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import ClassVar
from unittest.mock import patch

import cv2
import pyarrow as pa
import pytest
import torch
from threadpoolctl import threadpool_info, threadpool_limits

from nextscale.infra.errors import PluginError
from nextscale.infra.networks.memory import max_batch_rows
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import run_of
from nextscale.operators.image.aesthetics import Aesthetics
from nextscale.operators.models.mobilenets import load_nima
from nextscale.pipelines.engine import in_process, session, sizing
from nextscale.pipelines.engine.execution import run_phase
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.engine.progress import UnitProgress
from nextscale.pipelines.engine.session import is_ray_faster, lazy_session
from nextscale.pipelines.engine.tasks import parallel_map
from tests.pipelines.conftest import this_process
from tests.pipelines.engine.hash_phase import (
    Hash,
    HashWithModel,
    WaitForProgress,
    computed_rows,
    make_phase,
    part_hashes,
)
from tests.pipelines.projects import save_image

ROOT = Path(__file__).parents[3]


def run_python(code: str, *arguments: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", code, *map(str, arguments)]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True)


@pytest.mark.parametrize(
    ("elapsed_s", "left_s", "num_workers", "expected"),
    [(20, 40, 2, True), (20, 39, 2, False), (19, 9999, 64, False), (9999, 9999, 1, False)],
)
def test_ray_is_only_started_for_long_work_on_which_it_saves_enough_time(
    monkeypatch, elapsed_s, left_s, num_workers, expected
):
    """The work must have run for 20 s, and Ray must save 20 s. Two workers save half the rest."""
    monkeypatch.setattr(session, "MIN_SECONDS", 20.0)
    with lazy_session():
        assert is_ray_faster(elapsed_s, left_s, num_workers) == expected
    # Outside of a lazy session, nothing would shut Ray down.
    assert not is_ray_faster(elapsed_s, left_s, num_workers)


@pytest.mark.usefixtures("ray_session")
def test_long_work_moves_to_ray_and_has_the_same_bytes(tmp_path, monkeypatch):
    def run(name):
        log = tmp_path / f"{name}.log"
        storage = Storage(str(tmp_path / name))
        phase = replace(make_phase(log, workers=2), operators=(HashWithModel(str(log)),))
        with this_process(), lazy_session(num_cpus=2):
            record = run_phase(storage, phase)
            assert session.uses_ray() == (name == "moved")  # Ray stays for later work.
        assert set(computed_rows(log).values()) == {1}
        num_local_rows = log.read_text().count(f"{os.getpid()} ")
        return part_hashes(storage), num_local_rows, run_of(storage, record)

    # A short phase computes all of its 22 rows in this process.
    parts, num_local_rows, record = run("here")
    assert (num_local_rows, record["session"], record["pool"]["workers"]) == (22, "this process", 1)

    # With this limit, any work counts as long.
    monkeypatch.setattr(session, "MIN_SECONDS", 1e-9)
    moved_parts, num_local_rows, record = run("moved")
    assert moved_parts == parts
    assert num_local_rows == 2  # Only the first unit has run in this process.
    assert (record["rows_computed"], record["pool"]["workers"]) == (22, 2)
    assert record["device_class"].endswith(" cpu")

    # `parallel_map` also moves to Ray after its first call.
    with this_process(), lazy_session(num_cpus=2):
        processes = list(parallel_map(lambda: os.getpid(), [(), (), ()]))
    assert [process == os.getpid() for process in processes] == [True, False, False]


CRASH = """
import sys
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.engine.execution import run_phase
from tests.pipelines.engine.hash_phase import make_phase
run_phase(Storage(sys.argv[1]), make_phase(sys.argv[2], poison=True))
"""


@pytest.mark.usefixtures("ray_session")
def test_after_a_row_crashes_the_command_the_next_run_fails_only_that_row(tmp_path, capsys):
    storage = Storage(str(tmp_path / "ws"))
    log = tmp_path / "log"
    # With `poison=True`, which the script also sets, one row makes the operator end its process.
    crashed = run_python(CRASH, storage.root, log)
    # The process exits at the sixth of the 22 rows.
    assert (crashed.returncode, crashed.stderr, computed_rows(log).total()) == (1, "", 5)
    with this_process(), lazy_session():
        record = run_phase(storage, make_phase(log, poison=True))
    assert (record.num_rows, record.num_failed) == (22, 1)
    assert " was killed" in capsys.readouterr().err
    assert storage.names(f"{record.table}/_units") == []


@pytest.mark.parametrize("error", [KeyboardInterrupt, PluginError])
def test_an_interruption_is_not_a_crash(tmp_path, monkeypatch, error):
    def interrupt(*_):
        raise error

    storage = Storage(str(tmp_path))
    phase = make_phase(tmp_path / "log")
    with patch.object(Hash, "__call__", interrupt), pytest.raises(error):
        run_phase(storage, phase)
    # After a crash, the next run would start Ray, which fails this test.
    monkeypatch.setattr(in_process, "start_ray", pytest.fail)
    # The second run finishes all 22 rows of the phase.
    assert run_phase(storage, phase).num_rows == 22


def check_progress(tmp_path, monkeypatch):
    """Run units of 13 and 9 batches, and return the rows that the progress has shown."""
    log = tmp_path / "log"
    shown = []
    add = UnitProgress.add

    def note(progress, count):
        add(progress, count)
        shown.append(progress.done)
        Path(f"{log}.seen").touch()

    monkeypatch.setattr(UnitProgress, "add", note)
    phase = replace(make_phase(log, unit_rows=13), operators=(WaitForProgress(str(log)),))
    run_phase(Storage(str(tmp_path)), phase)
    return shown


def test_progress_moves_with_each_batch(tmp_path, monkeypatch):
    # The phase has 22 rows, and each batch has one row.
    assert check_progress(tmp_path, monkeypatch) == list(range(1, 23))


@pytest.mark.usefixtures("ray_session")
def test_progress_on_ray_moves_before_a_unit_ends(tmp_path, monkeypatch):
    # The operator waits after its first row until the progress has moved. The phase has 22 rows.
    shown = check_progress(tmp_path, monkeypatch)
    assert (shown[0], shown[-1]) == (1, 22)


def settings():
    blas = {
        library["num_threads"] for library in threadpool_info() if library["user_api"] == "blas"
    }
    threads = [torch.get_num_threads(), cv2.getNumThreads(), pa.cpu_count(), max(blas)]
    return threads, os.environ.get("OMP_NUM_THREADS"), max_batch_rows()


@dataclass(frozen=True)
class LoadAndNote(Hash):
    """Loads a model, and notes the threads of libraries."""

    noted: ClassVar[list[object]] = []

    def __call__(self, batch: pa.Table) -> pa.Table:
        if not self.noted:
            load_nima()
            self.noted.append(settings()[0])
        return super().__call__(batch)


def test_a_phase_uses_one_thread_per_library_and_restores_settings_and_caches(tmp_path, request):
    request.addfinalizer(partial(torch.set_num_threads, torch.get_num_threads()))
    torch.set_num_threads(3)
    log = tmp_path / "log"
    with threadpool_limits(2, "blas"), lazy_session():
        original_settings = settings()
        phase = replace(make_phase(log), operators=(LoadAndNote(str(log)),))
        run_phase(Storage(str(tmp_path)), phase)
        # The operator notes the thread counts of PyTorch, OpenCV, Arrow and BLAS.
        assert (LoadAndNote.noted, settings()) == ([[1, 1, 1, 1]], original_settings)
    # The model that the operator has loaded is no longer cached.
    assert load_nima.cache_info().currsize == 0


def test_models_use_ray_if_the_machine_has_gpus(monkeypatch):
    starts = []
    monkeypatch.setattr(sizing, "start_ray", lambda: starts.append(True))
    # Ray is not needed for a model without GPUs, nor for GPUs without a model.
    sizing.size_pool("phase", Pool(), (Aesthetics(),))
    monkeypatch.setattr(sizing, "has_local_gpus", lambda: True)
    sizing.size_pool("phase", Pool(), ())
    assert not starts
    # Even a pool without GPUs needs Ray, because its model must not see the GPU.
    sizing.size_pool("phase", Pool(num_gpus=0), (Aesthetics(),))
    assert starts


RUN = """
import json, sys
import nextscale
from nextscale.pipelines.engine import session
from nextscale.pipelines.recipes.load import build_recipe

session.MIN_SECONDS, session.has_local_gpus = 600, lambda: False  # on any machine
assert nextscale.run(build_recipe(json.loads(sys.argv[1]))).packs
print(*sorted({"ray", "torch"} & sys.modules.keys()))
"""


@pytest.mark.integration
def test_a_small_run_does_not_import_ray_and_a_second_one_not_even_torch(tmp_path):
    for seed in range(2):
        save_image(tmp_path / f"photos/{seed}.png", seed, caption="A pattern of colours.")

    def run(aesthetics, tokenize):
        recipe = {
            "dataset": "d",
            "workspace": str(tmp_path / "workspace"),
            "sources": [{"name": "s", "kind": "folder", "path": str(tmp_path / "photos")}],
            "scores": [{"name": "g", "operators": ["perceptual_hash", aesthetics]}],
            "duplicates": {},
            "documents": {"level": 64},
            "tokenize": tokenize,
            "pack": {},
        }
        process = run_python(RUN, json.dumps(recipe))
        assert process.returncode == 0, process.stderr
        return process.stdout.split(), sorted(os.listdir(tmp_path / "workspace/runs"))

    # `run` returns which of Ray and PyTorch were imported, and the names of all run records.
    imported, runs = run("aesthetics", {"operator": {"level": 64}})
    assert imported == ["torch"]

    # Settings that only affect the speed do not cause new runs.
    speed_settings = {"batch_rows": 2, "device": "cpu"}
    tokenize = {"operator": {"level": 64, **speed_settings}, "pool": {"unit_rows": 3}}
    assert run({"use": "aesthetics", **speed_settings}, tokenize) == ([], runs)


@pytest.mark.skipif(sys.platform == "darwin", reason="Apple's BLAS has no thread pool")
def test_a_task_has_one_blas_thread_as_on_ray():
    def count_threads():
        [pool] = [pool for pool in threadpool_info() if "numpy" in pool["filepath"]]
        return pool["num_threads"]

    with threadpool_limits(2, "blas"), lazy_session():
        before = threadpool_info()
        assert list(parallel_map(count_threads, [()])) == [1]
        assert threadpool_info() == before
