"""A resumable shuffle through files, which brings the rows of each group together.

Tasks write *runs*: files with a section for each group (`grouped_rows`). If every group read from
every run, the requests would grow with the square of the rows. A run therefore has at most
`MAX_SECTIONS` sections. With more groups, a section contains a range of groups, which further
passes split, as in a radix sort. One pass suffices for 1,024 groups, and two for a million.
Requests and CPU time thus stay proportional to the number of rows.

Ray Data's shuffles cannot replace this. Their intermediate blocks end with the driver, and its
checkpoints only record the rows that have reached the output (Ray 2.60).
"""

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import pairwise

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.engine.grouped_rows import read_group, write_groups
from nextscale.pipelines.engine.tasks import parallel_map

MAX_SECTIONS = 1024  # With this many sections, a run of 256 MB is read in pieces of 250 kB.
# A worker reads in parallel, because reads are short and stores have high latency.
NUM_READERS = 16
_GROUP = "_group"  # This column of a run contains each row's group.


@dataclass(frozen=True)
class Section:
    """The section with a given number in each of several run files."""

    runs: tuple[str, ...]
    number: int

    def read(self, storage: Storage) -> pa.Table | None:
        """Return the rows in the order of the runs, or None if there are none."""
        rows = _read_section(storage, self)
        return None if rows is None else rows.drop_columns([_GROUP])


def write_run(
    storage: Storage, path: str, rows: pa.Table, group: NDArray[np.int64], num_groups: int
) -> None:
    """Write one task's rows as an input file (a run) for the shuffle in `gather_groups`.

    Args:
        storage: The workspace.
        path: The file to write.
        rows: The rows to send to their groups.
        group: The destination group of each row [rows], from 0 to ``num_groups`` - 1.
        num_groups: The total number of groups, which must be the same for all runs.
    """
    sections_per_run, spans = _plan_passes(num_groups)
    rows = rows.append_column(_GROUP, pa.array(group))
    # This is the first pass, in which each section has `spans[0]` consecutive groups.
    _write_sections(storage, path, rows, spans[0], sections_per_run)


def gather_groups(
    storage: Storage, folder: str, runs: Sequence[str], num_groups: int
) -> list[Section]:
    """Finish the shuffle, and return for each group the `Section` that contains its rows.

    With more than `MAX_SECTIONS` groups, a section starts with a range of groups. Further passes
    split it until each group has its own section.

    Args:
        storage: The workspace.
        folder: Where further passes write. Existing files are kept, so that the shuffle can resume.
        runs: All files that `write_run` has written.
        num_groups: The total number of groups.
    """
    sections_per_run, spans = _plan_passes(num_groups)
    runs = tuple(runs)
    sections = [Section(runs, number) for number in range(ceil_div(num_groups, spans[0]))]

    # A span is the number of groups per section. `write_run` has done the first pass.
    for span in spans[1:]:
        pass_folder = f"{folder}/span-{span}"
        existing = set(storage.names(pass_folder))
        tasks = []
        finer_sections = []
        for number, section in enumerate(sections):
            new_runs = []
            # Merging a section from this many runs gives a new run as large as the old ones.
            for start in range(0, len(section.runs), sections_per_run):
                name = f"{number:06d}-{start:07d}"
                path = f"{pass_folder}/{name}"
                new_runs.append(path)
                if name not in existing:
                    source = Section(section.runs[start : start + sections_per_run], section.number)
                    tasks.append((storage, source, path, span, sections_per_run))
            runs = tuple(new_runs)
            finer_sections += [Section(runs, index) for index in range(sections_per_run)]

        # Wait until each task has written its new run.
        for _ in parallel_map(_split_section, tasks):
            pass
        sections = finer_sections[: ceil_div(num_groups, span)]
    return sections


def count_requests(num_runs: int, num_groups: int) -> int:
    """Return an upper bound on the storage requests that shuffle the runs into their groups.

    A run is one task's file. Each pass of the shuffle writes runs, and reads every section of every
    run. A section contains ``span`` consecutive groups.
    """
    sections_per_run, spans = _plan_passes(num_groups)
    num_requests = 0
    num_ranges = 1  # Each range of groups has its own runs.
    runs_per_range = num_runs
    for span in spans:
        num_sections = ceil_div(num_groups, span)
        num_writes = runs_per_range * num_ranges
        num_reads = runs_per_range * num_sections * 2  # One reads the offsets, and one the rows.
        num_requests += num_writes + num_reads
        runs_per_range = ceil_div(runs_per_range, sections_per_run)
        num_ranges = num_sections
    return num_requests


def group_by_size(sizes: Sequence[int], min_size: int) -> list[range]:
    """Split items into index ranges whose sizes add up to ``min_size`` or more, except the last."""
    ranges = []
    start = 0
    total = 0
    for number, size in enumerate(sizes):
        total += size
        if total >= min_size or number + 1 == len(sizes):
            ranges.append(range(start, number + 1))
            start = number + 1
            total = 0
    return ranges


def _plan_passes(num_groups: int) -> tuple[int, list[int]]:
    """Plan a radix sort into ``num_groups`` groups with as few passes as possible.

    Returns the number of sections per run file (the radix), and for each pass its *span*: the
    number of groups in one section. The last span is 1.
    """
    num_passes = 1
    while MAX_SECTIONS**num_passes < num_groups:
        num_passes += 1
    sections_per_run = 1
    while sections_per_run**num_passes < num_groups:
        sections_per_run += 1
    spans = [sections_per_run**exponent for exponent in reversed(range(num_passes))]
    return sections_per_run, spans


def _read_section(storage: Storage, section: Section) -> pa.Table | None:
    """Read a section from all of its run files in parallel. Returns None if it has no rows."""
    with ThreadPoolExecutor(NUM_READERS) as pool:
        tables = pool.map(lambda run: read_group(storage, run, section.number), section.runs)
        with_rows = [table for table in tables if table is not None]
    return pa.concat_tables(with_rows).combine_chunks() if with_rows else None


def _split_section(
    storage: Storage, source: Section, path: str, span: int, sections_per_run: int
) -> None:
    """Write the rows of ``source`` as a new run, with finer sections of ``span`` groups each."""
    rows = _read_section(storage, source)
    if rows is None:
        write_groups(storage, path, {}, sections_per_run)
    else:
        _write_sections(storage, path, rows, span, sections_per_run)


def _write_sections(
    storage: Storage, path: str, rows: pa.Table, span: int, sections_per_run: int
) -> None:
    """Write rows as a run file in which each section contains ``span`` consecutive groups."""
    # As in a radix sort, a row's section is one digit of its group number.
    section = rows[_GROUP].to_numpy() // span % sections_per_run
    order = np.argsort(section, kind="stable")
    rows = rows.take(pa.array(order))
    bounds = np.searchsorted(section[order], np.arange(sections_per_run + 1)).tolist()

    tables = {}
    for number, (start, end) in enumerate(pairwise(bounds)):
        if start < end:
            tables[number] = rows[start:end]
    write_groups(storage, path, tables, sections_per_run)
