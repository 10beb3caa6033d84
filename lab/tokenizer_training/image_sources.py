"""Sources of encoded training images: image files, and the images of documents tables.

A source stores the names and sizes of its images in Arrow and NumPy columns, about 60 bytes per
image, and reads single images on demand.
"""

import hashlib
import os
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from fnmatch import fnmatch
from functools import partial
from pathlib import Path
from threading import Condition
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from cachetools import LRUCache, cached
from cachetools.keys import hashkey
from numpy.typing import NDArray

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import DecodeError
from nextscale.infra.schema import ERROR_TYPE, SOURCE_FILE
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.held_out import read_held_out
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.pipelines.sources.document_pixels import with_pixels

SUFFIXES = frozenset((".jpg", ".jpeg", ".png", ".webp", ".tif", ".tiff"))
_SEGMENT = "segments.list.element."  # The Parquet path of a segment's field starts like this.


@dataclass(frozen=True, eq=False)
class ImageFiles:
    """A list of n image files."""

    names: pa.Array  # The file names, as large_string.
    paths: pa.Array  # The paths, as large_binary because they may be invalid UTF-8.
    sizes: NDArray[np.int32]  # The heights and widths [n, 2] are 0, because they are not known yet.
    groups: NDArray[np.int32]  # All n values are 0, because plain files have no row groups.
    group_bytes: int = 0

    def read(self, number: int) -> bytes:
        """Return the encoded image. Raises DecodeError if the file cannot be read."""
        try:
            return Path(self.place(number)).read_bytes()
        except OSError as error:
            raise DecodeError("unreadable", str(error.strerror)) from error

    def place(self, number: int) -> str:
        """Return the path of image ``number``."""
        return os.fsdecode(self.paths[number].as_py())


def open_files(sources: Sequence[str | Path], exclude: Sequence[str]) -> ImageFiles:
    """List the image files in ``sources`` recursively, sorted by name and without duplicates.

    Images are recognized by their suffix. File names that match a pattern in ``exclude`` are
    skipped. Raises ConfigError if a source is missing.
    """
    paths: list[Path] = []
    for source in map(Path, sources):
        if not source.exists():
            raise ConfigError(f"images: {source} does not exist: use image files or folders")
        if source.is_file():
            paths.append(source)
        else:
            paths += [path for path in source.rglob("*") if path.is_file()]

    def is_wanted(path: Path) -> bool:
        is_image = path.suffix.lower() in SUFFIXES
        return is_image and not any(fnmatch(path.name, pattern) for pattern in exclude)

    paths.sort(key=lambda path: (path.name, str(path)))
    paths = _deduplicate([path for path in paths if is_wanted(path)])

    names = [os.fsencode(path.name).decode(errors="backslashreplace") for path in paths]
    encoded = [os.fsencode(path) for path in paths]
    return ImageFiles(
        names=pa.array(names, pa.large_string()),
        paths=pa.array(encoded, pa.large_binary()),
        sizes=np.zeros((len(names), 2), np.int32),
        groups=np.zeros(len(names), np.int32),
    )


def _deduplicate(paths: Sequence[Path]) -> list[Path]:
    """Drop files with the same bytes as an earlier one. Only files of equal size are hashed."""
    sizes = [path.stat().st_size for path in paths]
    counts = Counter(sizes)

    seen: set[bytes] = set()
    unique = []
    for path, size in zip(paths, sizes, strict=True):
        if counts[size] > 1:
            try:
                with path.open("rb") as file:
                    identity = hashlib.file_digest(file, "sha256").digest()
            except OSError as error:
                raise ConfigError(f"images: {path} cannot be read: {error.strerror}") from None
            if identity in seen:
                continue
            seen.add(identity)
        unique.append(path)
    return unique


