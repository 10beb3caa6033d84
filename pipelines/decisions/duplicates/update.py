"""The steps of deduplication, which all kinds share. They only differ in their `Search`.

1. select: An update only continues with the rows that its changes can affect (`changes`).
2. read: Each block merges its equal rows (`blocks`). Embeddings get their clusters (`index`).
3. link: Entries are grouped by slot, and similar ones are linked.
4. confirm: For crops, each row's few nearest candidates are compared, and only copies are linked.
5. connect: The links are contracted until each row knows its linked set.
6. group: The rows are grouped by set, and each set is divided into duplicate groups (`groups`).
7. write: The results replace those of the selected rows. An unchanged part keeps its file.

The functions of the tasks are in `steps`. A large dataset runs them on Ray Data, and a small one in
a loop (see `engine.dataflow`). A step that would shuffle too much at once sends its rows through
files in the workspace (see `engine.exchange`), so each block is read a fixed number of times. The
only group that can grow with the dataset has the row numbers of one giant linked set. A search
for crops that is too large for a loop always does so. An interrupted run keeps the files of step 2
and of these shuffles, with the result of each section, and repeats the other steps.
"""

import json
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.tables.records import Part
from nextscale.pipelines.decisions.duplicates import steps
from nextscale.pipelines.decisions.duplicates.blocks import Job, write_distinct
from nextscale.pipelines.decisions.duplicates.buckets import NUM_SLOTS
from nextscale.pipelines.decisions.duplicates.changes import select_affected
from nextscale.pipelines.decisions.duplicates.crops import CANDIDATE_BYTES, CandidateSearch
from nextscale.pipelines.decisions.duplicates.index import Index, assign_all_clusters
from nextscale.pipelines.engine.dataflow import (
    GROUP_KEY,
    Dataflow,
    Loop,
    RayData,
    Rows,
    TableFunction,
    run_dataflow,
)
from nextscale.pipelines.engine.exchange import Section, gather_groups, write_run
from nextscale.pipelines.engine.progress import Progress

logger = logging.getLogger(__name__)

MAX_LOOP_BYTES = 256 << 20  # A loop searches 260,000 hashes or 16,000 embeddings within a minute.
LINKS_PER_GROUP = 1 << 20  # A task connects this many links in a few seconds.


@dataclass(frozen=True)
class Result:
    parts: tuple[Part, ...]
    counts: dict[str, Any]  # See `steps.summarize`. ``searched`` is the number of queries.
    index: Index
    known_files: tuple[str, ...]  # The index's new file for each part, if it is stored.


def find_duplicates(job: Job, index: Index) -> Result:
    """Find the duplicate groups, and write the parts of the table and of the index."""
    is_large = job.num_rows * job.search.row_bytes > MAX_LOOP_BYTES
    return run_dataflow(partial(_run_steps, job, index), job.task_bytes, is_large=is_large)


def _run_steps(job: Job, index: Index, flow: Dataflow) -> Result:
    def report(message: str) -> None:
        if isinstance(flow, RayData):  # A loop ends too soon to need progress.
            logger.info(f"  {job.table:<28} {message}")

    if index.parts:
        report(f"finding the changes among {job.num_rows:,} rows")
        job = select_affected(job, index, flow)
    report(f"reading {job.num_rows:,} rows")
    flow.map_numbers(partial(write_distinct, job), range(len(job.blocks)))
    num_queries = job.num_rows
    if index.num_clusters:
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

    summaries = _write_parts(job, index, groups, flow)
    parts = tuple(Part(**summary["record"]) for summary in summaries)
    counts = steps.summarize(summaries) | {"searched": num_queries}
    return Result(parts, counts, index, tuple(summary["known_file"] for summary in summaries))


def _map_entries(job: Job, function: Callable[..., pa.Table], flow: Dataflow) -> Rows:
    """Return the rows of ``function(job, entries)`` for each group of similar entries."""
    num_bytes = job.num_rows * job.search.row_bytes
    shuffle = _Shuffle.for_bytes(job, flow, "entries", num_bytes, min(job.num_groups, NUM_SLOTS))
    create = shuffle.sending(partial(steps.create_entries, job), int)
    entries = flow.map_numbers(create, range(len(job.blocks)))
    return shuffle.map_groups(flow, partial(function, job), entries)


