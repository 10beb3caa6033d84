"""Discard the answers of a model that fail a check, so that a retry asks for them again.

Such an answer is a result, which rules reject, and not a failure. But a server may write nonsense
for a while (QwenLM/Qwen3-VL#1673). Its rows are therefore marked as failed before the retry.
"""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import ERROR_TYPE, digest
from nextscale.infra.store.part_files import part_file
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import Part, TableRecord, save_record
from nextscale.operators.vlm.answerer import find_histories
from nextscale.operators.vlm.answers import failure
from nextscale.operators.vlm.caption_style import GIVEN
from nextscale.operators.vlm.stored_answers import select_answers
from nextscale.pipelines.asking.answer_loader import open_answers
from nextscale.pipelines.asking.questions import list_questions
from nextscale.pipelines.engine.job import Job, make_job
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.pool import HAS_PENDING
from nextscale.pipelines.engine.row_inputs import read_row_inputs, write_row_inputs
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.engine.unit_reader import split_batches

BAD_ANSWER = failure("bad_answer", "an answer has failed a check, and is requested again")
_TEXT_LISTS = ("variants", "transitions")  # These columns list the further texts of a sample.
PARTS_PER_TASK = 64  # Each task reads the indexes of the store.


def discard_bad_answers(storage: Storage, phase: PhaseSpec, record: TableRecord) -> None:
    """Mark the rows of a table of captions that have a bad answer, and discard these answers.

    The caller must hold the table's lease. After an interruption, any run asks for these rows.
    """
    # Outdated parts count too, because their unchanged rows would be reused.
    tasks = [(storage, record.table, part) for part in record.parts]
    marked = {part.origin: part for part in parallel_map(_mark_part, tasks) if part}
    if not marked:
        return
    parts = tuple(marked.get(part.origin, part) for part in record.parts)
    # Without its fingerprint, the table counts as outdated until a run has asked again.
    metadata = record.metadata | {HAS_PENDING: True}
    save_record(storage, replace(record, parts=parts, fingerprint="", metadata=metadata))

    job = Job(storage, phase, record)
    numbers = [
        number
        for number in range(phase.num_parts)
        if any(record.parts[old].origin in marked for old in job.old_parts(number))
    ]
    starts = range(0, len(numbers), PARTS_PER_TASK)
    groups = (numbers[start : start + PARTS_PER_TASK] for start in starts)
    list(parallel_map(_discard_in_parts, ((job, group) for group in groups)))


def has_bad_answers(storage: Storage, phase: PhaseSpec) -> bool:
    """Return whether any generated text in a table of captions fails a check."""
    record = make_job(storage, phase).previous
    return any(_read_bad_texts(storage, path) for path in (record.paths() if record else ()))


def count_bad_rows(storage: Storage, record: TableRecord) -> int:
    """Return the rows of a table of captions that have no error, but a text that fails a check."""
    return sum(parallel_map(_count_in_part, ((storage, path) for path in record.paths())))


def _count_in_part(storage: Storage, path: str) -> int:
    rows = storage.read_table(path, ["sample_id", "error"]).filter(pc.field("error").is_null())
    return len(_read_bad_texts(storage, path).keys() & set(rows["sample_id"].to_pylist()))


def _read_bad_texts(storage: Storage, path: str) -> dict[str, set[str]]:
    """Return the generated texts that fail a check in a part, by the id of their sample."""
    rows = storage.read_table(path)
    columns = [name for name in _TEXT_LISTS if name in rows.column_names]
    rows = rows.select(["sample_id", "text", "style", "model", "checks", *columns])
    texts = {row["sample_id"]: set(_bad_texts(row)) for row in rows.to_pylist()}
    return {sample_id: bad for sample_id, bad in texts.items() if bad}


def _bad_texts(row: Mapping[str, Any]) -> Iterator[str]:
    items = [item for name in _TEXT_LISTS for item in row.get(name) or ()]
    # All bad answers for a clip are in its `variants`.
    if row["model"] and "transitions" not in row:
        items.append(row)
    for item in items:
        if item["checks"] and item.get("style") != GIVEN:
            yield item["text"]


def _discard_in_parts(job: Job, numbers: list[int]) -> None:
    """Discard the stored answers from which some parts of the phase have their bad texts."""
    assert job.previous is not None
    [index] = [index for index, operator in enumerate(job.phase.operators) if operator.asks_model]
    stored = open_answers(job).stored
    for number in numbers:
        bad_texts: dict[str | None, set[str]] = {}
        for old in job.old_parts(number):
            bad_texts.update(_read_bad_texts(job.storage, job.previous.path(old)).items())
        rows = job.phase.input.rows(job.storage, number)
        rows = rows.filter(pc.is_in(rows["sample_id"], pa.array(list(bad_texts), pa.string())))

        bad_keys = set()
        for batch in split_batches(rows, job.phase.pool.batch_rows) if len(rows) else ():
            asked = list_questions(job, index, job.phase.input.load(job.storage, batch))
            answers = select_answers(find_histories(stored, asked))
            for question, sample_id in asked:
                answer = answers.get(question.key)
                if answer and question.clean(answer.text) in bad_texts[sample_id]:
                    bad_keys.add(question.key)
        stored.discard(bad_keys)


def _mark_part(storage: Storage, table: str, part: Part) -> Part | None:
    """Write a part again with the error `BAD_ANSWER`. Returns None if no row needs it."""
    ids = pa.array(list(_read_bad_texts(storage, f"{table}/{part.file}")), pa.string())
    if not len(ids):
        return None
    rows = storage.read_table(f"{table}/{part.file}")
    errors = pc.if_else(
        pc.is_in(rows["sample_id"], ids), pa.scalar(BAD_ANSWER, ERROR_TYPE), rows["error"]
    )
    rows = rows.set_column(rows.column_names.index("error"), "error", errors)

    # The version differs for each attempt, so that a retry does not resume an earlier one.
    version = digest(part.file, part.version)
    file = part_file(part.origin, version)
    num_failed = len(rows) - errors.null_count
    storage.write_part(f"{table}/{file}", rows, rows.schema, "sample_id")
    inputs = read_row_inputs(storage, f"{table}/{part.file}")
    counts = {"version": version, "num_failed": str(num_failed)}
    write_row_inputs(storage, f"{table}/{file}", inputs, counts)
    return replace(part, file=file, num_failed=num_failed, version=version)
