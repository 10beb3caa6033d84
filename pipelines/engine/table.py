"""The base class of all tables, and `materialize`, which brings a table up to date.

A pipeline describes each of its tables as a `Table`, and passes it to a `TableAction`. The action
is normally `materialize`. `nextscale status` passes an action that only compares fingerprints, and
`nextscale workspace retry` passes one that selects failed rows. The list of phases therefore exists
only once.

Operators compute most tables (`Phase`). Decisions, duplicates and packs have their own `update`,
and small tables only define `DriverTable.write`. For all of them, `is_up_to_date` decides whether
work is needed. A run holds a lease on a table while it computes it, so a second run waits and uses
the result.

Recipes with different parameters can share a table, such as the documents of a dataset at several
levels. The last record for each setting is kept, and `load_input` finds the matching one.
"""

import logging
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, final

from nextscale.infra.config import build
from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.leases import Lease, hold
from nextscale.infra.tables.names import Trait, has_trait, stage_of
from nextscale.infra.tables.records import (
    ALL_ROWS,
    LACKS_ROWS,
    TableRecord,
    lineage,
    load_record,
    run_of,
    save_record,
)
from nextscale.pipelines.engine.headings import announce_stage
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.pool import Retry, RunCosts
from nextscale.pipelines.engine.progress import latest_line

logger = logging.getLogger(__name__)


class Table(ABC):
    """A table of the workspace that knows how it is computed. Subclasses define `update`."""

    if TYPE_CHECKING:  # At run time, properties would hide the fields of a dataclass.

        @property
        def table(self) -> str:
            """The table's path in the workspace, such as ``scores/photos/heuristics``."""

        @property
        def row_spec(self) -> str:
            """A digest of the operators and parameters that determine a row's values."""

        @property
        def fingerprint(self) -> str:
            """A digest of `row_spec` and the input data. The table is outdated if it changes."""

        @property
        def inputs(self) -> tuple[TableRecord, ...]:
            """The tables that it is computed from."""

    @abstractmethod
    def update(self, storage: Storage, retry: Retry | None, costs: RunCosts | None) -> TableRecord:
        """Compute an outdated table, and save and return its record."""

    def has_work_left(self, old: TableRecord, retry: Retry | None) -> bool:
        """Return whether a stored version needs an update although its fingerprint matches."""
        return False

    def reuse(self, storage: Storage, old: TableRecord) -> TableRecord:
        """Return the record of an up-to-date table. Subclasses may adjust it or clean up."""
        return old

    @final
    def materialize(
        self, storage: Storage, retry: Retry | None = None, costs: RunCosts | None = None
    ) -> TableRecord:
        """Update the stored table if it is outdated, and return its record. This takes no lease.

        With ``retry``, matching failed rows are recomputed. ``costs`` adds up what the run
        costs.
        """
        return reuse_stored(storage, self, retry) or self.update(storage, retry, costs)


def is_up_to_date(table: Table, old: TableRecord | None, retry: Retry | None = None) -> bool:
    """Return whether a run can use the `stored` version of a table without computing anything."""
    if old is None or old.fingerprint != table.fingerprint or LACKS_ROWS in old.metadata:
        return False
    return not table.has_work_left(old, retry)


def reuse_stored(storage: Storage, table: Table, retry: Retry | None) -> TableRecord | None:
    """Return the stored record if it is up to date, or None if the table must be computed."""
    old = stored(storage, table)
    if old is None or not is_up_to_date(table, old, retry):
        return None
    record = table.reuse(storage, old)
    # Make this version the current one again, in case a recipe with other settings has replaced it.
    save_record(storage, record)
    return record


TableAction = Callable[[Storage, Table], TableRecord]
"""What a pipeline does with each of its tables: `materialize` it, or only look at its state."""


def stored(storage: Storage, table: Table | PhaseSpec) -> TableRecord | None:
    """Return the stored version of a table, if possible the one with the same settings."""
    if has_trait(table.table, Trait.CHANGES_IN_PLACE):
        return load_record(storage, table.table)
    # This empty record only serves to compute the digest of the settings.
    planned = TableRecord(
        table.table,
        fingerprint="",
        row_spec=table.row_spec,
        key="",
        parts=(),
        inputs=lineage(table.inputs),
        row_filter=getattr(table, "row_filter", ALL_ROWS),
    )
    return load_record(storage, table.table, planned.settings)


def load_stored(storage: Storage, table: Table) -> TableRecord:
    """Return the record of a table that is known to be up to date. This is a `TableAction`."""
    record = stored(storage, table)
    assert record is not None, table.table
    return record


def load_existing(
    storage: Storage, table: str, advice: str = "check the name and --workspace", settings: str = ""
) -> TableRecord:
    """Return the record of a table that must exist.

    Args:
        storage: The workspace.
        table: The table's path in the workspace.
        advice: What the error message tells the user to do.
        settings: The `TableRecord.settings` of the preferred version. Default: the latest version.

    Raises:
        ConfigError: If the table does not exist.
    """
    record = load_record(storage, table, settings)
    if record is None:
        raise ConfigError(f"{storage.path(table)} does not exist: {advice}")
    return record


def load_input(storage: Storage, record: TableRecord, table: str) -> TableRecord:
    """Return the record of the input ``table``, with the settings that ``record`` was built from.

    A later run may have used other settings, such as another level. If the original settings are no
    longer stored, the latest record is returned. Raises ConfigError if the table does not exist.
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


def build_described[T](cls: type[T], described: dict[str, Any]) -> T:
    """Rebuild a settings dataclass from the JSON values that `records.describe` has produced."""
    return build(cls, {key: value for key, value in described.items() if key != "class"})


def materialize(
    storage: Storage, table: Table, retry: Retry | None = None, costs: RunCosts | None = None
) -> TableRecord:
    """Update a stored table if it is outdated, and return its record.

    If another process is updating the table, wait and use its result.

    Args:
        storage: The workspace.
        table: The description of the table.
        retry: Selects failed rows to recompute, even if the table is up to date.
        costs: An accumulator to which the run's costs are added.
    """
    record = reuse_stored(storage, table, retry)
    if record is not None:
        return record

    def log_waiting(lease: Lease) -> None:
        logger.info(f"  {table.table:<28} waiting: it is being updated by {lease}")

    announce_stage(stage_of(table.table, (record.table for record in table.inputs)))
    with hold(storage, table.table, table.row_spec, log_waiting, latest_line):
        return table.materialize(storage, retry, costs)
