"""Read what datasets publish as NumPy files: lists of ids, and embeddings beside their tables.

Arrays are streamed row by row, and never unpickled. DataComp (S. Y. Gadre et al., 2023) stores a
subset as ``.npy``, and the embeddings of the rows of ``a.parquet`` in ``a.npz``.
"""

import math
import posixpath
import zipfile
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from typing import IO, Any

import numpy as np
import pyarrow.parquet as pq

from nextscale.infra.vectors import encode_vector
from nextscale.pipelines.sources.media_files import MISSING
from nextscale.pipelines.sources.records import Record, failed_record
from nextscale.pipelines.sources.source import Source

_CHUNK_BYTES = 4 << 20
_BUFFER_BYTES = 16 << 20


def read_ids(source: Source, uri: str, column: str) -> Iterator[Record]:
    """Yield a record with the field ``column`` for each id in a ``.npy`` file.

    An id is a text, a number, or two 64-bit halves, which become 32 hexadecimal digits as in
    DataComp. Raises ValueError if the file is damaged.
    """
    with source.storage.open(uri, _BUFFER_BYTES) as file:
        for number, row in enumerate(_read_rows(file, uri)):
            value = row.tolist()
            if isinstance(value, tuple) and all(isinstance(half, int) for half in value):
                value = "".join(f"{half:016x}" for half in value)
            elif isinstance(value, bytes):
                value = value.decode(errors="replace")
            yield Record(uri, number, {column: value})


def with_vectors(source: Source, uri: str, records: Iterable[Record]) -> Iterator[Record]:
    """Put the source's ``vector_columns`` into the records of a table as short texts.

    A vector comes from the record's column, or else from the same row of the table's ``.npz``.
    """
    with ExitStack() as files:
        arrays: dict[str, Iterator[Any]] | None = None
        for record in records:
            values = dict(record.values)
            try:
                if arrays is None and isinstance(record.position, int):
                    arrays = _open_arrays(source, uri, record, files)
                values = {name: next(rows) for name, rows in (arrays or {}).items()} | values
                for name in values.keys() & source.vector_columns:
                    if isinstance(values[name], list | np.ndarray):
                        values[name] = encode_vector(values[name])
            except (ValueError, TypeError, StopIteration, zipfile.BadZipFile) as error:
                reason = str(error) or f"{_arrays_file(uri)} has other rows than the table"
                message = f"row {record.position} has no valid embedding: {reason}"
                record = failed_record(uri, record.position, "bad_embedding", message)
            yield record if record.error else record._replace(values=values)


def _open_arrays(
    source: Source, uri: str, first: Record, files: ExitStack
) -> dict[str, Iterator[Any]]:
    """Return the rows of the wanted arrays beside a table, starting at its record ``first``."""
    path = _arrays_file(uri)
    if first.columns is None or not source.storage.exists(path):  # JSON has no row numbers.
        return {}
    if not uri.endswith(".parquet"):  # Only its number of rows is known before it is read.
        raise ValueError(f"{path} may have other rows than the table: convert that to Parquet")
    with source.storage.open(uri) as table:
        num_rows = pq.read_metadata(table).num_rows
    archive = zipfile.ZipFile(files.enter_context(source.storage.open(path, _BUFFER_BYTES)))
    names = [name for name in source.vector_columns if f"{name}.npy" in archive.namelist()]
    return {
        name: _read_rows(archive.open(f"{name}.npy"), path, int(first.position), num_rows)
        for name in names
    }


def arrays_version(source: Source, uri: str) -> str:
    """Return a text that changes with the arrays that the source reads beside a table."""
    try:
        return source.storage.version(_arrays_file(uri)) if source.vector_columns else ""
    except MISSING:
        return ""


def _arrays_file(uri: str) -> str:
    return f"{posixpath.splitext(uri)[0]}.npz"


def _read_rows(
    file: IO[bytes], uri: str, first: int = 0, count: int | None = None
) -> Iterator[Any]:
    """Yield the rows of an array in the format ``.npy``, or none unless they are ``count``."""
    major, _ = np.lib.format.read_magic(file)
    header = (
        np.lib.format.read_array_header_1_0 if major == 1 else np.lib.format.read_array_header_2_0
    )
    shape, is_transposed, dtype = header(file)
    if dtype.hasobject or not shape or (is_transposed and len(shape) > 1):
        raise ValueError(f"{uri} has no plain rows: save a C-ordered array of numbers or texts")
    if count not in (None, shape[0]):
        return

    row_bytes = max(1, dtype.itemsize * math.prod(shape[1:]))
    chunk_rows = max(1, _CHUNK_BYTES // row_bytes)
    if first:
        file.seek(first * row_bytes, 1)
    for start in range(first, shape[0], chunk_rows):
        num_rows = min(chunk_rows, shape[0] - start)
        data = file.read(num_rows * row_bytes)
        if len(data) < num_rows * row_bytes:
            raise ValueError(f"{uri} is truncated: download it again")
        yield from np.frombuffer(data, dtype).reshape(num_rows, *shape[1:])
