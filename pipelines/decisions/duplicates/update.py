"""Update one kind of duplicates with tasks, whose work follows the change of the dataset.

    index     for changed parts: add entries to the stored index, sorted by slot
    link      for each range of slots: link the new entries with similar ones
    connect   in one task: add the links to the stored components, and find those that changed
    fetch     for parts with rows of these: send their keys and preferences to the component's slot
    group     for each range of slots: compare the rows of each component, and form its groups
    write     for changed parts, and those with rows of changed components: write the result

The first three steps do not depend on preferences, and may connect more rows than necessary. The
groups of a component are always formed from nothing, so they do not depend on earlier updates. The
driver only holds names of files, and some numbers for each part.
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

MAX_TASK_PARTS = 64


def update_groups(
    job: Job, parts: Sequence[PartInput], state: State, old: TableRecord | None, writer: WholeTable
) -> tuple[State, tuple[Part, ...], int]:
    """Return the new state, the parts of the result, and the number of rows that were new.

    ``state`` belongs to the version ``old`` of the table, or is empty.
    """
    records = {part.origin: part for part in old.parts} if old else {}
    parts = list(_locate_parts(job, parts, state, records, writer.table))
    changed = [part for part in parts if part.rows.startswith(job.units)]
    origins = {part.origin for part in parts}
    state = replace(state, parts={name: p for name, p in state.parts.items() if name in origins})
    state, links, num_new = _index_and_link(job, changed, state)
    num_rows = sum(part.num_rows for part in parts)
    logger.info(f"  {writer.table:<28} compares {num_new:,} of {num_rows:,} rows with all others")

    parts = [part._replace(number=state.parts[part.origin].number) for part in parts]
    slots = [-1] * state.num_numbers
    for part in parts:
        slots[part.number] = part.slot
    is_current = state.to_mask(state.parts.values())
    is_unchanged = is_current & ~state.to_mask(state.parts[part.origin] for part in changed)
    arguments = (links, state.components, slots, is_unchanged, state.crowded)
    [connected] = run_step(job, "connect", steps.connect_rows, [arguments])

    runs = _to_runs([connected["changed"]])
    touched = {number for run in runs for number in run.parts}
    batches = _batches(job, [part for part in parts if part.number in touched])
    fetched = run_step(job, "fetch", steps.fetch_details, [(b, _slots(runs, b)) for b in batches])
    runs = _merge(job, "details", _to_runs(fetched), is_current, job.units)
    ranges = divide_slots(runs, job.task_bytes)
    grouped = run_step(job, "group", steps.group_slots, [(slots,) for slots in ranges])

    runs = _merge(job, "groups", _to_runs([g["groups"] for g in grouped]), is_current, job.units)
    batches = _batches(job, [p for p in parts if p.number in touched or not is_unchanged[p.number]])
    tasks = [([(p, writer.for_part(p.origin)) for p in b], _slots(runs, b)) for b in batches]
    for results in run_step(job, "write", steps.write_parts, tasks):
        for result in results:
            record = Part(**result["record"])
            records[record.origin] = record
            counts = result["counts"] | {"version": record.version}
            state.parts[record.origin] = replace(state.parts[record.origin], **counts)
    crowded = [counts for result in (connected, *grouped) for counts in result["crowded"]]
    state = replace(state, components=connected["components"], crowded=crowded)
    written = (replace(records[part.origin], fingerprint=writer.fingerprint) for part in parts)
    return state, tuple(written), num_new


def _locate_parts(
    job: Job, parts: Sequence[PartInput], state: State, records: dict[str, Part], table: str
) -> Iterator[PartInput]:
    """Add slots and files to the parts. The ``rows`` of a changed part are a temporary file."""
    # `nextscale workspace compact` moves rows to parts with other origins.
    removed: dict[str, list[str]] = {}
    for origin in sorted(records.keys() - {part.origin for part in parts}):
        removed.setdefault(origin.partition("/")[0], []).append(f"{table}/{records[origin].file}")
    for index, part in enumerate(parts):
        record, known = records.get(part.origin), state.parts.get(part.origin)
        results = [f"{table}/{record.file}"] if record else []
        if record and known and (known.inputs, known.version) == (part.inputs, record.version):
            rows = results[0]
        else:
            rows = f"{job.units}/ids-{index:06d}.parquet"
            results += removed.get(part.origin.partition("/")[0], [])
            earlier = (records[origin] for origin in part.earlier_origins if origin in records)
            results += [f"{table}/{other.file}" for other in earlier]
        yield part._replace(slot=index * SLOTS // len(parts), rows=rows, results=tuple(results))


def _index_and_link(
    job: Job, changed: Sequence[PartInput], state: State
) -> tuple[State, list[str], int]:
    """Add changed parts to the index. Returns it, files with links, and the number of new rows."""
    first_new, parts = state.num_numbers, dict(state.parts)
    changed = [part._replace(number=first_new + index) for index, part in enumerate(changed)]
    known = {origin: part.keys for origin, part in parts.items()}
    tasks = [(b, [known.get(part.origin, "") for part in b]) for b in _batches(job, changed)]
    indexed = run_step(job, "index", steps.index_parts, tasks)
    for part, keys in zip(changed, (k for task in indexed for k in task["keys"]), strict=True):
        number = parts[part.origin].number if keys == known.get(part.origin) else part.number
        parts[part.origin] = PartState(number, keys, part.inputs)
    state = replace(state, parts=parts, num_numbers=first_new + len(changed)).without_unused_runs()
    num_new = sum(task["num_new"] for task in indexed)
    if not num_new:
        return state, [], 0
    is_current = state.to_mask(parts.values())
    entries, probes = (_to_runs([task[name] for task in indexed]) for name in ("entries", "probes"))
    state = replace(
        state, runs=_merge(job, "entries", state.runs + entries, is_current, job.folder)
    )
    runs = state.runs + _merge(job, "probes", probes, is_current, job.units)
    ranges = [(slots, is_current, first_new) for slots in divide_slots(runs, job.task_bytes)]
    return state, run_step(job, "link", steps.link_slots, ranges), num_new


def _merge(
    job: Job, step: str, runs: list[SortedRun], is_current: Mask, folder: str
) -> list[SortedRun]:
    """Merge the smallest runs until at most `MAX_RUNS` are left, without rows of removed parts."""
    count = sorted_runs.MAX_RUNS
    while len(runs) > count:
        runs = sorted(runs, key=lambda run: run.size_bytes)
        batches = [runs[start : start + count] for start in range(0, len(runs) - count + 1, count)]
        ranges = [divide_slots(batch, job.task_bytes) for batch in batches]
        tasks = [(slots, is_current, folder) for of_batch in ranges for slots in of_batch]
        files = iter(run_step(job, f"merge-{step}-{len(runs)}", steps.merge_slots, tasks))
        runs = runs[len(batches) * count :]
        for batch, of_batch in zip(batches, ranges, strict=True):
            paths, sizes = zip(*(next(files) for _ in of_batch), strict=True)
            parts = {number for run in batch for number in run.parts if is_current[number]}
            runs.append(SortedRun(list(paths), sum(sizes), sorted(parts)))
    return runs


def _batches(job: Job, parts: Sequence[PartInput]) -> list[list[PartInput]]:
    """Divide parts into the consecutive ones that a task reads."""
    batches: list[list[PartInput]] = []
    for part in parts:
        num_rows = part.num_rows + sum(other.num_rows for other in batches[-1]) if batches else 0
        is_full = num_rows * job.search.row_bytes > job.task_bytes
        if not batches or is_full or len(batches[-1]) == MAX_TASK_PARTS:
            batches.append([])
        batches[-1].append(part)
    return batches


def _slots(runs: Sequence[SortedRun], parts: Sequence[PartInput]) -> SlotRange:
    return select_slots(runs, parts[0].slot, parts[-1].slot + 1)


def _to_runs(results: Sequence[Any]) -> list[SortedRun]:
    return [SortedRun(*values) for values in results if values is not None]


def run_step(
    job: Job, step: str, work: Callable[..., Any], tasks: Sequence[tuple[Any, ...]]
) -> list[Any]:
    """Return ``work(job, name, *arguments)`` for all tasks. Finished tasks do not run again."""
    progress = Progress(job.units.partition("/_units")[0], len(tasks), "tasks", note=f" to {step}")
    results = []
    named = ((work, job, f"{step}-{number:05d}", *values) for number, values in enumerate(tasks))
    for result in parallel_map(_run_once, named):
        results.append(json.loads(result))
        progress.add(1)
    if progress.printed_s - progress.started_s >= progress.interval_s:
        progress.close(step)
    return results


def _run_once(work: Callable[..., Any], job: Job, name: str, *arguments: Any) -> bytes:
    path = f"{job.units}/tasks/{name}.json"
    try:
        return job.storage.read(path)
    except FileNotFoundError:
        pass
    result = json.dumps(work(job, name, *arguments)).encode()
    job.storage.write(path, result)
    return result