@dataclass(eq=False)
class DocumentImages:
    """The n images in tables of documents. Parquet row groups are numbered across all files."""

    names: pa.Array  # The sample id of each image, as large_string.
    sizes: NDArray[np.int32]  # The heights and widths, [n, 2].
    groups: NDArray[np.int32]  # The row group of each image.
    positions: NDArray[np.int32]  # Each image's index among all segments of its row group.
    files: tuple[tuple[Storage, str], ...]
    tables: tuple[tuple[Storage, records.TableRecord], ...]  # Each file's workspace and table.
    first_groups: NDArray[np.int64]  # The number of each file's first row group.
    group_bytes: int  # The average size of all encoded images in one row group.
    cache_bytes: int  # The size limit of the cache for row groups and file footers.

    def __post_init__(self) -> None:
        """Put one shared LRU cache in front of the reads of row groups and Parquet footers."""
        cache = LRUCache[Any, Any](self.cache_bytes, getsizeof=_num_bytes)
        # While one thread reads a row group, others that need it wait for the result.
        condition = Condition()
        cache_groups = cached(cache, key=partial(hashkey, "group"), condition=condition)
        cache_footers = cached(cache, key=partial(hashkey, "footer"), condition=condition)
        self._cached_group = cache_groups(self._read_group)
        self._cached_footer = cache_footers(self._read_footer)

    def read(self, number: int) -> bytes:
        """Return the encoded image, and cache its row group of 64 documents.

        Sequential access reads each row group once. For random access, sample several images from
        each row group (see `ImageDataset.draw`).

        Raises:
            DecodeError: The document refers to a file that has changed or is missing.
        """
        group = int(self.groups[number])
        segment = self._cached_group(group).slice(int(self.positions[number]), 1)
        segments = pa.ListArray.from_arrays([0, 1], segment)
        row = pa.table({"segments": segments, "error": pa.nulls(1, ERROR_TYPE)})
        [loaded] = with_pixels(*self.tables[self._file_index(group)], row).to_pylist()
        if loaded["error"]:
            raise DecodeError(loaded["error"]["type"], loaded["error"]["message"])
        return loaded["segments"][0]["image"]

    def place(self, number: int) -> str:
        """Describe where an image is stored, by its file and sample id, for messages."""
        storage, path = self.files[self._file_index(int(self.groups[number]))]
        return f"{storage.path(path)}: sample {self.names[number]}"

    def _file_index(self, group: int) -> int:
        """Return the index of the file that contains a row group."""
        return int(np.searchsorted(self.first_groups, group, side="right")) - 1

    def _read_group(self, group: int) -> pa.Array:
        """Read what gives the pixels of every segment in a row group, as one flat array."""
        file = self._file_index(group)
        storage, path = self.files[file]
        with storage.open(path) as stream:
            parquet = pq.ParquetFile(stream, metadata=self._cached_footer(file))
            row_group = group - int(self.first_groups[file])
            leaves = [_SEGMENT + name for name in ("image", "height", "width", SOURCE_FILE)]
            column = parquet.read_row_group(row_group, columns=leaves)["segments"]
        return pc.list_flatten(column).combine_chunks()

    def _read_footer(self, file: int) -> "pq.FileMetaData":
        storage, path = self.files[file]
        with storage.open(path) as stream:
            return pq.read_metadata(stream)


def _num_bytes(value: pa.Array | pq.FileMetaData) -> int:
    """Estimate the memory that a cached row group or Parquet footer uses."""
    # A parsed footer takes several times its size in the file.
    return value.nbytes if isinstance(value, pa.Array) else 4 * value.serialized_size


