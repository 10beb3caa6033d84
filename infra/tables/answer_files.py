"""The files of a workspace's store of paid results: how they are written, read and merged.

    answers/<number of rows>-<hash>.parquet    results, in the order in which they have arrived
    answers/<number of rows>-<hash>.index      hashes of their subjects and samples, with their rows

Files never change. Neighbours in a source are asked one after the other, so one row group has the
results for hundreds of them. Small files are merged by size tiers, as in a log-structured merge
tree (P. O'Neil et al., 1996), so a billion results need a few thousand files.
"""

import logging
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from typing import Literal

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import xxhash
from numpy.typing import NDArray

from nextscale.infra.schema import column, digest, make_schema
from nextscale.infra.store.storage import Storage

logger = logging.getLogger(__name__)

ANSWERS = "answers"
"""The folder of the store in a workspace."""
PIXELS_PREFIX = "pixels-"
"""Marks a content hash that stands for decoded pixels, because their file is not known."""
INPUTS_PREFIX = "inputs-"
"""Marks a content hash that stands for a question and the inputs of its image's transforms."""
GENERATED_IMAGE = pa.struct(
    {
        "uri": pa.string(),
        "offset": pa.int64(),
        "length": pa.int64(),
        "content_hash": pa.string(),
        "unix_s": pa.float64(),
    }
)
STORED = make_schema(
    column("kind", pa.string(), "", "What was asked for: text, verdict or image."),
    column("subject", pa.string(), "", "A hash of the media that the question is about."),
    column("question", pa.string(), "", "A hash of what was shown and asked, and of the model."),
    column("max_tokens", pa.int32(), "tokens", "The limit of the request."),
    column("content_hashes", pa.list_(pa.string()), "", "The files, by which takedowns find it."),
    column("sample_id", pa.string(), "", "The sample for which the result was paid."),
    column("table", pa.string(), "", "The table for which the result was paid."),
    column("unix_s", pa.float64(), "s", "When the result has arrived."),
    column("is_discarded", pa.bool_(), "", "Whether this row cancels its copy without this flag."),
    column("model", pa.string(), "", "The model that has answered, if its server names it."),
    column("text", pa.string(), "", "The answer, or the address that has generated the image."),
    column("num_tokens", pa.int32(), "tokens", "The length of the answer."),
    column("finish_reason", pa.string(), "", "Why the model has stopped."),
    column("num_prompt_tokens", pa.int32(), "tokens", "The length of the request."),
    column("latency_s", pa.float64(), "s", "The duration of the request."),
    column("image", GENERATED_IMAGE, "", "The location of a generated image in `media`."),
).remove_metadata()

Indexed = Literal["subject", "sample_id"]
INDEXED: tuple[Indexed, ...] = ("subject", "sample_id")
GROUP_ROWS = 1024
ROW_BITS = 21  # An index entry has a row number in its lowest bits, and a hash in the others.
MAX_ROWS = 1 << ROW_BITS
ROW_MASK = np.uint64(MAX_ROWS - 1)
MERGED_FILES = 8  # This many files of a size tier become one file of the next tier.
_NAME = re.compile(r"([0-9]{7})-[0-9a-f]{32}\.parquet")


class DamagedFileError(Exception):
    """The bytes of a file are not those that were written."""


@dataclass(frozen=True, order=True)
class AnswerFile:
    """A file of the store."""

    name: str

    @property
    def path(self) -> str:
        return f"{ANSWERS}/{self.name}"

    @property
    def index_path(self) -> str:
        return f"{self.path.removesuffix('.parquet')}.index"

    @property
    def num_rows(self) -> int:
        return int(self.name.partition("-")[0])

    @property
    def has_index(self) -> bool:
        """Whether it has an index file. A single row group is as cheap to read as an index."""
        return self.num_rows > GROUP_ROWS


def list_files(storage: Storage) -> list[AnswerFile]:
    """Return the files of a workspace's store, from the smallest to the largest.

    A merged file is written first and listed last, so a listing during a merge misses no result.
    """
    return [AnswerFile(name) for name in storage.names(ANSWERS) if _NAME.fullmatch(name)]


