"""What each row of a part was computed from, as two digests in a file beside the part.

    INPUT_DIGEST     of the row's input without its media, but with the version of its file
    CONTENT_DIGEST   of everything that the operators read

A row whose input is unchanged is up to date. Otherwise, its media are read, and the row is computed
if its content has changed, too: a file may be newer and still have the same content.
"""

import hashlib
import json
from collections.abc import Iterable
from itertools import pairwise

import numpy as np
import pyarrow as pa
import xxhash

from nextscale.infra.schema import CHOICES, DOCUMENTS, digest
from nextscale.infra.sql.queries import connect_in_memory
from nextscale.infra.store.storage import Storage, content_digest
from nextscale.infra.tables.records import TableRecord

FILE_VERSION = "_version"
"""Column of an input's rows: a number that changes with what a row refers to."""

INPUT_DIGEST, CONTENT_DIGEST = "_listed", "_read"
ROW_INPUTS = pa.schema([(INPUT_DIGEST, pa.uint64()), (CONTENT_DIGEST, pa.uint64())])
SPAN = ("uri", "start_s", "end_s", FILE_VERSION)
"""Columns that identify a row's part of a video."""
LOCATION = (*SPAN, "offset", "length")
"""Columns that change if the media of a row may have changed."""


def input_digests(rows: pa.Table, columns: Iterable[str]) -> pa.ChunkedArray:
    """Return the digest of each row's values in ``columns``. DuckDB's version may change it."""
    names = ", ".join(f'"{name}"' for name in sorted(columns)) or "0"
    with connect_in_memory() as con:
        con.register("input", rows)
        hashes = con.sql(f"SELECT hash({names})::UBIGINT AS h FROM input").to_arrow_table()
    return hashes["h"]


def content_digests(rows: pa.Table, columns: Iterable[str]) -> pa.Array:
    """Return the digest of each row's values in ``columns``, which may contain media.

    `CHOICES` do not count while they are null, so that rows of files without them stay valid.
    """
    names = sorted(columns)
    values: Iterable[tuple[object, ...]] = zip(
        *(_values(rows[name]) for name in names), strict=True
    )
    if CHOICES in names:
        values = (_without_null(row, names.index(CHOICES)) for row in values)
    digests = [_number(json.dumps(row, default=content_digest).encode()) for row in values]
    return pa.array(digests if names else [0] * len(rows), pa.uint64())


def _without_null(row: tuple[object, ...], index: int) -> tuple[object, ...]:
    return row if row[index] is not None else row[:index] + row[index + 1 :]


def _values(column: pa.ChunkedArray) -> list[object]:
    """Return the values of a column, with a hash for each vector, whose text would be slow."""
    if column.type == DOCUMENTS.field("segments").type:
        return [
            segments and [{k: v for k, v in s.items() if v or k != CHOICES} for s in segments]
            for segments in column.to_pylist()
        ]
    if not (pa.types.is_list(column.type) and pa.types.is_floating(column.type.value_type)):
        return column.to_pylist()
    vectors = column.combine_chunks()
    numbers = vectors.values.to_numpy(zero_copy_only=False)
    bounds = pairwise(vectors.offsets.to_pylist())
    return [
        xxhash.xxh3_64_intdigest(numbers[start:end].data) if is_valid else None
        for (start, end), is_valid in zip(bounds, vectors.is_valid().to_pylist(), strict=True)
    ]


def text_digests(texts: Iterable[str]) -> pa.Array:
    """Return a number for each text."""
    return pa.array([_number(text.encode(errors="surrogateescape")) for text in texts], pa.uint64())


def _number(data: bytes) -> int:
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest(), "little")


def part_version(file_digest: str, rows: pa.Table) -> str:
    """Return the version of a part, given the digest of its file and the digests of its rows."""
    # What a row refers to may change without its values, such as the file of a sample.
    return digest(file_digest, *map(str, rows[CONTENT_DIGEST].to_pylist()))


def path_of(part: str) -> str:
    """Return the path of the digests of a part's rows."""
    return f"{part.removesuffix('.parquet')}.rows"


def write_row_inputs(storage: Storage, part: str, rows: pa.Table, metadata: dict[str, str]) -> None:
    """Write the digests of a part's rows in their order, and metadata of the part."""
    sink = pa.BufferOutputStream()
    table = rows.select(ROW_INPUTS.names).combine_chunks().replace_schema_metadata(metadata)
    with pa.ipc.new_stream(sink, table.schema) as stream:
        stream.write_table(table)
    storage.write(path_of(part), sink.getvalue().to_pybytes())


def read_row_inputs(storage: Storage, part: str) -> pa.Table:
    """Return the digests of a part's rows. Raises FileNotFoundError."""
    return pa.ipc.open_stream(storage.read(path_of(part))).read_all()


def row_versions(storage: Storage, record: TableRecord, part: int) -> pa.Array:
    """Return a number for each stored row, which changes with its values.

    Rows of a table that no phase has computed have the version 0.
    """
    try:
        read = read_row_inputs(storage, record.path(part))[CONTENT_DIGEST].to_numpy()
    except FileNotFoundError:
        return pa.array(np.zeros(record.parts[part].num_rows, np.uint64))
    # Equal inputs give other values if the operators have changed.
    return pa.array(read ^ np.uint64(int(digest(record.row_spec)[:16], 16)))
