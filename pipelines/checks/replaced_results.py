"""Ask for confirmation before a phase pays for results that the workspace has in another form.

What a phase will request depends on the tables before it, so this is checked just before the phase
starts. Up to `MAX_ROWS` rows in `MAX_PARTS` parts are counted exactly, and more are estimated from
a sample.
"""

import random
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.draws import Purpose, derive_seed
from nextscale.infra.errors import ConfirmationError
from nextscale.infra.schema import CONTENT_HASHES
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import scan_files
from nextscale.infra.sql.results import score_names
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.answer_store import Row
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import TableRecord, load_operators, load_record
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
from nextscale.pipelines.checks.expensive_results import (
    MAX_GPU_S,
    MAX_REQUESTS,
    UPGRADE,
    count_gpu_s,
    find_upgrade,
)
from nextscale.pipelines.engine.job import Job, make_job
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.progress import clock
from nextscale.pipelines.engine.questions import list_questions
from nextscale.pipelines.engine.reuse import OLD, split_part
from nextscale.pipelines.engine.table import Table, is_up_to_date, stored
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.engine.unit_reader import split_batches
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.stages.inputs import SampleInput

MAX_ROWS = 2_000
MAX_PARTS = 32


class _Sample(NamedTuple):
    """Some of the rows that a phase has to compute."""

    rows_by_part: dict[int, pa.Table]
    weight: float  # How many rows each of them stands for.


def protect_paid_results(recipe: Recipe, table: Table) -> None:
    """Raise ConfirmationError if computing a table would replace many answers or much GPU work.

    The inputs of the table must be up to date.
    """
    if not isinstance(table, Phase):
        return
    if isinstance(table.input, SampleInput) and table.input.hashes_contents:
        _protect_renamed_samples(recipe, table)
    if any(operator.asks_model for operator in table.operators):
        _protect_answers(recipe.storage, table)


def _protect_answers(storage: Storage, phase: Phase) -> None:
    """Raise ConfirmationError if a phase would pay again for answers about the same samples."""
    record = stored(storage, phase)
    has_started = bool(storage.names(phase.table))
    if not has_started or is_up_to_date(phase, record):
        return

    # In a cluster, this task keeps the media and the store's indexes away from the driver.
    [(count, is_exact)] = parallel_map(_count_replaced, [(make_job(storage, phase), record)])
    upgrade = find_upgrade(storage, phase, record)
    if count <= (0 if upgrade else MAX_REQUESTS):
        return
    amount = f"{count:,}" if is_exact else f"about {count:,}"
    cause = "their prompts, their model or their media have changed"
    if upgrade:
        # A new version of an operator keeps its answers, so its name would be the wrong cause.
        change = upgrade.name if upgrade.is_prompt else "their media or their settings"
        cause = f"{UPGRADE} has changed {change}"
    raise ConfirmationError(
        f"{phase.table} would pay again for {amount} answers of a model, because {cause}",
        "read in the changelog what has changed" if upgrade else "undo the change",
    )


def _sample_rows(job: Job) -> _Sample:
    """Choose up to `MAX_ROWS` of the rows to compute, from up to `MAX_PARTS` outdated parts."""
    rng = random.Random(derive_seed(Purpose.REPLACED_RESULTS))
    outdated = [number for number in range(job.phase.num_parts) if job.current(number) is None]
    parts = sorted(rng.sample(outdated, min(len(outdated), MAX_PARTS)))
    num_rows = {}
    candidates = {}
    for part in parts:
        rows = split_part(job, part).rows
        num_rows[part] = len(rows)
        candidates[part] = rows.take(_choose(rng, len(rows), MAX_ROWS))

    total = sum(num_rows.values())
    fraction = min(1.0, MAX_ROWS / max(total, 1))
    chosen = {
        part: rows.take(_choose(rng, len(rows), round(fraction * num_rows[part])))
        for part, rows in candidates.items()
    }
    weight = len(outdated) / max(len(parts), 1) / fraction
    return _Sample({part: rows for part, rows in chosen.items() if len(rows)}, weight)


def _choose(rng: random.Random, num_rows: int, count: int) -> pa.Array:
    """Return up to ``count`` random row indices, in their order."""
    return pa.array(sorted(rng.sample(range(num_rows), min(count, num_rows))), pa.int64())


def _load_batches(job: Job, rows: pa.Table) -> Iterator[pa.Table]:
    for batch in split_batches(rows, job.phase.pool.batch_rows):
        yield job.phase.input.load(job.storage, batch)


class _Incomplete(NamedTuple):
    """A sample with unanswered questions."""

    sample_id: str
    missing: set[AnswerKey]
    unused: list[Row]  # The stored answers about its id or its media that it does not use.
    is_in_table: bool  # Whether the stored table has answers for it.


