"""Divide a dataset into blocks, and read the distinct rows of each.

A *block* is a range of ids within a part, and is small enough for any task. Its rows with the same
key and thumbnail have the same *content*, and become one *distinct row*. All later steps only see
distinct rows, so a million equal placeholders cost them as much as one row per block.

A *row number* identifies a distinct row by its block and its position (`BLOCK_SHIFT`).
"""

import io
from bisect import bisect_left, bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from operator import attrgetter
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import literal, scan_files
from nextscale.infra.store.part_files import SUFFIX
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.decisions.duplicates.buckets import Integers, Search, distinct_pairs
from nextscale.pipelines.decisions.duplicates.embeddings import add_embeddings
from nextscale.pipelines.decisions.duplicates.groups import ThumbnailCheck, sort_by_preference
from nextscale.pipelines.engine.row_inputs import content_digests
from nextscale.pipelines.engine.whole_table import WholeTable

BLOCK_ROWS = 8192  # With embeddings and thumbnails, the file of a block has 50 MB.
BLOCK_SHIFT = 32  # A row number is (block number << BLOCK_SHIFT) + position in the block.
GROUP_ROWS = 2048  # A shuffle by hash has one group for about this many rows of the dataset.
# A task may get three times the mean input, copies it four times, and also holds its libraries.
MEMORY_PER_INPUT_BYTE = 32
_ID_PREFIXES = 1 << 32  # Blocks divide the ids by their first eight hexadecimal digits.


class PartInput(NamedTuple):
    """A part of the dataset, as a task needs it."""

    origin: str
    num_rows: int  # This includes the rows that are not compared, but only selected ones.
    scores: str  # An SQL query for the part's samples with their scores.
    embeddings: str  # The file with the part's embeddings, if they are the keys.
    thumbnails: str  # The file with the column of `Job.thumbnail_check`, if there is a check.
    # The files of the previous table that may contain its rows. The part's own file comes first.
    results: tuple[str, ...]
    writer: WholeTable


class Block(NamedTuple):
    part: int  # The index of its part in `Job.parts`.
    id_range: str  # The SQL condition that selects its rows.


@dataclass(frozen=True)
class Job:
    """What all tasks of a deduplication share."""

    storage: Storage
    table: str
    search: Search
    parts: tuple[PartInput, ...]
    blocks: tuple[Block, ...]
    name: str  # This names the folders of the update.
    key: str  # The SQL expression over the scores that gives the value to compare.
    is_member: str  # The SQL condition that selects the rows to compare.
    details: Mapping[str, str]  # The SQL of each column by which `form_groups` ranks and counts.
    thumbnail_check: ThumbnailCheck | None  # With None, the keys alone decide.
    memory_bytes: int  # The memory of each task.
    embedding_size: int = 0  # The length of the first embedding, if embeddings are the keys.
    is_partial: bool = False  # Whether the blocks only have the rows that `changes` has selected.

    @cached_property
    def num_rows(self) -> int:
        return sum(part.num_rows for part in self.parts)

    @property
    def num_groups(self) -> int:
        """The number of groups into which a shuffle by hash divides its rows."""
        return ceil_div(max(1, self.num_rows), GROUP_ROWS)

    @property
    def task_bytes(self) -> int:
        """The number of bytes that one task can receive within its memory limit."""
        return self.memory_bytes // MEMORY_PER_INPUT_BYTE

    @property
    def folder(self) -> str:
        """The folder of the temporary files. A partial job has other blocks, and its own folder."""
        folder = f"{self.table}/_units/{self.name}"
        return f"{folder}/partial" if self.is_partial else folder

    @property
    def details_hash(self) -> str:
        """The SQL for a hash of a row's details. If it changes, the row's groups may change."""
        return f"hash({', '.join(self.details.values())})"

    def query(self, sql: str) -> pa.Table:
        """Return the rows of an SQL query, with types that allow over 2 GB in a shuffle."""
        memory_limit = f"{self.memory_bytes // 2**21}MiB"  # DuckDB may use half of the memory.
        with databases.borrow(self.storage, memory_limit, threads=1) as con:
            rows = con.sql(sql).to_arrow_table()
        large_types = {pa.string(): pa.large_string(), pa.binary(): pa.large_binary()}
        fields = [(field.name, large_types.get(field.type, field.type)) for field in rows.schema]
        return rows.cast(pa.schema(fields))

    def blocks_of(self, part: int) -> range:
        """Return the numbers of a part's blocks."""
        part_of = attrgetter("part")
        first = bisect_left(self.blocks, part, key=part_of)
        return range(first, bisect_right(self.blocks, part, key=part_of))

    def path(self, content: str, number: int) -> str:
        """Return the path of a temporary file of a block or part, such as its "distinct" rows."""
        return f"{self.folder}/{content}-{number:06d}{SUFFIX}"

    def write(self, path: str, rows: pa.Table) -> None:
        """Write a Parquet file. Hashes and embeddings would not compress."""
        buffer = io.BytesIO()
        options = {"compression": "none", "use_dictionary": False, "write_statistics": False}
        pq.write_table(rows, buffer, **options)
        self.storage.write(path, buffer.getvalue())

    def read_distinct(self, block: int, columns: list[str] | None = None) -> pa.Table:
        """Read a block's distinct rows, which `write_distinct` describes."""
        return self.storage.read_table(self.path("distinct", block), columns)


