"""Apply `max_failed` to the new rows of a phase, before they replace the stored table.

A row is *new* unless the stored table has it with the same content, or has it as a failed row.
Rejections and repeated keys do not count. The nulls of an operator count as failures if nearly all
of its usual values are missing.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import reduce
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.errors import FailedRowsError
from nextscale.infra.failures import NEARLY_ALL, are_too_many
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables, Trait, has_trait, parse_table
from nextscale.infra.tables.records import Part, load_record
from nextscale.operators.operator import Operator, is_custom, name_of
from nextscale.pipelines.engine.job import Job
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.pool import Retry
from nextscale.pipelines.engine.row_inputs import CONTENT_DIGEST, path_of, read_row_inputs

MAX_READ_PARTS = 8  # This many stored parts show how often an operator gives values.


@dataclass
class Failures:
    """The failures among some new rows of a phase."""

    num_rows: int = 0
    reasons: Counter[str] = field(default_factory=Counter)  # The failed rows by stage and type.
    examples: dict[str, str] = field(default_factory=dict)  # A message for each reason.
    # The rows without an error for which an operator has given a value, by the operator's index.
    num_values: Counter[int] = field(default_factory=Counter)

    def add_errors(self, errors: Iterable[Mapping[str, str]]) -> None:
        for error in errors:
            reason = f"{error['stage']}:{error['type']}"
            self.reasons[reason] += 1
            self.examples.setdefault(reason, error["message"])

    def add(self, other: "Failures") -> None:
        self.num_rows += other.num_rows
        self.reasons += other.reasons
        self.examples = other.examples | self.examples
        self.num_values += other.num_values

    def exceeds(self, phase: PhaseSpec) -> bool:
        return are_too_many(self.reasons.total(), self.num_rows, phase.max_failed)

    def check(self, phase: PhaseSpec) -> None:
        """Raise FailedRowsError if too many rows have failed."""
        if not self.exceeds(phase):
            return
        num_failed = self.reasons.total()
        [(reason, _)] = self.reasons.most_common(1)
        fix = "add max_failed=1" if phase.pool.max_failed is None else "raise its `pool.max_failed`"
        raise FailedRowsError(
            f"{phase.table}: {num_failed:,} of {self.num_rows:,} new rows have failed, mostly as "
            f"{reason} ({self.examples[reason]}). Remove the cause and run the command again. If "
            f"the data are at fault, {fix}"
        )


def check_new_parts(
    job: Job, parts: Mapping[int, Part], map_parts: Callable[..., dict[int, Any]]
) -> None:
    """Raise FailedRowsError if too many new rows of a phase have failed.

    Args:
        job: The phase, with the table's previous version.
        parts: The parts that this run has written, by their numbers.
        map_parts: Calls a function with the job and each of some numbers of parts.
    """
    phase = job.phase
    if phase.max_failed == 1 or "error" not in phase.schema.names:
        return
    watched = _list_watched_columns(phase)
    old_numbers = {old for number in parts for old in job.old_parts(number)}
    growth = sum(part.num_rows for part in parts.values())
    growth -= sum(job.old_part(number).num_rows for number in old_numbers)
    num_errors = sum(part.num_failed for part in parts.values())
    if not watched and num_errors <= phase.max_failed * max(growth, 0):
        return  # The records suffice to rule it out.

    failures = Failures()
    for counted in map_parts(_count_failures, list(parts)).values():
        failures.add(counted)
    num_readable = failures.num_rows - failures.reasons.total()
    for index, columns in watched.items():
        num_values = failures.num_values[index]
        if not are_too_many(num_readable - num_values, num_readable):
            continue
        rate = _measure_usual_rate(job.storage, phase.table, columns)
        num_expected = rate * num_readable
        if rate >= 1 - NEARLY_ALL and are_too_many(num_expected - num_values, num_expected):
            reason = f"{name_of(phase.operators[index])}:null"
            failures.reasons[reason] = num_readable - num_values
            failures.examples[reason] = f"`{columns[0]}` used to have values"
            break
    failures.check(phase)


def discard_failed_part(job: Job, number: int) -> None:
    """Remove a stopped phase's work on a part unless it is sound, so that no retry is needed."""
    path = job.part_path(number)
    if job.storage.exists(path_of(path)):
        failures = _count_failures(job, number)
        is_sound = failures.reasons.total() <= job.phase.max_failed * failures.num_rows
        min_values = (1 - NEARLY_ALL) * failures.num_rows
        if is_sound and all(count >= min_values for count in failures.num_values.values()):
            return
        job.remove_unlisted([path])
    for folder in (
        job.units(number),
        job.prefetched_folder(number),
        *job.precomputed_folders(number),
    ):
        job.storage.remove(folder)


