"""Incremental deduplication: only process what has changed since the previous update.

All kinds of duplicates share six steps, and only differ in their `Search`. Each step runs as
parallel tasks (see `steps`). `buckets` explains entries, slots and linked sets.

1. index: Add the entries of changed parts to the stored index, sorted by slot.
2. link: In each range of slots, link the new entries to similar entries.
3. connect: In a single task, merge the links into the stored linked sets.
4. fetch: Read the keys and preferences of the rows in changed sets, and shuffle them by set.
5. group: Compare the rows of each changed set, and form its duplicate groups.
6. write: Write the parts that have changed, or that contain rows of changed sets.

The first three steps do not depend on preferences, and may link more rows than necessary. The
groups of a set are always formed from scratch, so they do not depend on earlier links. The driver
only holds file names, and a few numbers for each part.
"""

import json
import logging
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any

from nextscale.infra.tables.records import Part, TableRecord
from nextscale.pipelines.decisions.duplicates import sorted_runs, steps
from nextscale.pipelines.decisions.duplicates.buckets import Mask
from nextscale.pipelines.decisions.duplicates.sorted_runs import (
    SLOTS,
    SlotRange,
    SortedRun,
    divide_slots,
    select_slots,
)
from nextscale.pipelines.decisions.duplicates.state import PartState, State
from nextscale.pipelines.decisions.duplicates.steps import Job, PartInput
from nextscale.pipelines.engine.progress import Progress
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.engine.whole_table import WholeTable

logger = logging.getLogger(__name__)

MAX_TASK_PARTS = 64  # One task reads at most this many parts.


def update_groups(
    job: Job, parts: Sequence[PartInput], state: State, old: TableRecord | None, writer: WholeTable
) -> tuple[State, tuple[Part, ...], int]:
    """Update the duplicate groups of a dataset incrementally, and write the affected parts.

    Args:
        job: The shared settings of the deduplication.
        parts: All current parts of the dataset.
        state: The index that belongs to ``old``, or an empty state.
        old: The previous version of the duplicate table, if there is one.
        writer: Writes the parts of the new version.

    Returns:
        The new state, all parts of the new table, and the number of rows added to the index.
    """
    # A part's `origin` is its stable name, which identifies it across table versions.
    records = {part.origin: part for part in old.parts} if old else {}
    parts = list(_locate_parts(job, parts, state, records, writer.table))
    # Only a changed part has its file of ids (`rows`) in the temporary folder (`units`).
    changed = [part for part in parts if part.rows.startswith(job.units)]
    origins = {part.origin for part in parts}
    remaining = {origin: part for origin, part in state.parts.items() if origin in origins}
    state = replace(state, parts=remaining)

    # Index the changed parts, and link their rows to similar rows.
    state, links, num_new = _index_and_link(job, changed, state)
    num_rows = sum(part.num_rows for part in parts)
    logger.info(f"  {writer.table:<28} compares {num_new:,} of {num_rows:,} rows with all others")

    # Merge the new links into the stored linked sets.
    parts = [part._replace(number=state.parts[part.origin].number) for part in parts]
    slots = [-1] * state.num_numbers  # The shuffle key of each part number, or -1 if it is unused.
    for part in parts:
        slots[part.number] = part.slot
    is_current = state.to_mask(state.parts.values())
    is_unchanged = is_current & ~state.to_mask(state.parts[part.origin] for part in changed)
    arguments = (links, state.linked_sets, slots, is_unchanged, state.crowded)
    [connected] = run_step(job, "connect", steps.connect_rows, [arguments])

    # Collect the rows of each changed set, and form its groups.
    changed_runs = _to_runs([connected["changed"]])
    touched = {number for run in changed_runs for number in run.parts}
    batches = _batch_parts(job, [part for part in parts if part.number in touched])
    fetch_tasks = [(batch, _slot_range(changed_runs, batch)) for batch in batches]
    fetched = run_step(job, "fetch", steps.fetch_details, fetch_tasks)
    detail_runs = _merge_runs(job, "details", _to_runs(fetched), is_current, job.units)
    group_tasks = [(slot_range,) for slot_range in divide_slots(detail_runs, job.task_bytes)]
    grouped = run_step(job, "group", steps.group_slots, group_tasks)

    # Write the parts whose rows or groups may have changed.
    group_runs = _to_runs([result["groups"] for result in grouped])
    group_runs = _merge_runs(job, "groups", group_runs, is_current, job.units)
    outdated = [part for part in parts if part.number in touched or not is_unchanged[part.number]]
    write_tasks = []
    for batch in _batch_parts(job, outdated):
        parts_with_writers = [(part, writer.for_part(part.origin)) for part in batch]
        write_tasks.append((parts_with_writers, _slot_range(group_runs, batch)))
    for results in run_step(job, "write", steps.write_parts, write_tasks):
        for result in results:
            record = Part(**result["record"])
            records[record.origin] = record
            counts = result["counts"] | {"version": record.version}
            state.parts[record.origin] = replace(state.parts[record.origin], **counts)

    crowded = [counts for result in (connected, *grouped) for counts in result["crowded"]]
    state = replace(state, linked_sets=connected["linked_sets"], crowded=crowded)
    written = (replace(records[part.origin], fingerprint=writer.fingerprint) for part in parts)
    return state, tuple(written), num_new


