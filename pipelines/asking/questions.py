"""The questions that a phase's operators have for a model, and the files with their answers.

A server is asked before the phase runs (see `asking`). The answers for each *span* of rows are
handed to the phase in a temporary file, so that its many workers need not search the store.
"""

from dataclasses import replace
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import ANSWERS_COLUMN, FILE_HASH, hash_file
from nextscale.operators.operator import apply
from nextscale.operators.vlm.answerer import Asked
from nextscale.operators.vlm.answers import with_sample_ids
from nextscale.operators.vlm.request import RequestParameters
from nextscale.pipelines.engine.job import Job
from nextscale.pipelines.engine.row_inputs import CONTENT_DIGEST, content_digests
from nextscale.pipelines.engine.stages import operators_for_questions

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
        return f"{job.asked_folder(self.part)}/{name}"


def read_spans(job: Job, part: int) -> pa.Table:
    """Return the rows of a part's finished spans, starting with those of the last operator."""
    folder = job.asked_folder(part)
    names = [name for name in job.storage.names(folder) if name.startswith(_PREFIX)]
    tables = job.read_units([f"{folder}/{name}" for name in reversed(names)])
    return pa.concat_tables(
        [HANDED.empty_table(), *tables], promote_options="default"
    ).combine_chunks()


def with_answers(batch: pa.Table, spans: pa.Table) -> pa.Table:
    """Append `ANSWERS_COLUMN` from a result of `read_spans`. A row without a span gets null."""
    return batch.append_column(ANSWERS_COLUMN, _align(spans, batch)[ANSWERS_COLUMN])


def _align(spans: pa.Table, batch: pa.Table) -> pa.Table:
    own_rows = spans.filter(pc.is_in(spans["sample_id"], batch["sample_id"].combine_chunks()))
    return own_rows.take(pc.index_in(batch["sample_id"], own_rows["sample_id"].combine_chunks()))


def describe_files(job: Job, loaded: pa.Table) -> pa.Table:
    """Return the `FILE_FACTS` of loaded rows, or nulls if the phase reads their files anyway."""
    if job.phase.load_answered is None:
        return pa.Table.from_pylist([{}] * len(loaded), FILE_FACTS)
    hashes = [hash_file(data) if data else None for data in loaded["bytes"].to_pylist()]
    return pa.table([content_digests(loaded, job.read_columns(loaded)), hashes], FILE_FACTS)


def load_answered(job: Job, rows: pa.Table, spans: pa.Table) -> pa.Table | None:
    """Load rows with their `FILE_FACTS` instead of their files, or return None if one is needed."""
    facts = _align(spans, rows)
    if job.phase.load_answered is None or facts[FILE_HASH].null_count:
        return None
    loaded = job.phase.load_answered(job.storage, rows)
    if loaded is None:
        return None
    for name in FILE_FACTS.names:
        loaded = loaded.append_column(name, facts[name])
    return loaded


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
