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
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.held_out import read_held_out
from nextscale.infra.tables.names import Tables, parse_table

SUFFIXES = frozenset((".jpg", ".jpeg", ".png", ".webp", ".tif", ".tiff"))
_SEGMENT = "segments.list.element."


@dataclass(frozen=True, eq=False)
class ImageFiles:
    """n image files."""

    names: pa.Array  # large_string [n]: file names
    paths: pa.Array  # large_binary [n], because a path may be invalid UTF-8
    sizes: NDArray[np.int32]  # [n, 2]: height and width; 0, because they are not known yet
    groups: NDArray[np.int32]  # [n]: 0, because files have no row groups
    group_bytes: int = 0

    def read(self, number: int) -> bytes:
        """Return the encoded image. Raises DecodeError if the file cannot be read."""
        try:
            return Path(self.place(number)).read_bytes()
        except OSError as error:
            raise DecodeError("unreadable", str(error.strerror)) from error

    def place(self, number: int) -> str:
        """Return the path for messages."""
        return os.fsdecode(self.paths[number].as_py())


def open_files(sources: Sequence[str | Path], exclude: Sequence[str]) -> ImageFiles:
    """List the images in folders and files, by suffix, sorted by name, without duplicate files.

    ``exclude`` contains file name patterns. Raises ConfigError if a path is missing.
    """
    paths: list[Path] = []
    for source in map(Path, sources):
        if not source.exists():
            raise ConfigError(f"images: {source} does not exist: use image files or folders")
        paths += [source] if source.is_file() else [p for p in source.rglob("*") if p.is_file()]
    paths = [
        path
        for path in sorted(paths, key=lambda p: (p.name, str(p)))
        if path.suffix.lower() in SUFFIXES and not any(fnmatch(path.name, e) for e in exclude)
    ]
    paths = _deduplicate(paths)
    names = [os.fsencode(path.name).decode(errors="backslashreplace") for path in paths]
    encoded = [os.fsencode(path) for path in paths]
    return ImageFiles(
        pa.array(names, pa.large_string()),
        pa.array(encoded, pa.large_binary()),
        np.zeros((len(names), 2), np.int32),
        np.zeros(len(names), np.int32),
    )


def _deduplicate(paths: Sequence[Path]) -> list[Path]:
    """Return the first file of each content. Only files of equal size are read."""
    sizes = [path.stat().st_size for path in paths]
    counts, seen, unique = Counter(sizes), set[bytes](), []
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
    """n image segments of documents tables. Row groups are numbered across all files."""

    names: pa.Array  # large_string [n]: sample_ids
    sizes: NDArray[np.int32]  # [n, 2]: height and width
    groups: NDArray[np.int32]  # [n]: the row group of each image
    positions: NDArray[np.int32]  # [n]: the index of its segment in the row group
    files: tuple[tuple[Storage, str], ...]
    first_groups: NDArray[np.int64]  # [files]: the first row group of each file
    group_bytes: int  # average size of the encoded images in a row group
    cache_bytes: int  # of row groups and file footers kept in memory

    def __post_init__(self) -> None:
        # While one thread reads a row group, others that need it wait for the result.
        cache = LRUCache[Any, Any](self.cache_bytes, _num_bytes)
        remember = partial(cached, cache, condition=Condition())
        self._group = remember(partial(hashkey, "group"))(self._read_group)
        self._footer = remember(partial(hashkey, "footer"))(self._read_footer)

    def read(self, number: int) -> bytes:
        """Return the encoded image, and cache its row group of 64 documents.

        Sequential access reads each row group once. For random access, sample several images from
        each row group (see `ImageDataset.draw`).
        """
        images = self._group(int(self.groups[number]))
        return images[int(self.positions[number])].as_py()

    def place(self, number: int) -> str:
        """Return the file and the sample for messages."""
        storage, path = self.files[self._file(int(self.groups[number]))]
        return f"{storage.path(path)}: sample {self.names[number]}"

    def _file(self, group: int) -> int:
        return int(np.searchsorted(self.first_groups, group, side="right")) - 1

    def _read_group(self, group: int) -> pa.Array:
        file = self._file(group)
        storage, path = self.files[file]
        with storage.open(path) as stream:
            parquet = pq.ParquetFile(stream, metadata=self._footer(file))
            row_group = group - int(self.first_groups[file])
            column = parquet.read_row_group(row_group, columns=[_SEGMENT + "image"])["segments"]
        return pc.struct_field(pc.list_flatten(column), "image").combine_chunks()

    def _read_footer(self, file: int) -> "pq.FileMetaData":
        storage, path = self.files[file]
        with storage.open(path) as stream:
            return pq.read_metadata(stream)


