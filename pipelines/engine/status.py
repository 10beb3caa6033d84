"""``nextscale status RECIPE``: which tables are complete, outdated or missing, and why."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.leases import is_held
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.reuse import make_job
from nextscale.pipelines.engine.table import Table, stored


class NotDoneError(Exception):
    """A table that later ones need is not complete. Its message is the table's path."""


class State(NamedTuple):
    """The state of a table (done, stale, missing or waiting) and the reason."""

    table: str
    state: str
    reason: str


@dataclass(frozen=True)
class StatusCheck:
    """Takes the place of `engine.table.materialize`: records the state of each table instead.

    Raises NotDoneError at the first table that is missing or, unless ``past_outdated``, outdated.
    """

    states: list[State]
    past_outdated: bool = False

    def __call__(self, storage: Storage, table: Table) -> TableRecord:
        record = stored(storage, table)
        outdated = [state.table for state in self.states if state.state != "done"]
        waits_for = [record.table for record in table.inputs if record.table in outdated]
        self.states.append(state_of(storage, table, record, waits_for))
        if record is None or (record.fingerprint != table.fingerprint and not self.past_outdated):
            raise NotDoneError(table.table)
        return record


def state_of(
    storage: Storage, table: Table, record: TableRecord | None, waits_for: Sequence[str] = ()
) -> State:
    """Compare a table with its stored version. ``waits_for`` are its outdated inputs."""
    if record is None:
        reason = "never computed"
        if is_held(storage, table.table):
            reason = "a run is computing it"
        elif storage.names(table.table):
            reason += ", a run was interrupted"
        return State(table.table, "missing", reason)
    if record.row_spec != table.row_spec:
        return State(
            table.table, "stale", f"its parameters have changed: all {record.num_rows:,} rows"
        )
    if waits_for:
        return State(table.table, "waiting", f"for {waits_for[0]}: only changed rows")
    if record.fingerprint == table.fingerprint:
        reason = f"{record.num_rows:,} rows"
        if record.num_failed:
            reason += f", {record.num_failed:,} failed"
        return State(table.table, "done", reason)
    return State(table.table, "stale", _changes(storage, table, record))


def _changes(storage: Storage, table: Table, record: TableRecord) -> str:
    """Return how much of an outdated table a run will compute."""
    if not isinstance(table, PhaseSpec):
        return "its rows have changed"
    job = make_job(storage, table)
    outdated = [part for part in range(table.num_parts) if job.current(part) is None]
    if "num_files" in table.metadata:
        added = table.metadata["num_files"] - record.metadata["num_files"]
        return f"{added:+,} files, {len(outdated)} of {table.num_parts} parts have changed"
    num_rows = sum(len(job.split(part).rows) for part in outdated)
    return f"{num_rows:,} of {record.num_rows:,} rows have changed"
