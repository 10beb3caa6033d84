"""Count the stored rows that an expensive phase would compute again, and what this costs."""

from collections.abc import Iterator, Sequence
from dataclasses import replace

import pyarrow.compute as pc

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import TOKENIZING, Tables, Trait, parse_table
from nextscale.infra.tables.records import TableRecord, load_operators, runs_with_settings
from nextscale.operators.web.download_images import DownloadImages
from nextscale.pipelines.engine.job import Job, make_job
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.reuse import OLD
from nextscale.pipelines.engine.row_inputs import CONTENT_DIGEST, content_digests
from nextscale.pipelines.engine.status import Comparison
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.plan.answers import count_replaced_answers
from nextscale.pipelines.plan.changes import MAX_GPU_S, Change
from nextscale.pipelines.plan.sampled_rows import load_batches, sample_rows

NEW_SETTINGS = "its settings or operators have changed"


def plan_new_settings(storage: Storage, outdated: Sequence[Comparison]) -> Iterator[Change]:
    """Yield the expensive tables that new settings would redo, without reading any row.

    ``outdated`` has the outdated tables in pipeline order, each with its stored record.
    """
    invalidated: set[str] = set()  # The rows of these tables may all change.
    for comparison in outdated:
        phase = comparison.table
        record = comparison.record
        new_inputs = [name for name in comparison.waits_for if name in invalidated]
        is_content = parse_table(phase.table).kind in Tables.having(Trait.CHANGES_CONTENT)
        has_new_content = comparison.has_new_parameters and is_content
        if new_inputs or has_new_content or _has_new_keys(comparison):
            invalidated.add(phase.table)
        if record is None or not isinstance(phase, PhaseSpec):
            continue
        if not comparison.has_new_parameters and not new_inputs:
            continue

        num_rows = record.num_rows
        change = Change(phase.table, num_rows, num_redone=num_rows, cause=NEW_SETTINGS)
        change = replace(change, gpu_s=count_gpu_s(storage, record))
        if _downloads_again(storage, phase, record):
            change = replace(change, num_downloads=num_rows)
        if not comparison.has_new_parameters:
            change = replace(change, cause=f"{new_inputs[0]} changes", precision="up to")
        if _asks_model(phase) and comparison.waits_for:  # Otherwise, `plan_rows` counts them.
            change = replace(change, num_requests=num_rows, precision="up to")
        is_tokenizing = parse_table(phase.table).kind in TOKENIZING
        has_network = any(operator.needs_device for operator in phase.operators)
        has_costs = change.gpu_s or change.num_downloads or change.num_requests
        if num_rows and (has_costs or ((is_tokenizing or has_network) and not _asks_model(phase))):
            yield change


def plan_rows(storage: Storage, comparison: Comparison) -> Iterator[Change]:
    """Yield what an outdated phase would redo for changed rows. Its inputs must be up to date."""
    phase = comparison.table
    record = comparison.record
    if not isinstance(phase, PhaseSpec) or not storage.names(phase.table):
        return
    # In a cluster, tasks keep the media and the store's indexes away from the driver.
    if _asks_model(phase):
        job = make_job(storage, phase)
        [(count, precision)] = parallel_map(count_replaced_answers, [(job, record)])
        num_stored = max(count, record.num_rows if record else 0)
        cause = "their prompts, their model or their media have changed"
        change = Change(phase.table, num_stored, "answers", count, cause=cause)
        if count:
            yield replace(change, num_requests=count, precision=precision)

    if record is None or phase.lists_files or comparison.has_new_parameters:
        return
    gpu_s = count_gpu_s(storage, record)
    if gpu_s > MAX_GPU_S:
        [(count, precision)] = parallel_map(_count_changed, [(make_job(storage, phase),)])
        cause = "their content has changed"
        change = Change(phase.table, record.num_rows, num_redone=count, cause=cause)
        if count:
            yield replace(change, gpu_s=gpu_s * count / record.num_rows, precision=precision)


def count_gpu_s(storage: Storage, record: TableRecord) -> float:
    """Return the GPU seconds of all runs with a table's settings, unless they went into answers."""
    engines = {operator.get("engine") for operator in load_operators(storage, record)}
    if engines & {"vllm", "transformers"}:
        return 0.0
    return sum(run.get("gpu_s", 0.0) for run in runs_with_settings(storage, record))


def _count_changed(job: Job) -> tuple[int, str]:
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
    return sample.estimate(count)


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