def _num_bytes(value: pa.Array | pq.FileMetaData) -> int:
    # A parsed footer takes several times its size in the file.
    return value.nbytes if isinstance(value, pa.Array) else 4 * value.serialized_size


def open_documents(tables: Sequence[str], cache_bytes: int = 2**30) -> DocumentImages:
    """List the images of documents tables, ``WORKSPACE/documents/NAME``, in table order.

    If several documents contain a sample, only the images of the first one are listed. Samples that
    their dataset holds out are left out. Raises ConfigError if a table is missing or has another
    type.
    """
    files, held_out = [], []
    for table in tables:
        storage, record, paths = table_files(table, "documents")
        if not Tables.DOCUMENTS.includes(record.table):
            raise ConfigError(f"documents: {table} is not a table of documents: check the path")
        files += [(storage, path) for path in paths]
        kind, dataset, _ = parse_table(record.table)
        workspace = storage.root.removesuffix(f"/{kind}")
        held_out.append(read_held_out(Storage(workspace), dataset))
    with ThreadPoolExecutor(8) as pool:  # most time is spent waiting for remote storage
        scans = list(pool.map(_scan, files))
    num_rows, num_groups, num_bytes = np.array([counts for _, counts in scans]).T
    first_rows, first_groups = (np.cumsum(counts) - counts for counts in (num_rows, num_groups))
    images = pa.concat_tables([table for table, _ in scans])
    file_index = np.repeat(np.arange(len(scans)), [len(table) for table, _ in scans])
    rows = images["row"].to_numpy() + first_rows[file_index]
    groups = images["group"].to_numpy() + first_groups[file_index]
    samples = images["sample_id"].combine_chunks()
    sample_index = samples.dictionary_encode().indices.to_numpy()
    first = np.full(sample_index.max(initial=-1) + 1, np.iinfo(np.int64).max)
    np.minimum.at(first, sample_index, rows)
    is_held_out = pc.is_in(samples, pa.concat_arrays(held_out).cast(samples.type))
    kept = np.flatnonzero((first[sample_index] == rows) & ~np.asarray(is_held_out))
    sizes = np.stack([images[side].to_numpy() for side in ("height", "width")], axis=1)
    return DocumentImages(
        samples.take(pa.array(kept)),
        sizes[kept],
        groups[kept].astype(np.int32),
        images["position"].to_numpy()[kept].astype(np.int32),
        tuple(files),
        first_groups,
        int(num_bytes.sum()) // max(1, int(num_groups.sum())),
        cache_bytes,
    )


def table_files(table: str, option: str) -> tuple[Storage, records.TableRecord, list[str]]:
    """Return the storage, the record and the files of a table, such as WORKSPACE/documents/NAME.

    ``option`` is the setting for the message. Raises ConfigError if the table is missing or empty.
    """
    root, _, name = table.rstrip("/").rpartition("/")
    storage = Storage(root or ".")
    storage.check()
    record = records.load_record(storage, name)
    if record is None or not record.parts:
        raise ConfigError(f"{option}: {table} is not a complete table: check the path")
    return storage, record, [f"{name}/{part.file}" for part in record.parts]


def _scan(file: tuple[Storage, str]) -> tuple[pa.Table, tuple[int, int, int]]:
    """Read the columns of the image segments in one file, without the images.

    Also returns the numbers of rows, of row groups and of bytes in the image column.
    """
    storage, path = file
    leaves = [_SEGMENT + name for name in ("kind", "sample_id", "height", "width")]
    with storage.open(path) as stream:
        parquet = pq.ParquetFile(stream, pre_buffer=True)
        metadata = parquet.metadata
        lists = parquet.read(columns=leaves)["segments"].combine_chunks()
    ends = np.cumsum([metadata.row_group(g).num_rows for g in range(metadata.num_row_groups)])
    segments, rows = lists.flatten(), pc.list_parent_indices(lists).to_numpy()
    groups = np.searchsorted(ends, rows, side="right")
    positions = np.arange(len(rows)) - np.searchsorted(groups, groups)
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
    groups = map(metadata.row_group, range(metadata.num_row_groups))
    columns = (group.column(index) for group in groups for index in range(group.num_columns))
    images = (column for column in columns if column.path_in_schema == _SEGMENT + "image")
    return sum(column.total_uncompressed_size for column in images)
