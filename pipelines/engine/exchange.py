"""Bring the rows of each group together, with requests and CPU time in proportion to the rows.

Tasks write *runs*: files with a section for each group (`grouped_rows`). If every group read from
every run, the requests would grow with the square of the rows. A run therefore has at most
`MAX_SECTIONS` sections. With more groups, a section contains a range of groups, which further
passes split, as in a radix sort. One pass suffices for 1,024 groups, and two for a million.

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

from nextscale.infra.store.storage import Storage
from nextscale.pipelines.engine.grouped_rows import read_group, write_groups
from nextscale.pipelines.engine.tasks import parallel_map

MAX_SECTIONS = 1024  # of a run, which gives reads of 250 kB for runs of 256 MB
NUM_READERS = 16  # parallel reads of a worker, because they are short and stores respond slowly
_GROUP = "_group"  # the column of a run with the group of each row


@dataclass(frozen=True)
class Section:
    """The same section of several runs."""

    runs: tuple[str, ...]
    number: int

    def read(self, storage: Storage) -> pa.Table | None:
        """Return the rows in the order of the runs, or None if there are none."""
        rows = _read_section(storage, self)
        return None if rows is None else rows.drop_columns([_GROUP])


def write_run(
    storage: Storage, path: str, rows: pa.Table, group: NDArray[np.int64], num_groups: int
) -> None:
    """Write rows for `gather_groups`. ``group`` [rows] has numbers below ``num_groups``."""
    width, spans = _plan_passes(num_groups)
    _write_sections(storage, path, rows.append_column(_GROUP, pa.array(group)), spans[0], width)


def gather_groups(
    storage: Storage, folder: str, runs: Sequence[str], num_groups: int
) -> list[Section]:
    """Return where the rows of each group are, given all files of `write_run`.

    Further passes write below ``folder``, and keep the files that exist there.
    """
    width, spans = _plan_passes(num_groups)
    runs = tuple(runs)
    sections = [Section(runs, number) for number in range(-(-num_groups // spans[0]))]
    for span in spans[1:]:
        existing = set(storage.names(f"{folder}/span-{span}"))
        tasks, smaller = [], []
        for number, section in enumerate(sections):
            merged = []
            # A section has 1 / width of a run, so that the new runs are as large as the old ones.
            for start in range(0, len(section.runs), width):
                name = f"{number:06d}-{start:07d}"
                merged.append(f"{folder}/span-{span}/{name}")
                if name not in existing:
                    source = Section(section.runs[start : start + width], section.number)
                    tasks.append((storage, source, merged[-1], span, width))
            runs = tuple(merged)
            smaller += [Section(runs, place) for place in range(width)]
        for _ in parallel_map(_split_section, tasks):
            pass
        sections = smaller[: -(-num_groups // span)]
    return sections


def count_requests(num_runs: int, num_groups: int) -> int:
    """Return the most reads and writes that bring the rows of these runs to their groups."""
    width, spans = _plan_passes(num_groups)
    num_requests, num_ranges = 0, 1
    for span in spans:  # `num_runs` are those of one range of groups
        num_sections = -(-num_groups // span)
        num_requests += num_runs * (num_ranges + 2 * num_sections)
        num_runs, num_ranges = -(-num_runs // width), num_sections
    return num_requests


def group_by_size(sizes: Sequence[int], min_size: int) -> list[range]:
    """Split items into consecutive ranges, which all reach ``min_size``, except the last."""
    ranges, start, total = [], 0, 0
    for number, size in enumerate(sizes):
        total += size
        if total >= min_size or number + 1 == len(sizes):
            ranges.append(range(start, number + 1))
            start, total = number + 1, 0
    return ranges


def _plan_passes(num_groups: int) -> tuple[int, list[int]]:
    """Return the number of sections in a run, and of groups in a section in each pass."""
    num_passes = 1
    while MAX_SECTIONS**num_passes < num_groups:
        num_passes += 1
    width = next(n for n in range(1, MAX_SECTIONS + 1) if n**num_passes >= num_groups)
    return width, [width**exponent for exponent in reversed(range(num_passes))]


def _read_section(storage: Storage, section: Section) -> pa.Table | None:
    with ThreadPoolExecutor(NUM_READERS) as pool:
        tables = pool.map(lambda run: read_group(storage, run, section.number), section.runs)
        with_rows = [table for table in tables if table is not None]
    return pa.concat_tables(with_rows).combine_chunks() if with_rows else None


def _split_section(storage: Storage, source: Section, path: str, span: int, width: int) -> None:
    rows = _read_section(storage, source)
    if rows is None:
        write_groups(storage, path, {}, width)
    else:
        _write_sections(storage, path, rows, span, width)


def _write_sections(storage: Storage, path: str, rows: pa.Table, span: int, width: int) -> None:
    section = rows[_GROUP].to_numpy() // span % width
    order = np.argsort(section, kind="stable")
    rows = rows.take(pa.array(order))
    bounds = np.searchsorted(section[order], np.arange(width + 1)).tolist()
    tables = {n: rows[start:end] for n, (start, end) in enumerate(pairwise(bounds)) if start < end}
    write_groups(storage, path, tables, width)
