"""What a worker loads for the operators of a phase, and how a phase can add to it."""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext

import pyarrow as pa

from nextscale.pipelines.engine.job import Job
from nextscale.pipelines.engine.pool import RunCosts


class Loader:
    """Loads the batches of one worker. A subclass adds what a `Prefetcher` has fetched."""

    def __init__(self, job: Job) -> None:
        self.job = job

    def load(self, part: int, rows: pa.Table) -> pa.Table:
        """Return some rows of a part with everything that determines their results."""
        return self.job.phase.input.load(self.job.storage, rows)

    def complete(self, part: int, changed: pa.Table) -> pa.Table:
        """Return loaded rows that have no valid stored result, as the operators receive them."""
        return changed

    def operator_context(self) -> AbstractContextManager[None]:
        """Return the context in which the operators run."""
        return nullcontext()


class Prefetcher(ABC):
    """A phase that may fetch inputs for all of its rows before any unit runs."""

    @property
    @abstractmethod
    def has_prefetch(self) -> bool:
        """Whether the phase's operators need `prefetch`."""

    @abstractmethod
    def prefetch(self, job: Job, row_counts: Mapping[int, int], costs: RunCosts) -> None:
        """Write the inputs into `Job.prefetched_folder`, which ends with the phase.

        ``row_counts`` has the number of rows to compute, by the number of their part.
        """

    @abstractmethod
    def open_loader(self, job: Job) -> Loader:
        """Return the loader of a worker."""


def open_loader(job: Job) -> Loader:
    return job.phase.open_loader(job) if isinstance(job.phase, Prefetcher) else Loader(job)
