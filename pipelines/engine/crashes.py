"""Isolate the rows that crash their worker, while all other units continue with full batches.

Ray retries the task of a process that has died. Workers register their work on the `Board`, so that
a retried task knows how often it has crashed:

1. After `MAX_CRASHES`, the task returns its units as *postponed*, and the other tasks continue.
2. `Rounds` sends the postponed units again at the end, as *watched* units that run in one stage.
   Their workers register each batch, and split the batches that crash until a single row fails
   (`UnitReader._load_watched`).

If most units crash and smaller batches help, the rest of the phase runs in one stage with smaller
batches.
"""

from collections import Counter
from collections.abc import Hashable
from itertools import islice

from nextscale.infra.errors import WorkerError
from nextscale.pipelines.engine.job import Job
from nextscale.pipelines.engine.progress import ProgressBoard
from nextscale.pipelines.engine.unit_types import Summary, Unit

# A task is postponed after this many crashes. A single crash may only mean that a node has left.
MAX_CRASHES = 2
MAX_ROW_CRASHES = 3  # A row fails after it has crashed this many processes on its own.
MIN_CRASHED_ROWS = 8  # Fewer crashed rows never stop a phase.
PIECES = 8  # A batch that has crashed is split into about this many smaller batches.
SPARE_CRASHES = 3  # `Rounds` tolerates one crash per worker, and this many more.


class Board(ProgressBoard):
    """The progress actor, which also counts crashes: attempts that began but never ended."""

    def __init__(self) -> None:
        super().__init__()
        self.attempts: Counter[Hashable] = Counter()

    def begin(self, key: Hashable) -> int:
        """Register an attempt at the work ``key``, and return how many earlier attempts crashed."""
        self.attempts[key] += 1
        return self.attempts[key] - 1

    def end(self, key: Hashable) -> None:
        """Register that an attempt at the work ``key`` has ended without a crash."""
        self.attempts[key] -= 1
        if self.attempts[key] <= 0:
            del self.attempts[key]


def check_crashed_rows(job: Job, num_crashed: int, num_rows: int) -> None:
    """Raise WorkerError if most rows have crashed, because the cause is then not in the rows."""
    # A retry is exempt, because it selects failed rows, most of which may crash again.
    if job.retry is None and num_crashed >= MIN_CRASHED_ROWS and 2 * num_crashed > num_rows:
        raise WorkerError(
            f"phase {job.phase.table}: workers die on most rows: native code crashes, or memory "
            "runs out even with one row per batch"
        )


class Rounds:
    """Divides the units of a phase into rounds, each of which runs as one Ray dataset.

    Postponed units run last. If most tasks crash, a round ends early, so that the watched units
    reveal the cause. If most watched units only need smaller batches, all remaining units get
    smaller batches.
    """

    def __init__(self, job: Job, units: list[Unit], num_workers: int) -> None:
        self.job = job
        self.batch_rows = job.phase.pool.batch_rows
        self.waiting = {unit["number"]: unit for unit in units}
        self.postponed: dict[int, Unit] = {}
        self.is_watched = False  # Whether the current round computes postponed units.
        self.num_rows = 0  # The number of rows in finished units.
        self.num_crashed = 0  # How many of the finished rows have crashed their worker.
        # For each problem, how many more recent units had it than did not. The crashes from one
        # lost node stay below the limit.
        self.excess = {"postponed": 0, "too large": 0}
        self.limits = dict.fromkeys(self.excess, num_workers + SPARE_CRASHES)

    def start(self, max_units: int | None, max_watched: int) -> list[Unit]:
        """Return up to ``max_units`` units for the next round, or ``max_watched`` watched ones.

        Units that were postponed after crashes run when no others wait, or when `add` has switched
        to them early. Their round is *watched*: it splits crashing batches to find the cause.
        """
        self.is_watched = bool(self.postponed) and (self.is_watched or not self.waiting)
        queue = self.postponed if self.is_watched else self.waiting
        units = islice(queue.values(), max_watched if self.is_watched else max_units)
        return [
            {**unit, "batch_rows": self.batch_rows, "is_watched": self.is_watched} for unit in units
        ]

    def add(self, summary: Summary, units_per_task: int) -> bool:
        """Register the summary of a returned unit, and return whether to end the round early.

        A unit is *postponed* if its task keeps crashing. It then runs in a *watched* round, which
        splits crashing batches to find the cause.

        A round ends if most tasks crash, or if most watched units need smaller batches.
        ``units_per_task`` is the number of units that one crash affects. Raises WorkerError if most
        rows crash.
        """
        number = summary["number"]
        queue = self.postponed if self.is_watched else self.waiting
        unit = queue.pop(number, None)
        if summary["is_postponed"] and unit is not None:
            self.postponed[number] = unit

        self.num_rows += summary["num_rows"]
        self.num_crashed += sum(error["type"] == "crashed" for error in summary["errors"])
        check_crashed_rows(self.job, self.num_crashed, self.num_rows)

        if self.is_watched:
            is_too_large = self.batch_rows > 1 and summary["used"]["smaller_batches"] > 0
            must_end = self._track_problem("too large", is_too_large, units_per_task=1)
            if must_end:
                # The batch size is the cause, so queue all units again with smaller batches.
                self.batch_rows = max(1, self.batch_rows // PIECES)
                self.waiting = self.postponed | self.waiting
                self.postponed = {}
        else:
            must_end = self._track_problem("postponed", summary["is_postponed"], units_per_task)
            if must_end:
                self.is_watched = True
                # Tolerate twice as many crashes next time, because each round reloads the models.
                self.limits["postponed"] *= 2
        return must_end

    def _track_problem(self, problem: str, is_present: bool, units_per_task: int) -> bool:
        """Count whether a unit had a problem, and return whether most recent tasks had it.

        A counter rises for each unit with the problem, and falls for each unit without it. Once it
        exceeds the problem's limit, which is given in tasks, it is reset.
        """
        change = 1 if is_present else -1
        self.excess[problem] = max(0, self.excess[problem] + change)
        is_frequent = self.excess[problem] > self.limits[problem] * units_per_task
        if is_frequent:
            self.excess[problem] = 0
        return is_frequent