def list_readable(storage: Storage, columns: list[str]) -> list[str]:
    """Return the paths of the files whose ``columns`` are intact, and warn about the others."""
    paths = []
    for file in list_files(storage):
        num_intact = sum(len(rows) for _, rows in read_intact(storage, file, columns))
        paths += [file.path] if num_intact == file.num_rows else []
    return paths


@cache  # A process names each file once.
def warn_of_damage(path: str) -> None:
    """Log that the file at a full path is damaged."""
    logger.warning(
        f"  warning: {path} is damaged: its unreadable answers are requested again when needed"
    )


@contextmanager
def open_file(
    storage: Storage, file: AnswerFile, footer: pq.FileMetaData | None = None
) -> Iterator[pq.ParquetFile]:
    """Open a file. The block raises DamagedFileError or FileNotFoundError."""
    with pa.OSFile(storage.path(file.path)) if storage.is_local else storage.open(file.path) as raw:
        try:
            yield pq.ParquetFile(
                raw,
                metadata=footer,
                pre_buffer=not storage.is_local,
                page_checksum_verification=True,
            )
        except (pa.ArrowInvalid, pa.ArrowNotImplementedError, UnicodeDecodeError) as error:
            raise DamagedFileError from error
        except OSError as error:
            # Arrow reports a wrong checksum like this. Faults of a store have a class or a number.
            if type(error) is OSError and error.errno is None:
                raise DamagedFileError from error
            raise


def read_groups(
    storage: Storage, file: AnswerFile, columns: list[str] | None = None
) -> Iterator[pa.Table]:
    """Yield the rows of a file in bounded pieces. Raises DamagedFileError or FileNotFoundError."""
    groups_per_read = 16  # Fewer would need many requests, and more would need much memory.
    with open_file(storage, file) as parquet:
        groups = range(parquet.num_row_groups)
        for start in groups[::groups_per_read]:
            chosen = groups[start : start + groups_per_read]
            rows = parquet.read_row_groups(chosen, columns, use_threads=False)
            check_columns(rows, columns or STORED.names)
            yield rows


