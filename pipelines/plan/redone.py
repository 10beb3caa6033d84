"""Count what an expensive phase would ask, encode and compute again, and what this costs."""

from collections.abc import Iterator, Sequence
from dataclasses import replace

import pyarrow.compute as pc

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import TOKENIZING, Tables, Trait, has_trait, parse_table
from nextscale.infra.tables.records import TableRecord, load_operators, runs_with_settings
from nextscale.operators.web.download_images import DownloadImages
from nextscale.pipelines.engine.job import Job, make_job
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.reuse import OLD
from nextscale.pipelines.engine.row_inputs import CONTENT_DIGEST, content_digests
from nextscale.pipelines.engine.status import Comparison
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.plan.answers import count_requests
from nextscale.pipelines.plan.changes import ANSWERS, MAX_GPU_S, Change
from nextscale.pipelines.plan.sampled_rows import Work, load_batches, sample_rows
from nextscale.pipelines.stages.extract_codes.token_phase import TokenPhase

NEW_SETTINGS = "its settings or operators have changed"
NEW_CONTENT = "their content has changed"
NEW_SAMPLES = "The run also counts the new samples"
KEEPS_CODES = "Only the images that change are encoded again"


def plan_new_settings(storage: Storage, outdated: Sequence[Comparison]) -> Iterator[Change]:
    """Yield the expensive tables that new settings would redo.

    ``outdated`` has the outdated tables in pipeline order, each with its stored record.
    """
    invalidated: set[str] = set()  # The media in these tables may all change.
    for comparison in outdated:
        phase = comparison.table
        record = comparison.record
        new_inputs = [name for name in comparison.waits_for if name in invalidated]
        # Images keep their codes if only their captions change.
        is_captions = Tables.CAPTIONS.includes(phase.table)
        is_content = has_trait(phase.table, Trait.CHANGES_CONTENT) and not is_captions
        has_new_content = comparison.has_new_parameters and is_content
        if new_inputs or has_new_content or _has_new_keys(comparison):
            invalidated.add(phase.table)
        if record is None or not isinstance(phase, PhaseSpec):
            continue
        if not comparison.has_new_parameters and not new_inputs:
            continue
        if _encodes_images(phase) and not comparison.waits_for:
            yield from _plan_images(storage, phase, record, NEW_SETTINGS)
            continue
        waits_to_ask = _asks_model(phase) and comparison.waits_for
        if waits_to_ask and not new_inputs and _has_stored_inputs(phase, record):
            for change in _plan_requests(storage, phase, record):
                yield replace(change, precision="up to", cause=f"{change.cause}. {NEW_SAMPLES}")
            continue

        num_rows = record.num_rows
        change = Change(phase.table, num_rows, num_redone=num_rows, cause=NEW_SETTINGS)
        change = replace(change, gpu_s=count_gpu_s(storage, record))
        if _downloads_again(storage, phase, record):
            change = replace(change, num_downloads=num_rows)
        if not comparison.has_new_parameters:
            reuse = f". {KEEPS_CODES}" if _encodes_images(phase) else ""
            change = replace(change, cause=f"{new_inputs[0]} changes{reuse}", precision="up to")
        if waits_to_ask:  # Otherwise, `plan_rows` counts them.
            change = replace(change, num_requests=num_rows, precision="up to")
        is_tokenizing = parse_table(phase.table).kind in TOKENIZING
        has_network = any(operator.needs_device for operator in phase.operators)
        has_costs = change.gpu_s or change.num_downloads or change.num_requests
        if num_rows and (has_costs or ((is_tokenizing or has_network) and not _asks_model(phase))):
            yield change


def plan_rows(storage: Storage, comparison: Comparison, *, is_complete: bool) -> Iterator[Change]:
    """Yield what an outdated phase would do for changed rows. Its inputs must be up to date.

    Without ``is_complete``, work is not counted if it cannot need consent.
    """
    phase = comparison.table
    record = comparison.record
    if not isinstance(phase, PhaseSpec) or not (is_complete or storage.names(phase.table)):
        return
    if _asks_model(phase):
        yield from _plan_requests(storage, phase, record)
    if phase.lists_files or comparison.has_new_parameters:
        return

    gpu_s = count_gpu_s(storage, record) if record else 0.0
    if _encodes_images(phase):
        if is_complete or gpu_s > MAX_GPU_S:
            yield from _plan_images(storage, phase, record, NEW_CONTENT)
    elif record and gpu_s > MAX_GPU_S and parse_table(phase.table).kind not in TOKENIZING:
        [(count, _, precision)] = parallel_map(_count_changed, [(make_job(storage, phase),)])
        change = Change(phase.table, record.num_rows, num_redone=count, cause=NEW_CONTENT)
        if count:
            yield replace(change, gpu_s=gpu_s * count / record.num_rows, precision=precision)