def open_documents(tables: Sequence[str], cache_bytes: int = 2**30) -> DocumentImages:
    """List the images of documents tables, ``WORKSPACE/documents/NAME``, in table order.

    If several documents contain a sample, only the images of the first one are listed. Samples that
    their dataset holds out are left out. Raises ConfigError if a table is missing or has another
    type.
    """
    files = []
    file_tables = []
    held_out = []
    for table in tables:
        storage, record, paths = table_files(table, "documents")
        if not Tables.DOCUMENTS.includes(record.table):
            raise ConfigError(f"documents: {table} is not a table of documents: check the path")
        record.require_all_documents()
        files += [(storage, path) for path in paths]
        kind, dataset, _ = parse_table(record.table)
        workspace = Storage(storage.root.removesuffix(f"/{kind}"))
        file_tables += [(workspace, record)] * len(paths)
        held_out.append(read_held_out(workspace, dataset))

    with ThreadPoolExecutor(8) as pool:  # Most of the time is spent waiting for remote storage.
        scans = list(pool.map(_scan_images, files))

    # Rows and row groups are renumbered, so that they are unique across all files.
    # Each scan has a table of images, and the totals of its file.
    num_rows, num_groups, num_bytes = np.array([counts for _, counts in scans]).T
    first_rows = np.cumsum(num_rows) - num_rows
    first_groups = np.cumsum(num_groups) - num_groups
    images = pa.concat_tables([table for table, _ in scans])
    file_index = np.repeat(np.arange(len(scans)), [len(table) for table, _ in scans])
    rows = images["row"].to_numpy() + first_rows[file_index]
    groups = images["group"].to_numpy() + first_groups[file_index]

    # Find the first document that contains each sample.
    samples = images["sample_id"].combine_chunks()
    sample_index = samples.dictionary_encode().indices.to_numpy()
    first_row_of_sample = np.full(sample_index.max(initial=-1) + 1, np.iinfo(np.int64).max)
    np.minimum.at(first_row_of_sample, sample_index, rows)
    is_in_first_document = first_row_of_sample[sample_index] == rows
    is_held_out = pc.is_in(samples, pa.concat_arrays(held_out).cast(samples.type))
    kept = np.flatnonzero(is_in_first_document & ~np.asarray(is_held_out))

    sizes = np.stack([images[side].to_numpy() for side in ("height", "width")], axis=1)
    return DocumentImages(
        names=samples.take(pa.array(kept)),
        sizes=sizes[kept],
        groups=groups[kept].astype(np.int32),
        positions=images["position"].to_numpy()[kept].astype(np.int32),
        files=tuple(files),
        tables=tuple(file_tables),
        first_groups=first_groups,
        group_bytes=int(num_bytes.sum()) // max(1, int(num_groups.sum())),
        cache_bytes=cache_bytes,
    )


def table_files(
    table: str, option: str, advice: str = "check the path"
) -> tuple[Storage, records.TableRecord, list[str]]:
    """Return the storage, the record and the files of a table, such as WORKSPACE/documents/NAME.

    Raises a ConfigError with the recipe key ``option`` and the ``advice`` if the table is missing
    or empty.
    """
    root, _, name = table.rstrip("/").rpartition("/")
    storage = Storage(root or ".")
    storage.check()
    record = records.load_record(storage, name)
    if record is None or not record.parts:
        raise ConfigError(f"{option}: {table} is not a complete table: {advice}")
    return storage, record, [f"{name}/{part.file}" for part in record.parts]


def _scan_images(file: tuple[Storage, str]) -> tuple[pa.Table, tuple[int, int, int]]:
    """Locate the images in one Parquet file of documents, without reading their bytes.

    Returns:
        A table with each image's sample id, size, row, row group and position in this group.
        The file's totals as (rows, row groups, bytes in the image column).
    """
    storage, path = file
    leaves = [_SEGMENT + name for name in ("kind", "sample_id", "height", "width")]
    with storage.open(path) as stream:
        parquet = pq.ParquetFile(stream, pre_buffer=True)
        metadata = parquet.metadata
        lists = parquet.read(columns=leaves)["segments"].combine_chunks()

    group_sizes = [metadata.row_group(group).num_rows for group in range(metadata.num_row_groups)]
    # `rows`, `groups` and `positions` have one value per segment, including text segments.
    segments = lists.flatten()
    rows = pc.list_parent_indices(lists).to_numpy()
    groups = np.searchsorted(np.cumsum(group_sizes), rows, side="right")
    first_segment_of_group = np.searchsorted(groups, groups)
    positions = np.arange(len(rows)) - first_segment_of_group

    table = pa.table(
        {
            "sample_id": segments.field("sample_id").cast(pa.large_string()),
            "height": segments.field("height"),
            "width": segments.field("width"),
            "row": rows.astype(np.int64),
            "group": groups.astype(np.int64),
            "position": positions.astype(np.int64),
        }
    )
    is_image = pc.equal(segments.field("kind"), "image")
    counts = metadata.num_rows, metadata.num_row_groups, _image_bytes(metadata)
    return table.filter(is_image), counts


def _image_bytes(metadata: "pq.FileMetaData") -> int:
    """Return the uncompressed size of the image column, according to a Parquet footer."""
    total = 0
    for group_index in range(metadata.num_row_groups):
        group = metadata.row_group(group_index)
        for column_index in range(group.num_columns):
            column = group.column(column_index)
            if column.path_in_schema == _SEGMENT + "image":
                total += column.total_uncompressed_size
    return total
