"""Divide the rows that a phase has to compute into units, which are committed separately.

A unit has at most ``unit_rows`` rows. It is divided further if its rows are slow, or if workers
would be idle. The name of its file contains its rows, so a run can resume from units of any size.
"""

import re
from collections import deque
from collections.abc import Iterable

from nextscale.infra.arithmetic import ceil_div
from nextscale.pipelines.engine.job import Job
from nextscale.pipelines.engine.unit_types import Unit, new_unit

UNITS_PER_WORKER = 4  # With several units each, workers end at about the same time.
ROWS_MULTIPLE = 4  # Networks on a CPU pad their batches to at most this many rows by default.
_UNIT_FILE = re.compile(r"(\d+)-n(\d+)\.pq")  # `Job.unit_path` creates these names.


class UnitQueue:
    """The units of a run. ``row_counts`` maps part numbers to the number of rows to compute."""

    def __init__(self, job: Job, row_counts: dict[int, int]) -> None:
        self.units: list[Unit] = []  # A unit's `number` is its index in this list.
        self.waiting: deque[Unit] = deque()  # These units have not been taken yet.
        self.committed: dict[int, list[range]] = {}  # The rows of each part's unit files.
        self.rows_left = dict.fromkeys(row_counts, 0)  # The uncommitted rows of each part.

        pool = job.phase.pool
        for part, num_rows in row_counts.items():
            folder = job.units(part)
            files = job.storage.names(folder) if folder in job.unit_folders else []
            self.committed[part], gaps = _find_committed_rows(files, num_rows)
            for gap in gaps:
                self.rows_left[part] += len(gap)
                for start in gap[:: pool.max_unit_rows]:
                    unit_rows = min(pool.max_unit_rows, gap.stop - start)
                    unit = new_unit(part, start, unit_rows, pool.batch_rows)
                    unit.update({"number": len(self.units), "is_only": unit_rows == num_rows})
                    self.units.append(unit)
        self.waiting.extend(self.units)

    def add_other_source(self, source: int, units: Iterable[Unit]) -> None:
        """Append the units of another job. They only leave unit files, which its own run merges."""
        for unit in units:
            self.units.append(
                {**unit, "source": source, "is_only": False, "number": len(self.units)}
            )
            self.waiting.append(self.units[-1])

    def count_waiting_rows(self) -> int:
        return sum(unit["num_rows"] for unit in self.waiting)

    def take(self, max_rows: int) -> Unit:
        """Return the next unit. Its rows after ``max_rows`` stay in the queue as a new unit."""
        unit = self.waiting.popleft()
        if unit["num_rows"] > max_rows:
            unit["is_only"] = False
            rest: Unit = {
                **unit,
                "start": unit["start"] + max_rows,
                "num_rows": unit["num_rows"] - max_rows,
                "number": len(self.units),
            }
            unit["num_rows"] = max_rows
            self.units.append(rest)
            self.waiting.appendleft(rest)
        return unit

    def take_all(self, num_workers: int, min_rows: int = 1) -> list[Unit]:
        """Return all waiting units, divided down to ``min_rows`` so that the workers are busy."""
        max_rows = ceil_div(self.count_waiting_rows(), num_workers)
        if num_workers > 1:
            num_batches = ceil_div(max_rows, UNITS_PER_WORKER * ROWS_MULTIPLE)
            max_rows = min(max_rows, num_batches * ROWS_MULTIPLE)
        units = []
        while self.waiting:
            units.append(self.take(max(min_rows, max_rows)))
        return units

    def commit(self, number: int) -> None:
        """Register that a unit's file has been written."""
        unit = self.units[number]
        self.committed[unit["part"]].append(range(unit["start"], unit["start"] + unit["num_rows"]))
        self.rows_left[unit["part"]] -= unit["num_rows"]


def _find_committed_rows(files: Iterable[str], num_rows: int) -> tuple[list[range], list[range]]:
    """Return the rows of a part's unit files, and the gaps between them, which may be empty."""
    committed = []
    gaps = []
    next_row = 0
    for file in sorted(files):
        match = _UNIT_FILE.fullmatch(file)
        # Units may overlap if a worker of an interrupted run has written its file late.
        if match and int(match[1]) >= next_row:
            start = int(match[1])
            gaps.append(range(next_row, start))
            next_row = start + int(match[2])
            committed.append(range(start, next_row))
    gaps.append(range(next_row, num_rows))
    return committed, gaps