def _plan_requests(
    storage: Storage, phase: PhaseSpec, record: TableRecord | None
) -> Iterator[Change]:
    # In a cluster, tasks keep the media and the store's indexes away from the driver.
    [work] = parallel_map(count_requests, [(make_job(storage, phase), record)])
    if work.total:
        yield Change(
            phase.table,
            max(work.num_redone, record.num_rows if record else 0),
            ANSWERS,
            work.num_redone,
            cause="their prompts, their model or their media have changed",
            num_requests=work.total,
            precision=work.precision,
        )


def _plan_images(
    storage: Storage, phase: PhaseSpec, record: TableRecord | None, cause: str
) -> Iterator[Change]:
    [work] = parallel_map(_count_images, [(make_job(storage, phase),)])
    num_stored = record.num_rows if record else 0
    num_redone = min(work.num_redone, num_stored)
    gpu_s = count_gpu_s(storage, record) * num_redone / num_stored if record and num_redone else 0.0
    if work.total:
        yield Change(
            phase.table,
            num_stored,
            num_redone=num_redone,
            cause=cause,
            num_images=work.total,
            gpu_s=gpu_s,
            precision=work.precision,
        )


def count_gpu_s(storage: Storage, record: TableRecord) -> float:
    """Return the GPU seconds of all runs with a table's settings, unless they went into answers."""
    engines = {operator.get("engine") for operator in load_operators(storage, record)}
    if engines & {"vllm", "transformers"}:
        return 0.0
    return sum(run.get("gpu_s", 0.0) for run in runs_with_settings(storage, record))


def _count_changed(job: Job) -> Work:
    """Return how many stored rows have other content now. A newer file alone does not count."""
    sample = sample_rows(job, pc.field(OLD).is_valid())
    count = 0
    for part, rows in sample.rows_by_part.items():
        old = job.old_rows(job.old_parts(part))
        old = old.filter(old["error"].is_null())
        for loaded in load_batches(job, rows):
            positions = pc.index_in(loaded[job.phase.key], old[job.phase.key].combine_chunks())
            digests = content_digests(loaded, job.read_columns(loaded))
            is_changed = pc.not_equal(digests, old[CONTENT_DIGEST].take(positions))
            count += pc.sum(pc.and_(is_changed, loaded["error"].is_null()), min_count=0).as_py()
    return sample.estimate(count, count)


def _count_images(job: Job) -> Work:
    """Return the images without stored results, and the rows with such images that had results."""
    phase = job.phase
    assert isinstance(phase, TokenPhase)
    sample = sample_rows(job)
    num_images = 0
    num_redone = 0
    for part, rows in sample.rows_by_part.items():
        ids = rows["doc_id"].combine_chunks()
        counts = phase.input.count_unknown_images(job.storage, phase.table, part, ids)
        num_images += sum(counts.values())
        # With other parameters, the job has no previous rows.
        stored_ids = ids.filter(rows[OLD].is_valid()) if job.previous else ids
        num_redone += sum(counts[doc_id] > 0 for doc_id in stored_ids.to_pylist())
    return sample.estimate(num_images, num_redone)


def _has_stored_inputs(phase: PhaseSpec, record: TableRecord) -> bool:
    """Return whether the phase reads the very parts from which a stored version was computed."""
    try:
        inputs = [phase.input.part(number) for number in range(phase.num_parts)]
    except IndexError:  # A new source or a stopped run has left tables with other parts.
        return False
    fingerprints = [part.fingerprint(record.row_spec, record.row_filter) for part in inputs]
    return fingerprints == [part.fingerprint for part in record.parts]


def _encodes_images(phase: PhaseSpec) -> bool:
    return isinstance(phase, TokenPhase) and phase.has_images and not phase.reads_features


def _asks_model(phase: PhaseSpec) -> bool:
    return any(operator.asks_model for operator in phase.operators)


def _has_new_keys(comparison: Comparison) -> bool:
    """Return whether a source's ``key_column`` has changed, which gives all samples new ids."""
    if comparison.record is None or not isinstance(comparison.table, PhaseSpec):
        return False
    stored = comparison.record.metadata.get("key_column")
    return stored != comparison.table.metadata.get("key_column", stored)


def _downloads_again(storage: Storage, phase: PhaseSpec, record: TableRecord) -> bool:
    """Return whether both a phase and its stored table download images."""
    has_downloads = any(isinstance(operator, DownloadImages) for operator in phase.operators)
    classes = (operator["class"] for operator in load_operators(storage, record))
    return has_downloads and DownloadImages.__name__ in classes
