"""Training loops resume from every step, and then read the packs of an uninterrupted run."""

import copy
import logging
from collections.abc import Iterator
from dataclasses import dataclass, replace
from operator import attrgetter
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader

from nextscale.packing.epochs import packs_at
from nextscale.packing.index import IndexFile
from nextscale.packing.packs import Packs, open_packs
from nextscale.packing.reader import PackStream, logger
from tests.packing.written_packs import NUM_PACKS, write_numbered_packs

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create", "ignore:.set_vital")

NUM_EPOCHS = 3  # The third epoch shows the result of a resume from the end of the second.
EMPTY_PASS = "a pass over that epoch is empty"


@pytest.fixture(scope="module")
def packs(tmp_path_factory: pytest.TempPathFactory) -> Packs:
    folder = tmp_path_factory.mktemp("packs")
    write_numbered_packs(folder)
    return open_packs(folder)


@pytest.fixture
def log(tmp_path: Path) -> Iterator[Path]:
    """A file with the stream's warnings, including those of forked workers."""
    handler = logging.FileHandler(tmp_path / "log")
    logger.addHandler(handler)
    yield tmp_path / "log"
    logger.removeHandler(handler)
    handler.close()


@dataclass(frozen=True)
class Job:
    """The last rank of a training job."""

    num_ranks: int
    num_workers: int = 0
    is_persistent: bool = False
    micro_steps: int = 1
    is_stateful: bool = True  # Otherwise, the job has a plain DataLoader.

    @property
    def epoch_length(self) -> int:
        return NUM_PACKS // (self.num_ranks * self.micro_steps) * self.micro_steps

    def create_loader(self, packs: Packs, **start: int) -> Any:
        ranks = {"rank": self.num_ranks - 1, "num_ranks": self.num_ranks}
        stream = PackStream(packs, micro_steps=self.micro_steps, **ranks, **start)
        return (StatefulDataLoader if self.is_stateful else DataLoader)(
            stream,
            batch_size=None,
            collate_fn=attrgetter("index"),
            num_workers=self.num_workers,
            persistent_workers=self.is_persistent,
            multiprocessing_context="fork" if self.num_workers else None,
            generator=torch.Generator().manual_seed(0),  # Scripts set the same seed at each start.
        )

    def find_owner(self, loader: Any) -> Any:
        """Return the object whose state the job saves."""
        return loader if self.is_stateful else loader.dataset

    def list_packs(self, epoch: int, consumed: int = 0) -> list[tuple[int, int]]:
        """Return the epoch and the pack of each micro-step, without a stream."""
        stop = NUM_PACKS - (NUM_PACKS - consumed) % (self.num_ranks * self.micro_steps)
        positions = range(consumed + self.num_ranks - 1, stop, self.num_ranks)
        return [(epoch, pack) for pack in packs_at(positions, NUM_PACKS, epoch, seed=0).tolist()]

    def list_run(self, first_epoch: int = 0) -> list[tuple[int, int]]:
        return [row for epoch in range(first_epoch, NUM_EPOCHS) for row in self.list_packs(epoch)]


@dataclass(frozen=True)
class Checkpoint:
    step: int  # The number of micro-steps since the start of the run.
    epoch: int
    is_after_loop: bool
    state: dict[str, Any]


def save_checkpoints(job: Job, packs: Packs) -> list[Checkpoint]:
    """Return a checkpoint from each step of two epochs, and one from after each epoch's loop."""
    loader = job.create_loader(packs)
    owner = job.find_owner(loader)
    checkpoints = []
    step = 0
    for epoch in range(2):
        for _ in loader:
            step += 1
            checkpoints.append(Checkpoint(step, epoch, False, copy.deepcopy(owner.state_dict())))
        checkpoints.append(Checkpoint(step, epoch, True, copy.deepcopy(owner.state_dict())))
    return checkpoints


def resume(
    job: Job, packs: Packs, state: dict[str, Any], first_epoch: int, set_epoch: str
) -> list[tuple[int, int]]:
    """Return the epoch and the pack of each remaining step. ``set_epoch`` is when it is called."""
    loader = job.create_loader(packs)
    if set_epoch == "once":
        loader.dataset.set_epoch(first_epoch)
    job.find_owner(loader).load_state_dict(copy.deepcopy(state))
    steps = []
    for epoch in range(first_epoch, NUM_EPOCHS):
        if set_epoch == "always":
            loader.dataset.set_epoch(epoch)
        steps += [(epoch, pack) for pack in loader]
    return steps


def nightly(case: Job | int) -> Any:
    return pytest.param(case, marks=pytest.mark.nightly)


