"""A table that operators compute."""

from dataclasses import dataclass, replace
from typing import Self

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.engine.execution import run_phase
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.pool import Retry, RunCosts
from nextscale.pipelines.engine.table import Table


@dataclass(frozen=True)
class Phase(PhaseSpec, Table):
    """A table that operators compute (see `engine.execution`)."""

    def update(self, storage: Storage, retry: Retry | None, costs: RunCosts | None) -> TableRecord:
        """Run the operators on the outdated rows, and return the table's new record."""
        return run_phase(storage, self, retry, costs)

    def with_max_failed(self, of_recipe: float) -> Self:
        """Return the phase with a limit for its failed rows. That of its pool comes first."""
        limit = of_recipe if self.pool.max_failed is None else self.pool.max_failed
        return replace(self, max_failed=limit)

    def has_work_left(self, old: TableRecord, retry: Retry | None) -> bool:
        """Return whether a retry is requested and the stored table has failed rows."""
        return retry is not None and old.num_failed > 0

    def reuse(self, storage: Storage, old: TableRecord) -> TableRecord:
        """Return the stored record, with the current path of its source if it contains one."""
        if "path" not in self.metadata:
            return old
        # The source may have moved, and documents and the view `results` locate files by this path.
        return replace(old, metadata=old.metadata | {"path": self.metadata["path"]})
