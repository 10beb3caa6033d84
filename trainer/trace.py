"""Record which packs a rank has trained on, in the workspace of the packs (`infra.tables.traces`).

Ranks do not communicate for this. A thread writes each step while the next one is computed.
"""

import logging
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor

from nextscale.infra.store.storage import Storage, client_errors
from nextscale.infra.tables import traces
from nextscale.infra.tables.pins import run_name
from nextscale.infra.training.distributed import Ranks
from nextscale.packing.packs import Packs
from nextscale.trainer.batch import PackTensors
from nextscale.trainer.log import StepLog, StepTotals
from nextscale.trainer.pinned_packs import find_workspace, pin_or_warn

logger = logging.getLogger(__name__)


class Tracer:
    """Writes a rank's trace. It does nothing before `start`, and after the store has failed."""

    def __init__(self, ranks: Ranks) -> None:
        self._ranks = ranks
        self._storage: Storage | None = None
        self._thread = ThreadPoolExecutor(max_workers=1)
        self._writing: Future[None] | None = None

    def __enter__(self) -> "Tracer":
        return self

    def __exit__(self, *_: object) -> None:
        with self._thread:
            self._submit(lambda: self._trace.compact())
            self.wait()

    def start(self, packs: Packs, output: str, step: int) -> None:
        """Pin the packs, and remove the rows after ``step``, from which the run resumes.

        Packs outside of a workspace get no trace.
        """
        storage = find_workspace(packs)
        if storage is None:
            return
        ranks = self._ranks
        run = run_name(storage, output)
        pin = pin_or_warn(packs, output) if ranks.is_first else None

        def rewind() -> None:
            self._trace = traces.RankTrace(storage, run, ranks.rank)
            self._trace.rewind(step)
            # The run may have had more ranks, whose files the present ones divide among them.
            for rank in traces.list_ranks(storage, run):
                if rank >= ranks.size and rank % ranks.size == ranks.rank:
                    traces.RankTrace(storage, run, rank).rewind(step)
            if pin:
                traces.save_run(storage, traces.TracedRun(run, pin))

        self._storage = storage
        self._submit(rewind)
        self.wait()

    def record(
        self, entry: StepLog, epoch: int, packs: Sequence[PackTensors], totals: StepTotals
    ) -> None:
        """Start to write a step, given this rank's packs and their reduced totals."""

        def append() -> None:
            step = {"step": entry.step, "epoch": epoch, "rank": self._ranks.rank}
            rows: list[traces.Row] = []
            for pack, sums in zip(packs, totals.by_document, strict=True):
                documents = traces.describe_documents(pack.documents, sums.tolist())
                rows.append({**step, "pack": pack.number, "documents": documents})
            if self._ranks.is_first:
                names = (field.name for field in traces.METRICS)
                rows[0]["metrics"] = {name: getattr(entry, name) for name in names}
            self._trace.append(rows)

        self._submit(append)

    def wait(self) -> None:
        """Wait for the last write. A failure of the store only causes a warning."""
        if self._storage is None or self._writing is None:
            return
        try:
            self._writing.result()
        except client_errors(self._storage.root) as error:
            logger.warning(
                f"warning: rank {self._ranks.rank} cannot write to {self._storage.root} ({error}), "
                "so the training views lack its further steps: allow writing, and resume the run"
            )
            self._storage = None

    def _submit(self, write: Callable[[], None]) -> None:
        """Start a write after the last one has ended, so that a kill loses at most one step."""
        self.wait()
        if self._storage is not None:
            self._writing = self._thread.submit(write)