# With 4, 7 and 12 ranks, an epoch has 5 steps, 3 steps and 1 step.
JOBS = [
    Job(4),
    Job(12),
    Job(4, micro_steps=2),
    Job(4, is_stateful=False),
    pytest.param(Job(12, num_workers=2), marks=pytest.mark.integration),
    pytest.param(Job(7, num_workers=2, is_persistent=True), marks=pytest.mark.integration),
    nightly(Job(7, num_workers=1)),
    nightly(Job(4, num_workers=2)),
    nightly(Job(4, num_workers=3)),
    nightly(Job(4, num_workers=2, micro_steps=2, is_persistent=True)),
    nightly(Job(7, num_workers=2, is_stateful=False)),
]


def describe(job: Job) -> str:
    return "-".join(f"{name}={value}" for name, value in vars(job).items() if value)


@pytest.mark.nightly
@pytest.mark.parametrize("job", JOBS, ids=describe)
def test_a_state_resumes_from_every_step(packs: Packs, log: Path, job: Job) -> None:
    # A stream only knows its own state if it has no workers.
    saving_job = job if job.is_stateful else replace(job, num_workers=0)
    for checkpoint in save_checkpoints(saving_job, packs):
        computed_epoch = checkpoint.step // job.epoch_length
        loops = {
            (checkpoint.epoch, "always"),
            (computed_epoch, "always"),
            (checkpoint.epoch + checkpoint.is_after_loop, "never"),
        }
        if job.epoch_length > 2 * job.num_workers:  # Workers may prefetch all of a shorter epoch.
            loops.add((computed_epoch, "once"))

        for first_epoch, set_epoch in sorted(loops):
            log.write_text("")
            steps = resume(job, packs, checkpoint.state, first_epoch, set_epoch)
            case = (checkpoint.step, checkpoint.is_after_loop, first_epoch, set_epoch)
            assert steps == job.list_run()[checkpoint.step :], case
            if first_epoch < computed_epoch:
                assert EMPTY_PASS in log.read_text(), case
            elif set_epoch != "never" or not checkpoint.is_after_loop:
                assert log.read_text() == "", case


@pytest.mark.parametrize(
    "job", [Job(7), Job(7, is_stateful=False), nightly(Job(7, num_workers=2))], ids=describe
)
def test_a_state_from_right_after_a_resume_resumes_too(packs: Packs, job: Job) -> None:
    for checkpoint in save_checkpoints(job, packs):
        first_epochs = {checkpoint.epoch, checkpoint.step // job.epoch_length}
        for first_epoch in first_epochs:
            loader = job.create_loader(packs)
            job.find_owner(loader).load_state_dict(copy.deepcopy(checkpoint.state))
            loader.dataset.set_epoch(first_epoch)
            state = job.find_owner(loader).state_dict()
            steps = resume(job, packs, state, first_epoch, "always")
            assert steps == job.list_run()[checkpoint.step :]


@pytest.mark.parametrize("num_workers", [0, *(nightly(count) for count in (1, 2))])
def test_other_ranks_resume_from_every_step(packs: Packs, log: Path, num_workers: int) -> None:
    """Each step of the first run has consumed the packs of 7 ranks."""
    for num_ranks in (2, 12):
        job = Job(num_ranks, num_workers, is_stateful=False)
        for epoch, consumed in ((e, count) for e in range(2) for count in (0, 7, 14, 21)):
            log.write_text("")
            loader = job.create_loader(packs, epoch=epoch, packs_consumed=consumed)
            steps = [(e, pack) for e in range(epoch, NUM_EPOCHS) for pack in loader]
            rest = job.list_packs(epoch, consumed)
            assert steps == rest + job.list_run(epoch + 1)
            assert log.read_text().count(EMPTY_PASS) == (0 if rest else 1)


@pytest.mark.parametrize("job", [Job(7), nightly(Job(7, num_workers=2))], ids=describe)
def test_a_run_that_stops_after_each_step_equals_an_uninterrupted_run(
    packs: Packs, job: Job
) -> None:
    state: dict[str, Any] = {}
    steps = []
    for step in range(NUM_EPOCHS * job.epoch_length):
        loader = job.create_loader(packs)
        loader.load_state_dict(state)
        loader.dataset.set_epoch(step // job.epoch_length)
        steps.append((step // job.epoch_length, next(iter(loader))))
        state = copy.deepcopy(loader.state_dict())
    assert steps == job.list_run()


def test_a_loop_that_counts_from_0_again_skips_the_finished_epochs(packs: Packs) -> None:
    job = Job(7, is_stateful=False)
    for checkpoint in save_checkpoints(job, packs):
        assert (
            resume(job, packs, checkpoint.state, 0, "always") == job.list_run()[checkpoint.step :]
        )


def test_the_next_epoch_starts_although_packs_were_appended(packs: Packs) -> None:
    job = Job(7)
    earlier_packs = replace(packs, folders={"": IndexFile(packs.index[:15], 0)})
    last_step = save_checkpoints(job, earlier_packs)[1]  # The 15 packs fill two steps.
    assert resume(job, packs, last_step.state, 1, "always") == job.list_run(1)
