"""The steps of deduplication, which all kinds share. They only differ in their `Search`.

1. read: Each block merges its equal rows (`blocks`). Embeddings get their clusters (`index`).
2. link: Entries are grouped by slot, and similar ones are linked.
3. confirm: For crops, each row's few nearest candidates are compared, and only copies are linked.
4. connect: The links are contracted until each row knows its linked set.
5. group: The rows are grouped by set, and each set is divided into duplicate groups (`groups`).
6. write: The results are grouped by part. A part with unchanged content keeps its file.

The functions of the tasks are in `steps`. A large dataset runs them on Ray Data, and a small one in
a loop (see `engine.dataflow`). A step that would shuffle too much at once runs in *waves*. The only
group that can grow with the dataset has the row numbers of one giant linked set. An interrupted
search keeps the files of step 1, and repeats the other steps.
"""

import json
import logging
import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import product
from typing import Any

import pyarrow as pa

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.tables.records import Part
from nextscale.pipelines.decisions.duplicates import steps
from nextscale.pipelines.decisions.duplicates.blocks import Job, write_distinct
from nextscale.pipelines.decisions.duplicates.crops import CANDIDATE_BYTES, CandidateSearch
from nextscale.pipelines.decisions.duplicates.index import Index, assign_all_clusters
from nextscale.pipelines.decisions.duplicates.steps import Wave
from nextscale.pipelines.engine.dataflow import Dataflow, Loop, RayData, Rows
from nextscale.pipelines.engine.session import start_ray, uses_ray
from nextscale.pipelines.engine.tasks import parallel_map

logger = logging.getLogger(__name__)

MAX_LOOP_BYTES = 256 << 20  # A loop searches 260,000 hashes or 16,000 embeddings within a minute.
LINKS_PER_GROUP = 1 << 20  # A task connects this many links in a few seconds.


@dataclass(frozen=True)
class Result:
    parts: tuple[Part, ...]
    counts: dict[str, Any]  # See `steps.summarize`. ``searched`` is the number of queries.
    index: Index | None


def find_duplicates(job: Job, index: Index | None) -> Result:
    """Find the duplicate groups and write the table's parts. Only embeddings have an ``index``."""
    is_large = job.num_rows * job.search.row_bytes > MAX_LOOP_BYTES
    if is_large:
        start_ray()
    if is_large and uses_ray():
        return _run_steps(job, index, RayData(job.task_bytes))
    # On a cluster, this single task runs in a worker instead of the driver.
    [result] = parallel_map(_run_steps, [(job, index, Loop(job.task_bytes))])
    return result


def _run_steps(job: Job, index: Index | None, flow: Dataflow) -> Result:
    def report(message: str) -> None:
        if isinstance(flow, RayData):  # A loop ends too soon to need progress.
            logger.info(f"  {job.table:<28} {message}")

    report(f"reading {job.num_rows:,} rows")
    flow.map_numbers(partial(write_distinct, job), range(len(job.blocks)))
    num_queries = job.num_rows
    if index is not None:
        index, num_queries = assign_all_clusters(job, index, flow)

    report(f"searching for the neighbours of {num_queries:,} rows")
    if isinstance(job.search, CandidateSearch):
        candidates = _map_entries(job, steps.propose_candidates, flow)
        candidates = flow.map_groups(steps.select_candidates, candidates)
        report(f"comparing {flow.count(candidates):,} pairs of thumbnails")
        links = _confirm(job, candidates, flow)
    else:
        links = _map_entries(job, steps.link_entries, flow)

    report(f"grouping the rows of {flow.count(links):,} links")
    members = connect(links, flow)
    if flow.count(members) > job.search.max_set_rows:
        members = flow.map_groups(partial(steps.attach_order, job), members)
        members = flow.map_groups(partial(steps.cut_large_sets, job), members)
    details = flow.map_groups(partial(steps.attach_details, job), members)
    groups = flow.map_groups(partial(steps.group_sets, job), details)

    summaries = _write_parts(job, groups, flow, stores_index=bool(index and index.centroids))
    parts = tuple(Part(**summary["record"]) for summary in summaries)
    return Result(parts, steps.summarize(summaries) | {"searched": num_queries}, index)


def _create_waves(num_waves: int) -> list[Wave]:
    return [Wave(number, num_waves) for number in range(num_waves)]


def _map_entries(job: Job, function: Callable[..., pa.Table], flow: Dataflow) -> Rows:
    """Return the rows of ``function(job, entries)`` for each group of similar entries."""
    results = []
    for wave in _create_waves(ceil_div(job.num_rows * job.search.row_bytes, flow.shuffle_bytes)):
        entries = flow.map_numbers(partial(steps.create_entries, job, wave), range(len(job.blocks)))
        results += flow.map_groups(partial(function, job), entries)
        del entries  # The next wave needs their space.
    return results


def _confirm(job: Job, candidates: Rows, flow: Dataflow) -> Rows:
    """Return the links among the candidates that their thumbnails confirm."""
    num_shuffles = flow.count(candidates) * CANDIDATE_BYTES / flow.shuffle_bytes
    # Dividing both sides of the pairs reads each thumbnail far less often than dividing one side.
    waves = _create_waves(math.ceil(num_shuffles**0.5))
    links = []
    for row_wave, other_wave in product(waves, repeat=2):
        pairs = flow.map_tables(partial(steps.select_wave, row_wave, other_wave), candidates)
        pairs = flow.map_groups(partial(steps.attach_thumbnails, job), pairs)
        links += flow.map_groups(partial(steps.confirm_candidates, job), pairs)
        del pairs  # The next wave needs their space.
    return links


def connect(links: Rows, flow: Dataflow) -> Rows:
    """Return each linked ``row`` with its ``linked_set``, the lowest row that it is connected to.

    A row may be listed several times.
    """
    while True:
        num_groups = ceil_div(max(1, flow.count(links)), LINKS_PER_GROUP)
        links = flow.map_tables(partial(steps.send_to_both_ends, num_groups), links)
        links = flow.map_groups(steps.contract_links, links)
        if num_groups == 1 or not flow.map_tables(steps.select_open, links):
            return flow.map_tables(steps.name_sets, links)


def _write_parts(
    job: Job, groups: Rows, flow: Dataflow, *, stores_index: bool
) -> list[dict[str, Any]]:
    """Write all parts, including those without links, and return their summaries in order."""
    write_grouped = partial(steps.write_grouped_part, job, stores_index)
    written = flow.collect(flow.map_groups(write_grouped, groups))
    without_links = sorted(set(range(len(job.parts))) - {row["number"] for row in written})
    write = partial(steps.write_part, job, stores_index)
    written += flow.collect(flow.map_numbers(write, without_links))
    written.sort(key=lambda row: row["number"])
    return [json.loads(row["summary"]) for row in written]
