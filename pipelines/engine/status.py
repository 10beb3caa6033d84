"""Which tables of a pipeline are up to date, and what a run would compute. Nothing is written."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Literal, NamedTuple

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.leases import is_held
from nextscale.infra.tables.names import Tables, Trait, has_trait
from nextscale.infra.tables.records import Part, TableRecord, load_record, load_variants
from nextscale.infra.tables.undo import REFUSED
from nextscale.infra.wording import count_of
from nextscale.pipelines.engine.job import make_job
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.reuse import split_part
from nextscale.pipelines.engine.table import Table, is_up_to_date, stored


class State(NamedTuple):
    """A line of `nextscale status`."""

    table: str
    state: Literal["done", "partial", "outdated", "missing", "waiting", "queued", "running"]
    reason: str
    inputs: tuple[str, ...] = ()  # The tables that it is computed from, if they are known.


@dataclass(frozen=True)
class Comparison:
    """A table as a recipe describes it, and its stored version."""

    table: Table
    record: TableRecord | None
    waits_for: tuple[str, ...] = ()  # The names of its outdated input tables.

    @property
    def has_new_parameters(self) -> bool:
        """Whether the table's parameters have changed, so that a run may recompute all rows."""
        return self.record is not None and self.record.row_spec != self.table.row_spec

    @property
    def is_outdated(self) -> bool:
        """Whether a run may compute rows of the table."""
        return bool(self.waits_for) or not is_up_to_date(self.table, self.record)


_uses_refused = ContextVar("uses_refused", default=False)


@contextmanager
def using_refused_work() -> Iterator[None]:
    """Let dry runs continue from the tables of a refused run, which no other reader sees."""
    token = _uses_refused.set(True)
    try:
        yield
    finally:
        _uses_refused.reset(token)


def list_refused(storage: Storage, table: str) -> list[TableRecord]:
    return [record for record in load_variants(storage, table) if REFUSED in record.metadata]


class DryRun:
    """A `TableAction` that compares each table with its stored version, and computes nothing."""

    def __init__(self) -> None:
        self.comparisons: list[Comparison] = []
        self._outdated: set[str] = set()
        self.waits_for = ""  # The table that has kept a stage from describing its own.

    def __call__(self, storage: Storage, table: Table) -> TableRecord:
        waits_for = tuple(record.table for record in table.inputs if record.table in self._outdated)
        comparison = Comparison(table, stored(storage, table), waits_for)
        if _uses_refused.get() and not waits_for and comparison.is_outdated:
            attempts = (Comparison(table, item) for item in list_refused(storage, table.table))
            comparison = next((item for item in attempts if not item.is_outdated), comparison)
        self.comparisons.append(comparison)
        if comparison.is_outdated:
            self._outdated.add(table.table)
        if comparison.record is not None:
            return comparison.record
        # An empty placeholder lets the pipeline describe the tables that depend on this one.
        empty_part = Part(file="", num_rows=0)
        return TableRecord(table.table, fingerprint="", row_spec="", key="", parts=(empty_part,))

    def are_current(self, storage: Storage, records: Iterable[TableRecord]) -> bool:
        """Return whether a real run would leave these tables as they are."""
        for record in records:
            is_decisions = has_trait(record.table, Trait.DECIDES)
            # After a change that was undone, a run restores an earlier version of the decisions.
            if record.table in self._outdated or (
                is_decisions and record != load_record(storage, record.table)
            ):
                self.waits_for = record.table
                return False
        return True


def state_of(storage: Storage, comparison: Comparison) -> State:
    """Return the state of a table with its reason. This may read the outdated parts."""
    inputs = tuple(record.table for record in comparison.table.inputs)
    return _find_state(storage, comparison)._replace(inputs=inputs)


def _find_state(storage: Storage, comparison: Comparison) -> State:
    table = comparison.table
    record = comparison.record
    if comparison.is_outdated and is_held(storage, table.table):
        return State(table.table, "running", "a run is computing it")
    if record is None:
        reason = "never computed"
        if storage.names(table.table):
            reason += ", a run was interrupted"
        return State(table.table, "missing", reason)
    if comparison.has_new_parameters:
        return State(table.table, "outdated", _describe_new_settings(table, record))
    if comparison.waits_for:
        return State(table.table, "waiting", f"for {comparison.waits_for[0]}: only changed rows")
    if comparison.is_outdated:
        return State(table.table, "outdated", _describe_changes(storage, table, record))
    return State(table.table, "done", _describe_content(record))


def _count_rows(record: TableRecord) -> str:
    return count_of(record.num_rows, "packs" if Tables.PACKS.includes(record.table) else "rows")


def _describe_content(record: TableRecord) -> str:
    """Describe the rows of an up-to-date table."""
    if not record.num_failed:
        return _count_rows(record)
    # Other tables also count the rejected samples, and the kept ones that are not packed.
    outcome = "failed" if has_trait(record.table, Trait.DECIDES) else "without output"
    return f"{_count_rows(record)}, {record.num_failed:,} {outcome}"


def _describe_new_settings(table: Table, record: TableRecord) -> str:
    """Describe which settings have outdated a table, and what follows from them."""
    if Tables.DUPLICATES.includes(table.table):
        return "the rules or `duplicates` have changed, which choose the copy that stays"
    if has_trait(table.table, Trait.DECIDES):
        return "the rules or the resampling have changed, which only read stored scores"
    if isinstance(table, PhaseSpec) and table.shares_rows_with(record):
        return "its settings have changed, which only affects some rows"
    return f"its settings have changed, which affects its {_count_rows(record)}"


def _describe_changes(storage: Storage, table: Table, record: TableRecord) -> str:
    """Describe why a table is outdated, and how much of it a run will compute."""
    if record.fingerprint == table.fingerprint:
        # Only an option that is not in the fingerprint can have left work to do.
        holds_cuts = record.metadata.get("cuts", {}).get("held")
        options = "`decide.hold_cuts`" if holds_cuts else "`pack.mode` or `pack.outdated`"
        return f"{options} has changed"
    if not isinstance(table, PhaseSpec):
        return "its rows have changed"
    job = make_job(storage, table)
    outdated_parts = [part for part in range(table.num_parts) if job.current(part) is None]
    if table.lists_files:  # A source's rows are unknown until its files are read.
        files = count_of(table.metadata["num_files"], "files")
        files += f" (before: {record.metadata['num_files']:,})"
        return f"{files}, {len(outdated_parts)} of {table.num_parts} parts have changed"
    # `split_part` separates the rows to compute (`rows`) from the rows that can be reused.
    num_rows = sum(len(split_part(job, part).rows) for part in outdated_parts)
    if num_rows > record.num_rows:
        return f"{num_rows:,} rows are new or have changed"
    return f"{num_rows:,} of {record.num_rows:,} rows have changed"
