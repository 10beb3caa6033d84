"""Choose some of the rows that a phase has to compute, to estimate what it would redo.

Up to `MAX_ROWS` rows in `MAX_PARTS` parts are all chosen, so their counts are exact.
"""

import random
from collections.abc import Iterator
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.draws import Purpose, derive_seed
from nextscale.pipelines.engine.job import Job
from nextscale.pipelines.engine.reuse import split_part
from nextscale.pipelines.engine.unit_reader import split_batches

MAX_ROWS = 2_000
MAX_PARTS = 32


class Work(NamedTuple):
    """How much a phase has to do, in requests, images or rows."""

    total: int
    num_redone: int  # This counts the stored answers or rows that it replaces.
    precision: str  # As in `Change`.


class Sample(NamedTuple):
    """Some of the rows that a phase has to compute."""

    rows_by_part: dict[int, pa.Table]
    weight: float  # How many rows each of them stands for.

    def estimate(self, total: int, num_redone: int) -> Work:
        """Extrapolate counts from these rows to all."""
        precision = "" if self.weight == 1 else "about"
        return Work(round(total * self.weight), round(num_redone * self.weight), precision)


def sample_rows(job: Job, condition: pc.Expression | None = None) -> Sample:
    """Choose among the rows to compute, or among those that meet a condition."""
    rng = random.Random(derive_seed(Purpose.REPLACED_RESULTS))
    outdated = [number for number in range(job.phase.num_parts) if job.current(number) is None]
    parts = sorted(rng.sample(outdated, min(len(outdated), MAX_PARTS)))
    num_rows = {}
    candidates = {}
    for part in parts:
        rows = split_part(job, part).rows
        rows = rows if condition is None else rows.filter(condition)
        num_rows[part] = len(rows)
        candidates[part] = rows.take(_choose(rng, len(rows), MAX_ROWS))

    total = sum(num_rows.values())
    fraction = min(1.0, MAX_ROWS / max(total, 1))
    chosen = {
        part: rows.take(_choose(rng, len(rows), round(fraction * num_rows[part])))
        for part, rows in candidates.items()
    }
    weight = len(outdated) / max(len(parts), 1) / fraction
    return Sample({part: rows for part, rows in chosen.items() if len(rows)}, weight)


def load_batches(job: Job, rows: pa.Table) -> Iterator[pa.Table]:
    """Yield some rows of one part with their media."""
    for batch in split_batches(rows, job.phase.pool.batch_rows):
        yield job.phase.input.load(job.storage, batch)


def _choose(rng: random.Random, num_rows: int, count: int) -> pa.Array:
    """Return up to ``count`` random row indices, in their order."""
    return pa.array(sorted(rng.sample(range(num_rows), min(count, num_rows))), pa.int64())
