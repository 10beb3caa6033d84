"""The questions that a phase's operators have for a model, and the files with their answers.

A server is asked before the phase runs (see `ask_servers`). The answers for each *span* of rows are
handed to the phase in a temporary file, so that its many workers need not search the store.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import ANSWERS_COLUMN, FILE_HASH
from nextscale.operators.operator import Operator, apply
from nextscale.operators.vlm.answerer import Asked
from nextscale.operators.vlm.answers import with_sample_ids
from nextscale.operators.vlm.request import RequestParameters
from nextscale.pipelines.engine.job import Job
from nextscale.pipelines.engine.row_inputs import CONTENT_DIGEST
from nextscale.pipelines.engine.stages import depends_on

FILE_FACTS = pa.schema({CONTENT_DIGEST: pa.uint64(), FILE_HASH: pa.string()})
"""What the phase needs to know about a row's file, so that it need not read it again."""
HANDED = pa.schema([("sample_id", pa.string()), (ANSWERS_COLUMN, pa.string()), *FILE_FACTS])
_PREFIX = "answers-"


class Span(NamedTuple):
    """Consecutive rows among the rows that a part has to compute."""

    part: int
    start: int
    num_rows: int

    def path(self, job: Job, index: int) -> str:
        """Return the file with the answers for the operators up to ``index``, or their errors."""
        name = f"{_PREFIX}{index:03d}-{self.start:09d}-n{self.num_rows}.pq"
        return f"{job.prefetched_folder(self.part)}/{name}"


def read_spans(job: Job, part: int) -> pa.Table:
    """Return the rows of a part's finished spans, starting with those of the last operator."""
    folder = job.prefetched_folder(part)
    names = [name for name in job.storage.names(folder) if name.startswith(_PREFIX)]
    tables = job.read_units([f"{folder}/{name}" for name in reversed(names)])
    return pa.concat_tables(
        [HANDED.empty_table(), *tables], promote_options="default"
    ).combine_chunks()


def with_answers(batch: pa.Table, spans: pa.Table) -> pa.Table:
    """Append `ANSWERS_COLUMN` from a result of `read_spans`. A row without a span gets null."""
    return batch.append_column(ANSWERS_COLUMN, align_spans(spans, batch)[ANSWERS_COLUMN])


def align_spans(spans: pa.Table, batch: pa.Table) -> pa.Table:
    """Return the row of `read_spans` for each row of a batch, or nulls if it has none."""
    own_rows = spans.filter(pc.is_in(spans["sample_id"], batch["sample_id"].combine_chunks()))
    return own_rows.take(pc.index_in(batch["sample_id"], own_rows["sample_id"].combine_chunks()))


def operators_for_questions(operators: Sequence[Operator], index: int) -> tuple[Operator, ...]:
    """Return the earlier operators whose results ``operators[index]`` needs to ask its model."""
    asking = operators[index]
    if isinstance(asking, RequestParameters):
        # The encoder only runs for the comparison of the answers with the images.
        asking = replace(asking, caption_encoder=None)
    reads = set(asking.reads) - {"error"}
    needed: list[Operator] = []
    for operator in reversed(operators[:index]):
        if depends_on(reads, [operator]):
            needed.insert(0, operator)
            reads |= set(operator.reads) - {"error"}
    return tuple(needed)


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
