"""Killed workers: a run repeats no committed unit, and the bytes are equal.

`tests/clusters/test_fault_runs.py` kills nodes and the driver.
"""

import os
import signal
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from nextscale.infra.store.storage import Storage
from nextscale.pipelines.engine.execution import run_phase
from tests.pipelines.conftest import this_process
from tests.pipelines.engine.hash_phase import (
    computed_rows,
    make_phase,
    part_hashes,
)


def wait_until(seen: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 180
    while not seen():
        assert time.monotonic() < deadline
        time.sleep(0.05)


@contextmanager
def after(seen: Callable[[], bool], act: Callable[[], None]) -> Iterator[None]:
    """Call ``act`` when a condition comes true, which must happen while the block runs."""

    def wait_and_act() -> None:
        wait_until(seen)
        act()

    with ThreadPoolExecutor() as pool:
        acted = pool.submit(wait_and_act)
        yield
        assert acted.done(), "the phase has ended too early"
        acted.result()


def processes(log: Path) -> set[str]:
    return {line.split()[0] for line in log.read_text().splitlines()}


def check_hashes(storage: Storage, tmp_path: Path) -> None:
    """Compare the table with that of an uninterrupted run, which has other units."""
    fresh = Storage(str(tmp_path / "fresh"))
    with this_process():
        run_phase(fresh, make_phase(tmp_path / "fresh.log", unit_rows=5))
    assert part_hashes(storage) == part_hashes(fresh)


@pytest.mark.integration
@pytest.mark.usefixtures("ray_session")
def test_a_killed_actor_repeats_at_most_one_unit(tmp_path: Path, monkeypatch) -> None:
    # As with units of the usual size, each fills a block. Smaller ones are repeated together.
    monkeypatch.setattr("nextscale.pipelines.engine.on_ray.BLOCK_ROWS", 2)
    log = tmp_path / "log"
    storage = Storage(str(tmp_path / "ws"))
    log.touch()
    pause_file = tmp_path / "pause"
    pause_file.touch()

    def kill() -> None:
        # Each line of the log starts with the id of the process that computed the row.
        os.kill(int(log.read_text().split()[0]), signal.SIGKILL)
        pause_file.unlink()

    # Kill a worker once 5 rows have been computed. The phase cannot end before that.
    # By default, each of the two GPUs gets a worker.
    with after(lambda: computed_rows(log).total() >= 5, kill):
        run_phase(storage, make_phase(log, workers=None, num_gpus=1, pause_file=str(pause_file)))
    # The phase has 22 rows. Only the worker's current unit of 2 rows is repeated.
    assert computed_rows(log).total() <= 22 + 2
    assert len(processes(log)) >= 2
    check_hashes(storage, tmp_path)