def read_intact(
    storage: Storage, file: AnswerFile, columns: list[str]
) -> Iterator[tuple[int, pa.Table]]:
    """Yield all rows outside of damaged row groups, in tables with the index of their first row."""
    start = 0
    with suppress(DamagedFileError):
        for rows in read_groups(storage, file, columns):
            yield start, rows
            start += len(rows)
    for first_row in range(start, file.num_rows, GROUP_ROWS):
        try:
            with open_file(storage, file) as parquet:
                rows = parquet.read_row_group(first_row // GROUP_ROWS, columns, use_threads=False)
            check_columns(rows, columns)
        except DamagedFileError:
            warn_of_damage(storage.path(file.path))
        else:
            yield first_row, rows


def check_columns(rows: pa.Table, names: Sequence[str]) -> None:
    """Raise DamagedFileError if the footer, which has no checksum, has given other columns."""
    if rows.column_names != list(names):
        raise DamagedFileError


def write_file(
    storage: Storage, name: str, num_rows: int, tables: Iterable[pa.Table]
) -> AnswerFile:
    """Write ``num_rows`` results, at most `MAX_ROWS`, without holding all of them in memory.

    ``name`` is a digest that no file with other rows has.
    """
    assert 0 < num_rows <= MAX_ROWS
    file = AnswerFile(f"{num_rows:07d}-{name}.parquet")
    hashes: dict[Indexed, list[NDArray[np.uint64]]] = {indexed: [] for indexed in INDEXED}
    # Statistics of hashes would skip no row group, and only enlarge the footer.
    options = {"compression": "zstd", "write_statistics": False, "write_page_checksum": True}
    with storage.writing(file.path) as target:
        with pq.ParquetWriter(target, STORED, **options) as writer:
            for rows in _regroup(tables):
                writer.write_table(rows, GROUP_ROWS)
                for indexed in INDEXED:
                    hashes[indexed].append(hash_values(rows[indexed].to_pylist()))
        if file.has_index:
            indexes = [_to_index(hashes[indexed]).tobytes() for indexed in INDEXED]
            checked = (index + xxhash.xxh3_64_digest(index) for index in indexes)
            storage.write(file.index_path, b"".join(checked))
    return file


def _regroup(tables: Iterable[pa.Table]) -> Iterator[pa.Table]:
    """Yield the same rows in tables that fill whole row groups, except for the last one."""
    waiting = STORED.empty_table()
    for table in tables:
        waiting = pa.concat_tables([waiting, table.cast(STORED)])
        num_ready = len(waiting) - len(waiting) % GROUP_ROWS
        if num_ready:
            yield waiting[:num_ready]
            waiting = waiting[num_ready:]
    if len(waiting):
        yield waiting


def hash_values(values: Iterable[str | None]) -> NDArray[np.uint64]:
    """Return the hash by which an index finds each value, with zeros in place of the row number."""
    hashes = (xxhash.xxh3_64_intdigest((value or "").encode()) for value in values)
    return np.fromiter(hashes, np.uint64) & ~ROW_MASK


def _to_index(hashes: Sequence[NDArray[np.uint64]]) -> NDArray[np.uint64]:
    """Combine the hashes of all rows with their row numbers, and sort them."""
    entries = np.concatenate(hashes)
    return np.sort(entries | np.arange(len(entries), dtype=np.uint64))


def read_index(storage: Storage, file: AnswerFile, indexed: Indexed) -> NDArray[np.uint64]:
    """Return the sorted entries for a column. Raises DamagedFileError or FileNotFoundError.

    If the index file is missing or damaged, they are computed from the results.
    """
    if file.has_index and storage.exists(file.index_path):
        length = 8 * (file.num_rows + 1)  # The last eight bytes are a checksum.
        start = INDEXED.index(indexed) * length
        [content] = storage.read_ranges([storage.path(file.index_path)], [start], [start + length])
        if isinstance(content, bytes) and xxhash.xxh3_64_digest(content[:-8]) == content[-8:]:
            return np.frombuffer(content, np.uint64, file.num_rows)
    tables = read_groups(storage, file, [indexed])
    return _to_index([hash_values(rows[indexed].to_pylist()) for rows in tables])


def delete_file(storage: Storage, file: AnswerFile) -> None:
    """Delete a file with its index."""
    if file.has_index:
        storage.remove(file.index_path)
    storage.remove(file.path)


def plan_merges(files: Iterable[AnswerFile]) -> list[list[AnswerFile]]:
    """Return groups of `MERGED_FILES` files of similar size, each of which fits into one file."""
    by_tier = defaultdict(list)
    for file in sorted(files):
        if file.num_rows * MERGED_FILES <= MAX_ROWS:
            tier = len(np.base_repr(file.num_rows, MERGED_FILES))
            by_tier[tier].append(file)
    groups = []
    for similar in by_tier.values():
        starts = range(0, len(similar) - MERGED_FILES + 1, MERGED_FILES)
        groups += [similar[start : start + MERGED_FILES] for start in starts]
    return groups


def merge_files(storage: Storage, files: Sequence[AnswerFile]) -> AnswerFile | None:
    """Replace files by a single one. If one of them is damaged or gone, return None instead."""
    name = digest(*(file.name for file in files))
    num_rows = sum(file.num_rows for file in files)
    tables = (rows for file in files for rows in read_groups(storage, file))
    try:
        merged = write_file(storage, name, num_rows, tables)
    except DamagedFileError, FileNotFoundError:  # Another run may have merged them first.
        return None
    for file in files:
        delete_file(storage, file)
    return merged


def delete_rows(storage: Storage, file: AnswerFile, indices: NDArray[np.int64]) -> None:
    """Replace a file by one without the rows at these indices.

    Damaged row groups are left out too. A repeated call has no further effect.
    """
    if not storage.exists(file.path):
        return
    is_kept = np.zeros(file.num_rows, np.bool_)
    for start, rows in read_intact(storage, file, STORED.names):
        is_kept[start : start + len(rows)] = True
    is_kept[indices] = False

    if is_kept.any():
        name = digest(file.name, xxhash.xxh3_128_hexdigest(is_kept.tobytes()))
        pieces = read_intact(storage, file, STORED.names)
        kept = (rows.filter(is_kept[start : start + len(rows)]) for start, rows in pieces)
        write_file(storage, name, int(is_kept.sum()), kept)
    delete_file(storage, file)
