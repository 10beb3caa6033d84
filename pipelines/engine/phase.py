"""A table that operators compute."""

from dataclasses import dataclass

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.engine.execution import run_phase
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.pool import Retry, RunCosts


@dataclass(frozen=True)
class Phase(PhaseSpec):
    """A table that operators compute (see `engine.execution`)."""

    def materialize(
        self, storage: Storage, retry: Retry | None = None, costs: RunCosts | None = None
    ) -> TableRecord:
        return run_phase(storage, self, retry, costs)