def list_expected_columns(job: Job) -> list[list[str]]:
    """Return the columns of each watched operator that has usually given values."""
    return [
        columns
        for columns in _list_watched_columns(job.phase).values()
        if _measure_usual_rate(job.storage, job.phase.table, columns) >= 1 - NEARLY_ALL
    ]


def have_nearly_all_failed(rows: pa.Table, expected: Sequence[Sequence[str]]) -> bool:
    """Return whether nearly all rows have an error, or no value in some ``expected`` columns."""
    readable = rows.filter(rows["error"].is_null())
    counts = (_count_values(readable, columns) for columns in expected)
    return len(rows) - min(counts, default=len(readable)) > NEARLY_ALL * len(rows)


def _count_failures(job: Job, number: int) -> Failures:
    """Count the new rows of a part that this run has written."""
    key = job.phase.key
    watched = _list_watched_columns(job.phase)
    path = job.part_path(number)
    names = {key, "error", *(name for columns in watched.values() for name in columns)}
    rows = job.storage.read_table(path, sorted(names))

    old = job.old_rows(job.old_parts(number))
    old = old.take(pc.index_in(rows[key], old[key].combine_chunks()))
    if job.phase.lists_files:  # The digest only covers the version of a row's file.
        is_unchanged = pc.and_(old[key].is_valid(), rows["error"].is_null())
    else:
        digests = read_row_inputs(job.storage, path)[CONTENT_DIGEST]
        is_unchanged = pc.equal(digests, old[CONTENT_DIGEST]).fill_null(False)
    rows = rows.filter(pc.invert(pc.or_(is_unchanged, old["error"].is_valid())))

    errors = rows["error"].filter(Retry().mask(rows["error"]))
    readable = rows.filter(rows["error"].is_null())
    failures = Failures(num_rows=len(readable) + len(errors))
    failures.add_errors(errors.to_pylist())
    for index, columns in watched.items():
        failures.num_values[index] = _count_values(readable, columns)
    return failures


def _list_watched_columns(phase: PhaseSpec) -> dict[int, list[str]]:
    """Return the stored columns of each operator whose nulls may be failures, by its index."""
    if not has_trait(phase.table, Trait.WATCHES_NULLS):
        return {}
    watched = {}
    for index, operator in enumerate(phase.operators):
        names = [name for name in operator.writes.names if name in phase.schema.names]
        if not is_custom(operator):  # Reading all embeddings again would take long.
            names = [name for name in names if not name.startswith("embedding")]
        if names and _may_fail_silently(operator):
            watched[index] = names
    return watched


def _may_fail_silently(operator: Operator) -> bool:
    """Return whether it runs a user's code or a network. Other nulls only mean a missing input."""
    if operator.wrapped is not None:
        return _may_fail_silently(operator.wrapped)
    return is_custom(operator) or bool(operator.needs_device and "caption" not in operator.reads)


def _count_values(rows: pa.Table, columns: Sequence[str]) -> int:
    """Return the number of rows that have a value in any of some columns."""
    has_value = reduce(pc.or_, (rows[name].is_valid() for name in columns))
    return int(pc.sum(has_value, min_count=0).as_py())


def _measure_usual_rate(storage: Storage, table: str, columns: list[str]) -> float:
    """Return the fraction of stored rows with a value, from another source if this one is new."""
    kind, own_source, group = parse_table(table)
    for source in (own_source, *storage.names(kind)):
        record = load_record(storage, Tables(kind).of(source, group))
        stored_names = {name for name, *_ in record.metadata["columns"]} if record else set()
        if record is None or not record.num_rows or not stored_names.issuperset(columns):
            continue
        paths = record.paths()[:: ceil_div(len(record.parts), MAX_READ_PARTS)]
        rows = pa.concat_tables(storage.read_table(path, ["error", *columns]) for path in paths)
        readable = rows.filter(rows["error"].is_null())
        return _count_values(readable, columns) / max(len(readable), 1)
    return 0.0