def _confirm(job: Job, candidates: Rows, flow: Dataflow) -> Rows:
    """Return the links among the candidates that their thumbnails confirm."""
    num_bytes = flow.count(candidates) * CANDIDATE_BYTES
    shuffle = _Shuffle.for_bytes(job, flow, "pairs", num_bytes, len(job.blocks))
    attach = shuffle.sending(partial(steps.attach_thumbnails, job), steps.key_of)
    pairs = flow.map_groups(attach, candidates)
    return shuffle.map_groups(flow, partial(steps.confirm_candidates, job), pairs)


@dataclass(frozen=True)
class _Shuffle:
    """Brings the rows that tasks create from blocks to their groups, through files if necessary."""

    job: Job
    name: str
    num_sections: int  # Each has several groups. With 0, the dataflow holds all rows itself.

    @classmethod
    def for_bytes(
        cls, job: Job, flow: Dataflow, name: str, num_bytes: int, num_groups: int
    ) -> "_Shuffle":
        """Plan the shuffle ``name``. Its files stay until the end, so that a run can resume."""
        is_slow = isinstance(flow, RayData) and isinstance(job.search, CandidateSearch)
        if num_bytes <= flow.shuffle_bytes and not is_slow:
            return cls(job, name, 0)
        return cls(job, name, min(num_groups, ceil_div(num_bytes, job.task_bytes)))

    @property
    def folder(self) -> str:
        """The folder of its files. An interrupted run may have used another number of sections."""
        return f"{self.job.folder}/{self.name}-{self.num_sections}"

    def sending(
        self, create: Callable[[Any], pa.Table], block_of: Callable[[Any], int]
    ) -> Callable[[Any], pa.Table]:
        """Wrap a task whose rows have a `GROUP_KEY`. ``block_of`` gives its argument's block."""
        if not self.num_sections:
            return create
        storage = self.job.storage

        def write_block(argument: Any) -> pa.Table:
            path = f"{self.folder}/runs/{block_of(argument):06d}"
            if not storage.exists(path):
                rows = create(argument)
                if not len(rows):
                    return rows
                sections = rows[GROUP_KEY].to_numpy() % self.num_sections
                write_run(storage, path, rows, sections, self.num_sections)
            return pa.table({"run": [path]})

        return write_block

    def map_groups(self, flow: Dataflow, function: TableFunction, sent: Rows) -> Rows:
        """Return `Dataflow.map_groups` for the results of the tasks from `sending`."""
        if not self.num_sections:
            return flow.map_groups(function, sent)
        storage = self.job.storage
        runs = sorted(row["run"] for row in flow.collect(sent))
        sections = gather_groups(storage, self.folder, runs, self.num_sections)
        names = [f"{number:06d}" for number in range(len(sections))]
        finished = set(storage.names(f"{self.folder}/results"))

        work = partial(self.process_section, function, tuple(sections))
        missing = [number for number, name in enumerate(names) if name not in finished]
        progress = Progress(f"{self.job.table} {self.name}", len(missing), "sections")
        for _ in flow.run_each(work, missing):
            progress.add(1)
        progress.close()
        return flow.map_numbers(self.read_result, range(len(sections)))

    def process_section(
        self, function: TableFunction, sections: Sequence[Section], number: int
    ) -> None:
        """Store the rows of ``function`` for a section's groups. No rows give an empty file."""
        rows = sections[number].read(self.job.storage)
        results = Loop(self.job.task_bytes).map_groups(function, [] if rows is None else [rows])
        path = f"{self.folder}/results/{number:06d}"
        if results:
            self.job.write(path, pa.concat_tables(results))
        else:
            self.job.storage.write(path, b"")

    def read_result(self, number: int) -> pa.Table:
        data = self.job.storage.read(f"{self.folder}/results/{number:06d}")
        return pq.read_table(pa.BufferReader(data)) if data else pa.table({})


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


def _write_parts(job: Job, index: Index, groups: Rows, flow: Dataflow) -> list[dict[str, Any]]:
    """Write all parts, including those without links, and return their summaries in order."""
    write_grouped = partial(steps.write_grouped_part, job, index)
    written = flow.collect(flow.map_groups(write_grouped, groups))
    without_links = sorted(set(range(len(job.parts))) - {row["number"] for row in written})
    write = partial(steps.write_part, job, index)
    written += flow.collect(flow.map_numbers(write, without_links))
    written.sort(key=lambda row: row["number"])
    return [json.loads(row["summary"]) for row in written]