def _count_replaced(job: Job, record: TableRecord | None) -> tuple[int, bool]:
    """Return how many requests would replace an earlier answer, and whether that is exact.

    ``record`` is the stored table, whatever its settings.
    """
    if record and not any(map(_has_asked, load_operators(job.storage, record))):
        record = None
    sample = _sample_rows(job)
    answers = job.open_answers()
    # With other settings, this job still knows which of the stored parts has a sample.
    earlier_job = Job(job.storage, job.phase, record)
    incomplete: list[_Incomplete] = []
    with use_answers(answers):
        for part, rows in sample.rows_by_part.items():
            earlier_rows = earlier_job.old_rows(earlier_job.old_parts(part))
            earlier_ids = set(earlier_rows[job.phase.key].to_pylist())
            for loaded in _load_batches(job, rows):
                incomplete += _find_incomplete(job, answers, loaded, earlier_ids)
    answers.save()  # The search may have stored answers under further keys.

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
    return round(len(replacing) * sample.weight), sample.weight == 1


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


def _protect_renamed_samples(recipe: Recipe, phase: Phase) -> None:
    """Raise ConfirmationError if new samples are earlier ones, whose GPU work would be repeated.

    ``phase`` is the first table of a source's scores, which has the hashes of their contents.
    """
    storage = recipe.storage
    record = stored(storage, phase)
    if is_up_to_date(phase, record):
        return
    tables = _load_dataset_tables(recipe)
    hashed = [table for table in tables if CONTENT_HASHES.name in score_names(table)]
    num_samples = sum(table.num_rows for table in hashed)
    gpu_s = sum(count_gpu_s(storage, table) for table in tables)
    if gpu_s <= MAX_GPU_S or not num_samples:
        return

    # Only parts that are replaced, and sources that the recipe no longer has, can lose samples.
    job = make_job(storage, phase)
    unchanged = {job.current(number) for number in range(phase.num_parts)}
    parts = record.parts if record else ()
    paths = [f"{phase.table}/{part.file}" for part in parts if part not in unchanged]
    sources = {source.name for source in recipe.sources}
    for table in hashed:
        paths += [] if parse_table(table.table).name in sources else table.paths()
    if not paths:
        return

    [count] = parallel_map(_count_renamed, [(job, paths)])
    repeated_s = gpu_s * count / num_samples
    if repeated_s > MAX_GPU_S:
        raise ConfirmationError(
            f"about {count:,} samples of {parse_table(phase.table).name} only have new names, so "
            f"the run would repeat up to {clock(repeated_s)} hours of GPU time for them",
            "restore the names of their files and their source",
        )


def _load_dataset_tables(recipe: Recipe) -> list[TableRecord]:
    """Return the stored tables of a dataset, also if its first run has not got far."""
    storage = recipe.storage
    last_tables = [Tables.DECISIONS.of(recipe.dataset), Tables.DOCUMENTS.of(recipe.dataset)]
    if recipe.tokenize is not None:
        last_tables.append(Tables.TOKENS.of(recipe.tokens_name))
    for source in recipe.sources:
        last_tables += [Tables.SCORES.of(source.name, group.name) for group in recipe.scores]

    settings_by_table = dict.fromkeys(last_tables, "")
    for table in last_tables:
        record = load_record(storage, table)
        settings_by_table |= record.inputs if record else {}
    records = (load_record(storage, *item) for item in settings_by_table.items())
    return [record for record in records if record is not None]


def _count_renamed(job: Job, paths: Sequence[str]) -> int:
    """Return how many new samples have the content of a sample in ``paths`` that is gone."""
    sample = _sample_rows(job)
    contents = []
    for rows in sample.rows_by_part.values():
        new_rows = rows.filter(pc.is_null(rows[OLD]))
        for loaded in _load_batches(job, new_rows) if len(new_rows) else ():
            contents += [items[0] for items in loaded[CONTENT_HASHES.name].to_pylist() if items]

    assert isinstance(job.phase.input, SampleInput)
    samples = job.phase.input.samples
    outdated = [
        samples.path(number) for number in range(len(samples.parts)) if not job.current(number)
    ]
    new = pa.table({"content": pa.array(contents, CONTENT_HASHES.type.value_type)})
    with databases.borrow(job.storage, *databases.machine_limits()) as con:
        con.register("new_samples", new)
        [(count,)] = con.execute(f"""
            WITH earlier AS (
                SELECT sample_id, {CONTENT_HASHES.name}[1] AS content
                FROM {scan_files(job.storage, paths, by_name=True)}
                SEMI JOIN new_samples ON content = {CONTENT_HASHES.name}[1]
            ), remaining AS (
                SELECT sample_id FROM {scan_files(job.storage, outdated)}
                SEMI JOIN earlier USING (sample_id)
            )
            SELECT count(*) FROM new_samples
            SEMI JOIN (FROM earlier ANTI JOIN remaining USING (sample_id)) USING (content)
        """).fetchall()
    return round(count * sample.weight)