def divide_parts(parts: Sequence[PartInput]) -> tuple[Block, ...]:
    """Return the blocks of all parts. They have similar sizes, because ids are hashes."""
    blocks = []
    for number, part in enumerate(parts):
        num_blocks = ceil_div(part.num_rows, BLOCK_ROWS)
        bounds = [f"{index * _ID_PREFIXES // num_blocks:08x}" for index in range(1, num_blocks)]
        for first, end in pairwise(["", *bounds, "~"] if num_blocks else []):
            blocks.append(Block(number, f"sample_id >= '{first}' AND sample_id < '{end}'"))
    return tuple(blocks)


def positions_of(rows: pa.ChunkedArray) -> Integers:
    """Return the positions within their block for a column of row numbers."""
    return np.asarray(rows.to_numpy() % (1 << BLOCK_SHIFT))


def write_distinct(job: Job, block: int) -> pa.Table:
    """Write the distinct rows of a block, unless an interrupted run has done so. Returns no rows.

    The file "distinct" has the ``row`` number and the ``content`` hash, the ``count`` of equal rows
    and the hashes of their ``captions``, and the id, key and details of the best of them. The file
    "members" has the ``sample_id`` and ``details_hash`` of every compared row, and the ``position``
    of its distinct row.
    """
    if job.storage.exists(job.path("distinct", block)):
        return pa.table({})

    rows = sort_by_preference(read_members(job, block))
    contents, best_rows, positions, counts = np.unique(
        rows["content"].to_numpy(),
        return_index=True,
        return_inverse=True,
        return_counts=True,
    )
    members = rows.select(["sample_id", "details_hash"]).append_column("position", [positions])
    job.write(job.path("members", block), members)

    owners, captions = distinct_pairs(positions, rows["caption"].to_numpy())
    offsets = np.searchsorted(owners, np.arange(len(contents) + 1)).astype(np.int32)
    columns = {
        "row": (block << BLOCK_SHIFT) + np.arange(len(contents)),
        "count": counts,
        "captions": pa.ListArray.from_arrays(offsets, captions),
    }
    best = rows.drop_columns(["caption", "details_hash"]).take(best_rows)
    columns |= dict(zip(best.column_names, best.columns, strict=True))
    job.write(job.path("distinct", block), pa.table(columns))
    return pa.table({})


def read_members(job: Job, block: int) -> pa.Table:
    """Return the id, key, details, thumbnail and content hash of a block's compared rows."""
    part = job.parts[job.blocks[block].part]
    id_range = job.blocks[block].id_range
    was_kept = "false"  # The representatives of the previous run win ties.
    if part.results:
        results = f"{scan_files(job.storage, part.results)} WHERE {id_range}"
        was_kept = f"sample_id IN (SELECT sample_id FROM {results} AND representative)"

    columns = {"key": job.key, **job.details, "details_hash": job.details_hash}
    columns["was_kept"] = was_kept
    select_list = ", ".join(f"{sql} AS {name}" for name, sql in columns.items())
    rows = job.query(
        f"SELECT sample_id, {select_list} FROM ({part.scores}) WHERE {id_range} AND {job.is_member}"
    )
    if part.embeddings:
        rows = add_embeddings(job.storage, part.embeddings, rows, job.embedding_size)
    compared = ["key"]
    if job.thumbnail_check:
        rows = _add_thumbnails(job, job.blocks[block], rows, job.thumbnail_check.column)
        compared.append(job.thumbnail_check.column)
    return rows.append_column("content", content_digests(rows, compared))


def _add_thumbnails(job: Job, block: Block, rows: pa.Table, column: str) -> pa.Table:
    """Add the thumbnails to some rows of a block."""
    condition = block.id_range
    if job.is_partial:  # With the ids, DuckDB skips the pages of the other rows.
        ids = rows["sample_id"].to_pylist() or [""]
        condition += f" AND sample_id IN ({', '.join(map(literal, ids))})"
    file = scan_files(job.storage, [job.parts[block.part].thumbnails])
    stored = job.query(f"SELECT sample_id, {column} FROM {file} WHERE {condition}")
    positions = pc.index_in(rows["sample_id"], stored["sample_id"].combine_chunks())
    return rows.append_column(column, stored[column].take(positions))
