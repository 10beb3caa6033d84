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
from nextscale.operators.vlm.answers import failure
from nextscale.operators.vlm.cleaning import clean_description
from nextscale.operators.vlm.stored_answers import StoredAnswers
from nextscale.pipelines.engine.job import make_job
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.pool import HAS_PENDING
from nextscale.pipelines.engine.row_inputs import read_row_inputs, write_row_inputs
from nextscale.pipelines.engine.tasks import parallel_map

BAD_ANSWER = failure("bad_answer", "an answer has failed a check, and is requested again")
_TEXT_LISTS = ("variants", "transitions")  # These columns list the further texts of a sample.


def discard_bad_answers(storage: Storage, phase: PhaseSpec, record: TableRecord) -> None:
    """Mark the rows of a table of captions that have a bad answer, and delete these answers.

    The caller must hold the table's lease. After an interruption, any run asks for these rows.
    """
    job = make_job(storage, phase)
    # Outdated parts count too, because their unchanged rows would be reused.
    tasks = [(record.table, part, job.answers_of(part.origin)) for part in record.parts]
    marked = {part.origin: part for part in parallel_map(_mark_part, tasks) if part}
    if not marked:
        return
    parts = tuple(marked.get(part.origin, part) for part in record.parts)
    # Without its fingerprint, the table counts as outdated until a run has asked again.
    metadata = record.metadata | {HAS_PENDING: True}
    save_record(storage, replace(record, parts=parts, fingerprint="", metadata=metadata))

    tasks = [task for task in tasks if task[1].origin in marked]
    # Several parts may share their other folders, so only one process changes those.
    for shared in parallel_map(_delete_own_answers, tasks):
        for answers, ids in shared:
            answers.remove(ids)


def _find_bad_answers(table: str, part: Part, answers: StoredAnswers) -> dict[str, pa.Table]:
    """Return, by their folder, the stored answers whose text fails a check in a part."""
    rows = answers.storage.read_table(f"{table}/{part.file}")
    columns = [name for name in _TEXT_LISTS if name in rows.column_names]
    rows = rows.select(["sample_id", "text", "checks", *columns])
    bad = {(row["sample_id"], text) for row in rows.to_pylist() for text in _bad_texts(row)}
    found = {}
    for folder in (answers.folder, *answers.other_folders) if bad else ():
        _, stored = StoredAnswers(answers.storage, folder).read()
        pairs = zip(stored["sample_id"].to_pylist(), stored["text"].to_pylist(), strict=True)
        is_bad = pa.array(
            [(id_, clean_description(text)) in bad for id_, text in pairs], pa.bool_()
        )
        if pc.any(is_bad).as_py():
            found[folder] = stored.filter(is_bad).select(["id", "sample_id"])
    return found


def _bad_texts(row: Mapping[str, Any]) -> Iterator[str]:
    for item in (row, *(item for name in _TEXT_LISTS for item in row.get(name) or ())):
        if item["checks"]:
            yield item["text"]


def has_bad_answers(storage: Storage, phase: PhaseSpec) -> bool:
    """Return whether any stored answer of a table of captions fails a check."""
    job = make_job(storage, phase)
    parts = job.previous.parts if job.previous else ()
    return any(_find_bad_answers(phase.table, part, job.answers_of(part.origin)) for part in parts)


def _mark_part(table: str, part: Part, answers: StoredAnswers) -> Part | None:
    """Write a part again with the error `BAD_ANSWER`. Returns None if no row needs it."""
    found = _find_bad_answers(table, part, answers)
    if not found:
        return None
    storage = answers.storage
    rows = storage.read_table(f"{table}/{part.file}")
    ids = pa.concat_tables(found.values())["sample_id"].combine_chunks()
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


def _delete_own_answers(
    table: str, part: Part, answers: StoredAnswers
) -> list[tuple[StoredAnswers, pa.ChunkedArray]]:
    """Delete a part's bad answers in its own folder, and return the ids of those elsewhere."""
    found = _find_bad_answers(table, part, answers)
    if answers.folder in found:
        answers.remove(found.pop(answers.folder)["id"])
    return [(StoredAnswers(answers.storage, folder), rows["id"]) for folder, rows in found.items()]