def _locate_parts(
    job: Job, parts: Sequence[PartInput], state: State, records: dict[str, Part], table: str
) -> Iterator[PartInput]:
    """Yield the parts with their slot, their file of ids, and the files with previous results.

    Previous results show which rows were kept before, including rows that have moved here from
    other parts.

    An unchanged part takes its ids from the previous duplicate ``table``, whose parts are the
    ``records``. A changed part gets a temporary file, which the index step writes.
    """
    # An origin is the stable name of a part, and starts with the name of its source.
    previous_files = {origin: f"{table}/{record.file}" for origin, record in records.items()}

    # `nextscale workspace compact` moves rows to parts with other origins.
    removed_by_source: dict[str, list[str]] = {}
    for origin in sorted(records.keys() - {part.origin for part in parts}):
        source = origin.partition("/")[0]
        removed_by_source.setdefault(source, []).append(previous_files[origin])

    for index, part in enumerate(parts):
        record = records.get(part.origin)
        indexed = state.parts.get(part.origin)
        results = [previous_files[part.origin]] if record else []
        is_unchanged = (
            record is not None
            and indexed is not None
            and indexed.inputs == part.inputs
            and indexed.version == record.version
        )
        if is_unchanged:
            ids_file = previous_files[part.origin]
        else:
            ids_file = f"{job.units}/ids-{index:06d}.parquet"
            source = part.origin.partition("/")[0]
            results += removed_by_source.get(source, [])
            results += [
                previous_files[origin] for origin in part.earlier_origins if origin in records
            ]
        yield part._replace(slot=index * SLOTS // len(parts), rows=ids_file, results=tuple(results))


def _index_and_link(
    job: Job, changed: Sequence[PartInput], state: State
) -> tuple[State, list[str], int]:
    """Add changed parts to the deduplication index, and link their rows to similar rows.

    Returns the new state, the files with the links, and the number of rows added to the index.
    """
    # Changed parts get fresh part numbers, which tell their index entries from the stored ones.
    first_new = state.num_numbers
    changed = [part._replace(number=first_new + index) for index, part in enumerate(changed)]
    # `keys` is a hash of all values that a part is compared by, such as its perceptual hashes.
    old_digests = {origin: part.keys for origin, part in state.parts.items()}
    index_tasks = []
    for batch in _batch_parts(job, changed):
        index_tasks.append((batch, [old_digests.get(part.origin, "") for part in batch]))
    indexed = run_step(job, "index", steps.index_parts, index_tasks)

    parts = dict(state.parts)
    new_digests = [key_digest for result in indexed for key_digest in result["keys"]]
    for part, key_digest in zip(changed, new_digests, strict=True):
        # A part with the same keys keeps its number, so its stored entries stay valid.
        has_same_keys = key_digest == old_digests.get(part.origin)
        number = parts[part.origin].number if has_same_keys else part.number
        parts[part.origin] = PartState(number, key_digest, part.inputs)
    state = replace(state, parts=parts, num_numbers=first_new + len(changed)).without_unused_runs()
    num_new = sum(result["num_new"] for result in indexed)
    if not num_new:
        return state, [], 0

    is_current = state.to_mask(parts.values())
    # Entries stay in the index. Probes only query it, so they go to the temporary folder.
    entries = _to_runs([result["entries"] for result in indexed])
    entries = _merge_runs(job, "entries", state.runs + entries, is_current, job.folder)
    probes = _to_runs([result["probes"] for result in indexed])
    probes = _merge_runs(job, "probes", probes, is_current, job.units)

    slot_ranges = divide_slots(entries + probes, job.task_bytes)
    link_tasks = [(slot_range, is_current, first_new) for slot_range in slot_ranges]
    link_files = run_step(job, "link", steps.link_slots, link_tasks)
    return replace(state, runs=entries), link_files, num_new


def _merge_runs(
    job: Job, step: str, runs: list[SortedRun], is_current: Mask, folder: str
) -> list[SortedRun]:
    """Merge the smallest sorted runs until at most `MAX_RUNS` are left, as in a merge sort.

    This bounds the number of files that each later task reads. Merged runs are written to
    ``folder``, and only keep the rows of parts for which ``is_current`` is true.
    """
    fan_in = sorted_runs.MAX_RUNS
    while len(runs) > fan_in:
        runs = sorted(runs, key=lambda run: run.size_bytes)
        num_merged = len(runs) // fan_in * fan_in  # Only full batches are merged.
        batches = [runs[start : start + fan_in] for start in range(0, num_merged, fan_in)]
        # Runs are sorted by hash bucket (slot), so each task can merge one range of slots.
        ranges_by_batch = [divide_slots(batch, job.task_bytes) for batch in batches]
        tasks = [(slots, is_current, folder) for ranges in ranges_by_batch for slots in ranges]
        results = iter(run_step(job, f"merge-{step}-{len(runs)}", steps.merge_slots, tasks))

        # Each batch becomes one run, with a file for each of its slot ranges.
        runs = runs[num_merged:]
        for batch, ranges in zip(batches, ranges_by_batch, strict=True):
            files = [next(results) for _ in ranges]
            paths, sizes = zip(*files, strict=True)
            parts = {number for run in batch for number in run.parts if is_current[number]}
            runs.append(SortedRun(list(paths), sum(sizes), sorted(parts)))
    return runs


def _batch_parts(job: Job, parts: Sequence[PartInput]) -> list[list[PartInput]]:
    """Divide parts into consecutive batches, each of which fits into the memory of one task."""
    batches: list[list[PartInput]] = []
    batch_rows = 0
    for part in parts:
        is_too_large = (batch_rows + part.num_rows) * job.search.row_bytes > job.task_bytes
        if not batches or is_too_large or len(batches[-1]) == MAX_TASK_PARTS:
            batches.append([])
            batch_rows = 0
        batches[-1].append(part)
        batch_rows += part.num_rows
    return batches


def _slot_range(runs: Sequence[SortedRun], parts: Sequence[PartInput]) -> SlotRange:
    """Return the range of the runs that contains the rows addressed to a batch of parts.

    Rows are addressed by their part's ``slot``, a shuffle key that ascends with the parts.
    """
    return select_slots(runs, parts[0].slot, parts[-1].slot + 1)


def _to_runs(results: Sequence[Any]) -> list[SortedRun]:
    """Rebuild sorted runs from the JSON results of tasks. None means that a task had no rows."""
    return [SortedRun(*values) for values in results if values is not None]


def run_step(
    job: Job, step: str, work: Callable[..., Any], tasks: Sequence[tuple[Any, ...]]
) -> list[Any]:
    """Run one deduplication step as resumable tasks, and return their results in order.

    Args:
        job: The shared settings of the deduplication.
        step: The name of the step, from which each task gets a unique name.
        work: The function to call as ``work(job, name, *arguments)``. It must return JSON values.
        tasks: The arguments of each task. Tasks that an interrupted run has finished are skipped.
    """
    table = job.units.partition("/_units")[0]
    progress = Progress(table, len(tasks), "tasks", note=f" to {step}")
    results = []
    calls = ((work, job, f"{step}-{number:05d}", *values) for number, values in enumerate(tasks))
    for result in parallel_map(_run_once, calls):
        results.append(json.loads(result))
        progress.add(1)

    has_logged = progress.printed_s - progress.started_s >= progress.interval_s
    if has_logged:  # Short steps stay silent.
        progress.close(step)
    return results


def _run_once(work: Callable[..., Any], job: Job, name: str, *arguments: Any) -> bytes:
    """Run a task and store its result as JSON. If the result is already stored, return that."""
    path = f"{job.units}/tasks/{name}.json"
    try:
        return job.storage.read(path)
    except FileNotFoundError:
        pass
    result = json.dumps(work(job, name, *arguments)).encode()
    job.storage.write(path, result)
    return result
