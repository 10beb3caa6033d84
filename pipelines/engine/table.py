"""What the engine asks of a table: its identity, and to update itself."""

import logging
from collections.abc import Callable
from typing import Any, Protocol, TypeVar

from nextscale.infra.config import build
from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.leases import Lease, hold
from nextscale.infra.tables.records import TableRecord, lineage, load_record, run_of
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.pool import Retry, RunCosts
from nextscale.pipelines.engine.progress import latest_line

logger = logging.getLogger(__name__)

T = TypeVar("T")


class Table(Protocol):
    """A table of the workspace that knows how it is computed."""

    @property
    def table(self) -> str:
        """Its path in the workspace, such as ``scores/photos/heuristics``."""

    @property
    def row_spec(self) -> str:
        """Digest of everything that determines a row's values."""

    @property
    def fingerprint(self) -> str:
        """Digest of the values and of which rows exist."""

    @property
    def inputs(self) -> tuple[TableRecord, ...]:
        """The tables that it is computed from."""

    def materialize(
        self, storage: Storage, retry: Retry | None = None, costs: RunCosts | None = None
    ) -> TableRecord:
        """Update the stored table if it is outdated, and return its record.

        With ``retry``, matching failed rows are computed again. ``costs`` adds up what the run
        costs.
        """


Run = Callable[[Storage, Table], TableRecord]
"""What a pipeline does with each of its tables: `materialize` it, or only look at its state."""


def stored(storage: Storage, table: Table | PhaseSpec) -> TableRecord | None:
    """Return the stored version of a table, if possible the one with the same settings."""
    new = TableRecord(table.table, "", table.row_spec, "", (), inputs=lineage(table.inputs))
    return load_record(storage, table.table, new.settings)


def load_stored(storage: Storage, table: Table) -> TableRecord:
    """Return the record of a table that is known to be up to date. This is a `Run`."""
    record = stored(storage, table)
    assert record is not None, table.table
    return record


def load_existing(
    storage: Storage, table: str, advice: str = "check the name and --workspace", settings: str = ""
) -> TableRecord:
    """Do the same as `load_record`. Raises ConfigError if the table does not exist."""
    record = load_record(storage, table, settings)
    if record is None:
        raise ConfigError(f"{storage.path(table)} does not exist: {advice}")
    return record


def load_input(storage: Storage, record: TableRecord, table: str) -> TableRecord:
    """Return a table with the settings from which ``record`` was computed, if they still exist.

    A later run may have used other settings, such as another level. Raises ConfigError.
    """
    return load_existing(storage, table, "run `nextscale curate`", record.inputs.get(table, ""))


def load_run(
    storage: Storage, table: str, advice: str = "check the name and --workspace"
) -> tuple[TableRecord, dict[str, Any]]:
    """Return the records of a table and of its run. Raises ConfigError if one does not exist."""
    record = load_existing(storage, table, advice)
    run = run_of(storage, record)
    if run is None:
        raise ConfigError(
            f"{storage.path('runs')} has no record of the run that wrote {table}: remove {table}, "
            "and run the same command again"
        )
    return record, run


def build_described(cls: type[T], described: dict[str, Any]) -> T:
    """Return the settings that `infra.tables.records.describe` converted to JSON values."""
    return build(cls, {key: value for key, value in described.items() if key != "class"})


def materialize(
    storage: Storage, table: Table, retry: Retry | None = None, costs: RunCosts | None = None
) -> TableRecord:
    """Update a stored table if it is outdated, and return its record.

    If another process is updating it, wait and use its result. For the other arguments, see
    `Table.materialize`.
    """
    old = stored(storage, table)
    # Packs with an equal fingerprint are still written if they lose their outdated documents.
    is_current = getattr(table, "is_current", lambda old: old.fingerprint == table.fingerprint)
    if retry is None and old is not None and is_current(old):
        return table.materialize(storage, retry, costs)

    def wait(lease: Lease) -> None:
        logger.info(f"  {table.table:<28} waiting: it is being updated by {lease}")

    with hold(storage, table.table, table.row_spec, wait, latest_line):
        return table.materialize(storage, retry, costs)
