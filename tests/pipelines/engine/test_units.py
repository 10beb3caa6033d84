"""Few slow rows use all cores, and neither units nor threads change a table."""

import threading
import weakref
from contextlib import suppress
from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import ClassVar

import numpy as np
import pyarrow as pa
import pytest
import torch

from nextscale.infra.networks.memory import cache_models
from nextscale.infra.store.storage import Storage
from nextscale.operators.models.fixed_batches import run_fixed
from nextscale.pipelines.engine import execution, in_process, progress, session
from nextscale.pipelines.engine.execution import run_phase
from nextscale.pipelines.engine.job import make_job
from nextscale.pipelines.engine.pool import Pool, RunCosts
from nextscale.pipelines.engine.session import lazy_session
from nextscale.pipelines.engine.unit_types import new_unit
from nextscale.pipelines.engine.units import UnitQueue
from nextscale.pipelines.engine.workers import UnitWorker
from tests.pipelines.engine.hash_phase import Hash, computed_rows, make_phase, part_hashes


class StoppedError(Exception):
    pass


def interrupt(*_):
    raise StoppedError


@pytest.fixture
def phase(tmp_path, monkeypatch):
    """A phase of 22 rows with the default pool, on a machine with much memory."""
    monkeypatch.setattr(in_process, "usable_local_gb", lambda: 100.0)
    (tmp_path / "log").touch()
    return replace(make_phase(tmp_path / "log"), pool=Pool())


@pytest.mark.parametrize(
    ("loading_s", "row_s", "memory_gb", "rows_before_ray"),
    [(0, 15, 1, 2), (0, 100, 1, 1), (0, 0.1, 1, 22), (40, 0.1, 1, 22), (0, 15, 60, 22)],
)
def test_only_slow_rows_start_ray(
    phase, tmp_path, monkeypatch, loading_s, row_s, memory_gb, rows_before_ray
):
    """The run stops when it starts Ray. If all 22 rows are computed, Ray was never started."""

    # The clock advances by `loading_s` once, and by `row_s` for each computed row.
    def simulated_time():
        num_rows = computed_rows(tmp_path / "log").total()
        return loading_s + num_rows * row_s if num_rows else 0

    monkeypatch.setattr(in_process, "time", SimpleNamespace(monotonic=simulated_time))
    monkeypatch.setattr(in_process, "FIRST_UNIT_ROWS", 1)
    monkeypatch.setattr(in_process, "UNIT_S", 10.0)
    monkeypatch.setattr(session, "MIN_SECONDS", 20.0)
    monkeypatch.setattr(execution, "start_ray", interrupt)
    # With 60 GB per worker, only one worker fits into the 100 GB, so Ray would save no time.
    with lazy_session(num_cpus=16), suppress(StoppedError):
        run_phase(Storage(str(tmp_path)), replace(phase, pool=Pool(memory_gb=memory_gb)))
    assert computed_rows(tmp_path / "log").total() == rows_before_ray


@pytest.mark.parametrize(("num_rows", "num_units"), [(5, 5), (62, 16), (25_600, 100)])
def test_few_rows_are_divided_among_all_workers(phase, tmp_path, num_rows, num_units):
    # Part 0 is divided among 16 workers. The three cases have units of 1, 4 and 256 rows.
    units = UnitQueue(make_job(Storage(str(tmp_path)), phase), {0: num_rows}).take_all(16)
    rows = [unit["start"] + row for unit in units for row in range(unit["num_rows"])]
    assert (len(units), rows) == (num_units, list(range(num_rows)))


def test_a_run_resumes_from_units_of_any_size(phase, tmp_path):
    storage = Storage(str(tmp_path / "resumed"))
    worker = UnitWorker(make_job(storage, phase))
    with worker.settings:
        for start, num_rows in [(2, 3), (3, 1), (9, 2)]:  # They overlap, and leave gaps.
            worker.run_unit(new_unit(0, start, num_rows, batch_rows=2))
    costs = RunCosts()
    run_phase(storage, replace(phase, pool=Pool(unit_rows=3)), costs=costs)

    fresh = Storage(str(tmp_path / "fresh"))
    run_phase(fresh, phase)
    # The units above cover 5 of the 22 rows: 2, 3, 4, 9 and 10.
    assert (part_hashes(storage), costs.amounts["rows_computed"]) == (part_hashes(fresh), 22 - 5)


@pytest.mark.usefixtures("ray_session")
def test_divided_units_have_the_same_bytes_on_ray(phase, tmp_path):
    divided = Storage(str(tmp_path / "divided"))
    whole = Storage(str(tmp_path / "whole"))
    costs = RunCosts()
    run_phase(divided, phase, costs=costs)
    run_phase(whole, replace(phase, pool=Pool(workers=1)))
    # The session has 4 CPUs, and the default pool divides the 22 rows into more units than that.
    assert costs.amounts["units"] > 4
    assert part_hashes(divided) == part_hashes(whole)


@cache_models(1)
def load_weights():
    return torch.randn(4096, 64, generator=torch.Generator().manual_seed(0))


@dataclass(frozen=True)
class Project(Hash):
    """Runs a network whose first two batches wait at a barrier."""

    memory_gb: ClassVar[float] = 1.0
    barriers: ClassVar[list[threading.Barrier]] = []

    def __call__(self, batch):
        def network(inputs):
            if self.barriers:
                self.barriers.pop().wait(timeout=60)
            return inputs @ weights

        weights = load_weights()
        seeds = [int(name, 16) for name in batch["id"].to_pylist()]
        inputs = [np.random.default_rng(seed).random(4096, np.float32) for seed in seeds]
        outputs = run_fixed(inputs, lambda _: network, is_thread_safe=True)
        return batch.append_column("h", pa.array(row.tobytes().hex() for row in outputs))


def test_threads_share_a_model_until_its_phase_ends(phase, tmp_path):
    def run(num_cpus):
        storage = Storage(str(tmp_path / str(num_cpus)))
        with lazy_session(num_cpus=num_cpus):
            weights = weakref.ref(load_weights())
            run_phase(storage, replace(phase, operators=(Project(""),)))
            # The phase has freed the cached model.
            assert weights() is None
        return part_hashes(storage)

    # The barrier only opens if two batches run at the same time.
    Project.barriers.extend([threading.Barrier(2)] * 2)
    assert run(num_cpus=3) == run(num_cpus=1)


def test_the_remaining_time_excludes_loading(monkeypatch):
    unit_progress = progress.UnitProgress("captions", 100, started_s=0.0)
    unit_progress.expect_loading(num_workers=1)
    monkeypatch.setattr(progress, "time", SimpleNamespace(monotonic=lambda: 60.0))
    # Unit 0 has 10 finished rows after 60 s. This includes loading, so no rate is shown yet.
    unit_progress.advance(0, 10)
    assert unit_progress.line(60.0).endswith("10/100 rows")
    unit_progress.advance(0, 20)
    # After loading, 10 rows took 5 s, so the remaining 80 rows take 40 s.
    assert unit_progress.line(65.0).endswith("2.0 rows/s  0:00:40 left")
