"""The questions that a phase's operators have for a model, and the files with their answers.

A server is asked before the phase runs (see `asking`). The answers for each *span* of rows are
handed to the phase in a temporary file, so that its many workers need not search the store.
"""

from dataclasses import replace
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import ANSWERS_COLUMN
from nextscale.operators.operator import apply
from nextscale.operators.vlm.answerer import Asked
from nextscale.operators.vlm.answers import with_sample_ids
from nextscale.operators.vlm.request import RequestParameters
from nextscale.pipelines.engine.job import Job
from nextscale.pipelines.engine.stages import operators_for_questions

HANDED = pa.schema({"sample_id": pa.string(), ANSWERS_COLUMN: pa.string()})
_PREFIX = "answers-"


class Span(NamedTuple):
    """Consecutive rows among the rows that a part has to compute."""

    part: int
    start: int
    num_rows: int

    def path(self, job: Job, index: int) -> str:
        """Return the file with the answers for the operators up to ``index``, or their errors."""
        name = f"{_PREFIX}{index:03d}-{self.start:09d}-n{self.num_rows}.pq"
        return f"{job.asked_folder(self.part)}/{name}"


def read_spans(job: Job, part: int) -> pa.Table:
    """Return the rows of a part's finished spans, starting with those of the last operator."""
    folder = job.asked_folder(part)
    names = [name for name in job.storage.names(folder) if name.startswith(_PREFIX)]
    tables = job.read_units([f"{folder}/{name}" for name in reversed(names)])
    return pa.concat_tables([HANDED.empty_table(), *tables]).combine_chunks()


def with_answers(batch: pa.Table, spans: pa.Table) -> pa.Table:
    """Append `ANSWERS_COLUMN` from a result of `read_spans`. A row without a span gets null."""
    own_rows = spans.filter(pc.is_in(spans["sample_id"], batch["sample_id"].combine_chunks()))
    positions = pc.index_in(batch["sample_id"], own_rows["sample_id"].combine_chunks())
    return batch.append_column(ANSWERS_COLUMN, own_rows[ANSWERS_COLUMN].take(positions))


def prepare_questions(job: Job, index: int, loaded: pa.Table) -> pa.Table:
    """Add the columns that operator ``index`` needs for its questions. No model is asked."""
    for operator in operators_for_questions(job.phase.operators, index):
        if isinstance(operator, RequestParameters):
            operator = replace(operator, ask=False)
        loaded = apply(operator, loaded)
    return loaded


def list_questions(job: Job, index: int, loaded: pa.Table) -> list[Asked]:
    """Return the questions of operator ``index`` about some loaded rows."""
    batch = prepare_questions(job, index, loaded)
    return with_sample_ids(batch, job.phase.operators[index].questions(batch))
