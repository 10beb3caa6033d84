"""Find the rows that end their process, while all other units continue with full batches.

Ray repeats the task of a process that has died. Workers note on the `Board` what they are
computing, so that a repeated task knows how often it has crashed:

1. After `MAX_CRASHES`, the task returns its units as *postponed*, and the other tasks continue.
2. `Rounds` later sends these units again as *watched*. Their workers note each batch, and divide
   only those that crash, until a single row fails (`UnitWorker._load_watched`).
"""

from collections import Counter
from collections.abc import Hashable
from itertools import islice
from typing import Any

from nextscale.infra.errors import WorkerError
from nextscale.pipelines.engine.progress import ProgressBoard
from nextscale.pipelines.engine.reuse import Job

MAX_CRASHES = 2  # of a task. The first may have another reason, such as a node that has left
MAX_ROW_CRASHES = 3  # of processes that compute only this row
MIN_CRASHED_ROWS = 8  # before `check_crashed_rows` can stop a phase
PIECES = 8  # of a batch that has crashed
SPARE_CRASHES = 3  # that `Rounds` tolerates in addition to one of each worker


class Board(ProgressBoard):
    """The actor that also counts the attempts that workers have begun and not ended."""

    def __init__(self) -> None:
        super().__init__()
        self.attempts: Counter[Hashable] = Counter()

    def begin(self, key: Hashable) -> int:
        """Return how many processes have died in earlier attempts of this work."""
        self.attempts[key] += 1
        return self.attempts[key] - 1

    def end(self, key: Hashable) -> None:
        self.attempts[key] -= 1
        if self.attempts[key] <= 0:
            del self.attempts[key]


def check_crashed_rows(job: Job, num_crashed: int, num_rows: int) -> None:
    """Raise WorkerError if most rows have crashed, because the cause is then not in the rows."""
    # A retry selects the rows that have crashed before.
    if job.retry is None and num_crashed >= MIN_CRASHED_ROWS and 2 * num_crashed > num_rows:
        raise WorkerError(
            f"phase {job.phase.table}: workers die on most rows: native code crashes, or memory "
            "runs out even with one row per batch"
        )


class Rounds:
    """Chooses the units of each Ray dataset of a phase: postponed units are last.

    If most tasks crash, a round ends early, so that the watched units show the reason. If most of
    these only need smaller batches, all remaining units get them.
    """

    def __init__(self, job: Job, units: list[dict[str, Any]], num_workers: int) -> None:
        self.job, self.batch_rows = job, job.phase.pool.batch_rows
        self.waiting = {unit["number"]: unit for unit in units}
        self.postponed: dict[int, dict[str, Any]] = {}
        self.is_watched = False  # whether the round computes postponed units
        self.num_rows = self.num_crashed = 0  # of finished units
        # Recent units with this problem, minus those without it. A lost node stays below the limit.
        self.excess = {"postponed": 0, "too large": 0}
        self.limits = dict.fromkeys(self.excess, num_workers + SPARE_CRASHES)

    def start(self, max_units: int | None) -> list[dict[str, Any]]:
        """Return the units of the next round."""
        self.is_watched = bool(self.postponed) and (self.is_watched or not self.waiting)
        units = islice((self.postponed if self.is_watched else self.waiting).values(), max_units)
        settings = {"batch_rows": self.batch_rows, "is_watched": self.is_watched}
        return [unit | settings for unit in units]

    def add(self, summary: dict[str, Any], units_per_task: int) -> bool:
        """Note the summary of a unit, and return whether the round must end. Raises WorkerError."""
        number = summary["number"]
        unit = (self.postponed if self.is_watched else self.waiting).pop(number, None)
        if summary["is_postponed"] and unit is not None:
            self.postponed[number] = unit
        self.num_rows += summary["num_rows"]
        self.num_crashed += sum(error["type"] == "crashed" for error in summary["errors"])
        check_crashed_rows(self.job, self.num_crashed, self.num_rows)
        if self.is_watched:
            is_too_large = self.batch_rows > 1 and summary["used"]["smaller_batches"] > 0
            if must_end := self._is_usual("too large", is_too_large, 1):
                self.batch_rows = max(1, self.batch_rows // PIECES)
                self.waiting, self.postponed = self.postponed | self.waiting, {}
        elif must_end := self._is_usual("postponed", summary["is_postponed"], units_per_task):
            self.is_watched = True
            self.limits["postponed"] *= 2  # each round loads the models again, so they must be few
        return must_end

    def _is_usual(self, problem: str, is_present: bool, units_per_task: int) -> bool:
        """Count a unit, and return whether most recent tasks had the problem."""
        self.excess[problem] = max(0, self.excess[problem] + (1 if is_present else -1))
        if is_usual := self.excess[problem] > self.limits[problem] * units_per_task:
            self.excess[problem] = 0
        return is_usual
