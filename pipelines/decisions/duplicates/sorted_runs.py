"""Pass rows from the tasks of one step to the tasks of the next, in sorted Parquet files.

A *run* is a list of files whose rows are sorted by their ``slot`` (see `buckets`), and a task reads
a range of slots from all runs. As in an external merge sort, runs are merged until at most
`MAX_RUNS` are left. The number of requests per task is therefore bounded, instead of growing with
the number of tasks that have written the rows.
"""

import io
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.store.storage import Storage

SLOTS = 1 << 16
MAX_RUNS = 32
MAX_ROW_GROUPS = 256  # Each reader parses the metadata of all row groups in a file.
MIN_ROW_GROUP_BYTES = 1 << 20


class SortedRun(NamedTuple):
    """Rows that are sorted by slot, in files that divide the slots equally."""

    files: list[str]
    size_bytes: int
    parts: list[int]  # The numbers of the parts that its rows come from.


class SlotRange(NamedTuple):
    """The slots from ``start`` to before ``stop``, and the files that may contain them."""

    files: list[str]
    start: int
    stop: int

    def read(self, storage: Storage) -> pa.Table:
        """Return the range's rows in file order. Without files, the table has no columns."""
        tables = [self._read_file(storage, path) for path in self.files]
        return pa.concat_tables(tables) if tables else pa.table({})

    def _read_file(self, storage: Storage, path: str) -> pa.Table:
        """Read the range's rows from one sorted file, and skip row groups outside the range."""
        with storage.open(path) as opened:
            file = pq.ParquetFile(opened, pre_buffer=not storage.is_local)
            column = file.schema_arrow.get_field_index("slot")
            groups = []
            for number in range(file.num_row_groups):
                slots = file.metadata.row_group(number).column(column).statistics
                if slots is not None and slots.min < self.stop and slots.max >= self.start:
                    groups.append(number)
            rows = file.read_row_groups(groups, use_threads=False)
        if self.stop - self.start == SLOTS:  # A range of all slots needs no filter.
            return rows
        first, last = np.searchsorted(rows["slot"].to_numpy(), [self.start, self.stop])
        return rows.take(np.arange(first, last))  # A slice would keep all rows in memory.


def select_slots(runs: Sequence[SortedRun], start: int, stop: int) -> SlotRange:
    """Return the slot range [start, stop), with the files of each run that overlap it."""
    files = []
    for run in runs:
        # The files of a run divide the slots equally.
        first = start * len(run.files) // SLOTS
        last = (stop - 1) * len(run.files) // SLOTS
        files += run.files[first : last + 1]
    return SlotRange(files, start, stop)


def divide_slots(runs: Sequence[SortedRun], max_bytes: int) -> list[SlotRange]:
    """Divide all slots into equal ranges, one per task, with at most ``max_bytes`` on average."""
    total_bytes = sum(run.size_bytes for run in runs)
    num_ranges = min(SLOTS, ceil_div(total_bytes, max_bytes))
    starts = [ceil_div(number * SLOTS, num_ranges) for number in range(num_ranges)]
    return [select_slots(runs, start, stop) for start, stop in pairwise([*starts, SLOTS])]


def encode_run(rows: pa.Table) -> bytes:
    """Return a Parquet file with the rows, sorted by their column ``slot`` (uint16)."""
    rows = rows.take(np.argsort(rows["slot"].to_numpy(), kind="stable"))
    num_groups = min(MAX_ROW_GROUPS, 1 + rows.nbytes // MIN_ROW_GROUP_BYTES)
    buffer = io.BytesIO()
    pq.write_table(
        rows,
        buffer,
        row_group_size=1 + len(rows) // num_groups,
        compression="none",  # Most columns are hashes, which do not compress.
        use_dictionary=["slot", "band"],
        write_statistics=["slot"],
    )
    return buffer.getvalue()
