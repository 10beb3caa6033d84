"""Count the requests of a phase, and those among them that would replace earlier answers."""

from collections import defaultdict
from collections.abc import Iterator
from typing import Any, NamedTuple

import pyarrow as pa

from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import scan_files
from nextscale.infra.tables.answer_store import Row
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import TableRecord, load_operators
from nextscale.operators.vlm.answerer import find_histories
from nextscale.operators.vlm.generate_edits import GenerateEdits
from nextscale.operators.vlm.generate_images import GenerateImages
from nextscale.operators.vlm.request import RequestParameters
from nextscale.operators.vlm.stored_answers import (
    AnswerKey,
    StoredAnswers,
    select_answers,
    use_answers,
    without_discarded,
)
from nextscale.pipelines.asking.answer_loader import open_answers
from nextscale.pipelines.asking.questions import list_questions
from nextscale.pipelines.engine.job import Job
from nextscale.pipelines.plan.sampled_rows import Work, load_batches, sample_rows


class _Incomplete(NamedTuple):
    """A sample with unanswered questions."""

    sample_id: str
    missing: set[AnswerKey]
    unused: list[Row]  # The stored answers about its id or its media that it does not use.
    is_in_table: bool  # Whether the stored table has answers for it.


def count_requests(job: Job, record: TableRecord | None) -> Work:
    """Return the questions without a stored answer, and how many would replace an earlier one.

    ``record`` is the stored table, whatever its settings.
    """
    if record and not any(map(_has_asked, load_operators(job.storage, record))):
        record = None
    sample = sample_rows(job)
    answers = open_answers(job).stored
    # With other settings, this job still knows which of the stored parts has a sample.
    earlier_job = Job(job.storage, job.phase, record)
    incomplete: list[_Incomplete] = []
    with use_answers(answers):
        for part, rows in sample.rows_by_part.items():
            earlier_rows = earlier_job.old_rows(earlier_job.old_parts(part))
            earlier_ids = set(earlier_rows[job.phase.key].to_pylist())
            for loaded in load_batches(job, rows):
                incomplete += _find_incomplete(job, answers, loaded, earlier_ids)

    new_samples = (item for item in incomplete if not item.is_in_table)
    payers = {row["sample_id"] for item in new_samples for row in item.unused}
    former_ids = payers - _find_present(job, payers)
    has_new_settings = record is not None and record.row_spec != job.phase.row_spec

    def is_lost(item: _Incomplete, row: Row) -> bool:
        # Another dataset, or another sample with the same media, may have other questions.
        is_own = row["sample_id"] == item.sample_id or row["sample_id"] in former_ids
        is_from_table = row["table"] == job.phase.table or has_new_settings
        return item.is_in_table or (is_own and is_from_table)

    replacing: set[AnswerKey] = set()  # Equal questions are only paid once.
    for item in incomplete:
        lost = {row["question"] for row in item.unused if is_lost(item, row)}
        replacing.update(sorted(item.missing)[: len(lost)])
    missing = {key for item in incomplete for key in item.missing}
    return sample.estimate(len(missing), len(replacing))


def _has_asked(operator: dict[str, Any]) -> bool:
    """Return whether a described operator, or the one that it wraps, asks a model."""
    operator = operator.get("operator", operator)
    if "engine" in operator:
        return operator["engine"] not in ("given", "none")
    return operator["class"] in (GenerateImages.__name__, GenerateEdits.__name__)


def _find_incomplete(
    job: Job, answers: StoredAnswers, loaded: pa.Table, earlier_ids: set[str]
) -> Iterator[_Incomplete]:
    """Yield the samples of a batch that need requests. The stored table has ``earlier_ids``."""
    keys_by_sample, histories = _look_up_questions(job, answers, loaded)
    found = select_answers(histories)
    incomplete = {id_: keys for id_, keys in keys_by_sample.items() if keys - found.keys()}

    subjects = {key.subject for keys in incomplete.values() for key in keys}
    rows_by_name = defaultdict(list)
    for row in answers.find_rows("subject", subjects):
        rows_by_name[row["subject"]].append(row)
    for row in answers.find_rows("sample_id", incomplete):
        rows_by_name[row["sample_id"]].append(row)

    for sample_id, keys in incomplete.items():
        names = {sample_id, *(key.subject for key in keys)}
        rows = without_discarded(row for name in names for row in rows_by_name[name])
        kinds = {key.kind for key in keys}
        # An answer may be stored under two keys, so its text identifies it.
        texts_in_use = {found[key].text for key in keys if key in found}
        unused = [row for row in rows if row["kind"] in kinds and row["text"] not in texts_in_use]
        yield _Incomplete(sample_id, keys - found.keys(), unused, sample_id in earlier_ids)


def _find_present(job: Job, sample_ids: set[str | None]) -> set[str]:
    """Return those of some ids that the sources of a phase have now."""
    kinds = (Tables.SAMPLES, Tables.LINKS)
    tables = (record for record in job.phase.inputs if parse_table(record.table).kind in kinds)
    paths = [path for record in tables for path in record.paths()]
    if not sample_ids or not paths:
        return set()
    with databases.borrow(job.storage, *databases.machine_limits()) as con:
        con.register("wanted", pa.table({"sample_id": pa.array(list(sample_ids), pa.string())}))
        rows = scan_files(job.storage, paths)
        query = f"SELECT sample_id FROM {rows} SEMI JOIN wanted USING (sample_id)"
        return {sample_id for (sample_id,) in con.execute(query).fetchall()}


def _look_up_questions(
    job: Job, answers: StoredAnswers, loaded: pa.Table
) -> tuple[dict[str, set[AnswerKey]], dict[AnswerKey, list[Row]]]:
    """Return the keys that each sample of a batch needs, and their `find_history`."""
    keys_by_sample: dict[str, set[AnswerKey]] = defaultdict(set)
    histories: dict[AnswerKey, list[Row]] = {}
    for index, operator in enumerate(job.phase.operators):
        if isinstance(operator, GenerateImages):
            keys = operator.plan(loaded, loaded["error"].to_pylist())
            pairs = [(loaded["sample_id"][row].as_py(), key) for row, key in keys.items()]
            histories |= answers.find_history(keys.values())
        elif operator.asks_model and (not isinstance(operator, RequestParameters) or operator.ask):
            asked = list_questions(job, index, loaded)
            pairs = [(sample_id, question.key) for question, sample_id in asked]
            histories |= find_histories(answers, asked)
        else:
            continue
        for sample_id, key in pairs:
            keys_by_sample[sample_id].add(key)
    return keys_by_sample, histories
