"""Record which packs a rank has trained on, in the workspace of the packs (`infra.tables.traces`).

Ranks only wait for each other at the start. A thread writes each step during the next one.
"""

import logging
from collections import deque
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import Any

from nextscale.infra.store.storage import Storage, client_errors
from nextscale.infra.tables import traces
from nextscale.infra.tables.pins import run_name
from nextscale.infra.training.distributed import Ranks
from nextscale.packing.packs import Packs
from nextscale.packing.tensors import PackTensors
from nextscale.trainer.log import StepLog, StepTotals
from nextscale.trainer.model_card import list_origins
from nextscale.trainer.pinned_packs import find_workspace, pin_or_warn

logger = logging.getLogger(__name__)

RETRY_STEPS = 100  # A failing store may take long to answer, so it is not tried in every step.
MAX_PENDING_STEPS = 1000  # While the store fails, older steps are dropped from memory.


class Tracer:
    """Writes a rank's trace. It does nothing before `start`, and only warns if the store fails."""

    def __init__(self, ranks: Ranks) -> None:
        self._ranks = ranks
        self._storage: Storage | None = None
        self._trace: traces.RankTrace | None = None
        self._pending = deque[list[traces.Row]](maxlen=MAX_PENDING_STEPS)
        self._is_failing = False
        self._thread = ThreadPoolExecutor(max_workers=1)
        self._writing: Future[None] | None = None

    def __enter__(self) -> "Tracer":
        return self

    def __exit__(self, *_: object) -> None:
        with self._thread:
            self._wait()
            self._write_pending(must_compact=True)

    def start(self, packs: Packs, output: str, state: Mapping[str, Any]) -> None:
        """Pin the packs, and remove the rows after the step of ``state``, where the run resumes.

        Packs outside of a workspace get no trace.
        """
        self._storage = find_workspace(packs)
        self._packs = packs
        self._output = output
        self._run_id = state["training"]["run_id"]
        self._origins = list_origins(state)
        self._stored_step = state["step"]
        self._pin = pin_or_warn(packs, output) if self._ranks.is_first else None
        if self._pin and self._storage is not None:
            with suppress(*client_errors(self._storage.root)):  # `_write_pending` warns.
                traces.set_aside(self._storage, run_name(self._storage, output), self._run_id)
        self._ranks.barrier()
        self._write_pending()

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
            self._pending.append(rows)
            if not self._is_failing or entry.step % RETRY_STEPS == 0:
                self._write_pending()

        self._wait()  # A kill then loses at most one step.
        if self._storage is not None:
            self._writing = self._thread.submit(append)

    def flush(self) -> None:
        """Wait for the last write, and retry the steps that the store has not accepted."""
        self._wait()
        self._write_pending()

    def _wait(self) -> None:
        if self._writing is not None:
            self._writing.result()

    def _write_pending(self, *, must_compact: bool = False) -> None:
        """Store the pending steps. If the store fails, keep them and warn once."""
        storage = self._storage
        if storage is None:
            return
        try:
            if self._trace is None or self._is_failing:
                self._trace = self._open_trace(storage)
            while self._pending:
                self._trace.append(self._pending[0])
                self._stored_step = self._pending.popleft()[0]["step"]
            if must_compact:
                self._trace.compact()
            self._is_failing = False
        except client_errors(storage.root) as error:
            if not self._is_failing:
                logger.warning(
                    f"warning: rank {self._ranks.rank} cannot write to {storage.root} ({error}), "
                    f"so the training views lack its steps after {self._stored_step}. It adds the "
                    f"last {MAX_PENDING_STEPS:,} steps when it can write again"
                )
            self._is_failing = True

    def _open_trace(self, storage: Storage) -> traces.RankTrace:
        """Return the rank's trace, without the rows of discarded or partly written steps."""
        ranks = self._ranks
        run = run_name(storage, self._output)
        trace = traces.RankTrace(storage, run, ranks.rank)
        trace.rewind(self._stored_step)
        # The run may have had more ranks, whose files the present ones divide among them.
        for rank in traces.list_ranks(storage, run):
            if rank >= ranks.size and rank % ranks.size == ranks.rank:
                traces.RankTrace(storage, run, rank).rewind(self._stored_step)

        if ranks.is_first and self._is_failing:
            self._pin = self._pin or pin_or_warn(self._packs, self._output)
        if self._pin:
            components = storage.read_json(self._pin)["metadata"]["components"]
            datasets = [component["dataset"] for component in components]
            traced = traces.TracedRun(run, self._pin, self._run_id, datasets, self._origins)
            traces.save_run(storage, traced)
        return trace
