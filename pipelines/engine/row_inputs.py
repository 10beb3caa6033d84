"""Two digests per row that record what it was computed from. They are stored beside each part.

- `INPUT_DIGEST` covers the row's input without its media, and the size and date of its file.
- `CONTENT_DIGEST` covers everything that the operators read, including the media.

A row whose input digest is unchanged is reused without reading its media. Otherwise, the media are
read, and the row is only recomputed if its content digest has changed too. A file that is newer but
has the same content therefore runs no operators.
"""

import hashlib
import json
from collections.abc import Iterable
from itertools import pairwise

import numpy as np
import pyarrow as pa
import xxhash
from numpy.typing import NDArray

from nextscale.infra.schema import DOCUMENTS, OPTIONAL_INPUTS, digest
from nextscale.infra.sql.queries import connect_in_memory
from nextscale.infra.store.part_files import SUFFIX
from nextscale.infra.store.row_digest import OF_ROWS
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.image_keys import IMAGE_KEYS
from nextscale.infra.tables.migrations.file_versions import has_rows
from nextscale.infra.tables.records import Part, TableRecord

FILE_VERSION = "_version"
"""An input column with a number that changes when the row's file or stored values change."""

INPUT_DIGEST = "_listed"
CONTENT_DIGEST = "_read"
ROW_INPUTS = pa.schema([(INPUT_DIGEST, pa.uint64()), (CONTENT_DIGEST, pa.uint64())])
SPAN = ("uri", "start_s", "end_s", FILE_VERSION)
"""Columns that identify a row's part of a video."""
LOCATION = (*SPAN, "offset", "length")
"""Columns that change if the media of a row may have changed."""


def input_digests(rows: pa.Table, columns: Iterable[str]) -> pa.ChunkedArray:
    """Return a uint64 hash of each row's ``columns``. It may differ between DuckDB versions."""
    names = sorted(columns)
    value = "hash({})::UBIGINT".format(", ".join(f'"{name}"' for name in names) or "0")
    # DuckDB 2.0.1 gives an empty list the hash of NULL, so each empty list flips a bit of its own.
    lists = [name for name in names if pa.types.is_list(rows[name].type)]
    for bit, name in enumerate(lists):
        value = f'xor({value}, if(len("{name}") = 0, {1 << bit}, 0)::UBIGINT)'

    with connect_in_memory() as con:
        con.register("input", rows)
        hashes = con.sql(f"SELECT {value} AS h FROM input").to_arrow_table()
    return hashes["h"]


def content_digests(rows: pa.Table, columns: Iterable[str]) -> pa.Array:
    """Return a uint64 hash of each row's values in ``columns``, which may contain media.

    A null in `OPTIONAL_INPUTS` is left out, so that a row has the same digest without the column.
    """
    names = sorted(columns)
    if not names:
        return pa.array([0] * len(rows), pa.uint64())

    column_values = [_serializable_values(rows[name]) for name in names]
    optional_indices = [index for index, name in enumerate(names) if name in OPTIONAL_INPUTS]
    digests = []
    for row in zip(*column_values, strict=True):
        for index in reversed(optional_indices):
            row = _without_null(row, index)
        # Bytes are replaced by a hash, which only has to detect changes and must be fast.
        serialized = json.dumps(row, default=xxhash.xxh3_128_hexdigest)
        digests.append(_hash64(serialized.encode()))
    return pa.array(digests, pa.uint64())


def _without_null(row: tuple[object, ...], index: int) -> tuple[object, ...]:
    """Remove the value at ``index`` from a row if it is None."""
    return row if row[index] is not None else row[:index] + row[index + 1 :]


def _without_empty_options(segment: dict[str, object]) -> dict[str, object]:
    """Remove a document segment's empty `OPTIONAL_INPUTS`, so that they are not hashed."""
    return {name: value for name, value in segment.items() if value or name not in OPTIONAL_INPUTS}


def _serializable_values(column: pa.ChunkedArray) -> list[object]:
    """Return a column as Python values for hashing as JSON.

    Float vectors are replaced by a hash of their bytes, because formatting them would be slow.
    """
    if column.type == DOCUMENTS.field("segments").type:
        # A segment gets the same hash whether its optional fields are empty or absent.
        documents = column.to_pylist()
        for index, segments in enumerate(documents):
            if segments:
                documents[index] = [_without_empty_options(segment) for segment in segments]
        return documents

    is_vector = pa.types.is_list(column.type) and pa.types.is_floating(column.type.value_type)
    if not is_vector:
        return column.to_pylist()

    vectors = column.combine_chunks()
    numbers = vectors.values.to_numpy(zero_copy_only=False)
    bounds = pairwise(vectors.offsets.to_pylist())
    return [
        xxhash.xxh3_64_intdigest(numbers[start:end].data) if is_valid else None
        for (start, end), is_valid in zip(bounds, vectors.is_valid().to_pylist(), strict=True)
    ]


def text_digests(texts: Iterable[str]) -> pa.Array:
    """Return a uint64 hash of each text."""
    return pa.array([_hash64(text.encode(errors="surrogateescape")) for text in texts], pa.uint64())


def _hash64(data: bytes) -> int:
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest(), "little")


def part_version(rows_digest: str, rows: pa.Table) -> str:
    """Return the version of a part, given `digest_rows` of its values and its `ROW_INPUTS`."""
    # The values are not enough: a sample's file may change while its row stays the same.
    return digest(rows_digest, *map(str, rows[CONTENT_DIGEST].to_pylist())) + OF_ROWS


def keeps_file_version(
    storage: Storage, table: str, part: Part, rows: pa.Table, inputs: pa.Table
) -> bool:
    """Return whether a part of `list_file_versions` has these stored rows and `ROW_INPUTS`."""

    def has_same_inputs(path: str) -> bool:
        return bool(read_row_inputs(storage, path)[CONTENT_DIGEST].equals(inputs[CONTENT_DIGEST]))

    return has_rows(storage, table, part, rows, has_same_inputs)


def path_of(part: str) -> str:
    """Return the path of the file with a part's row digests, given the part's Parquet path."""
    return f"{part.removesuffix(SUFFIX)}.rows"


def write_row_inputs(storage: Storage, part: str, rows: pa.Table, metadata: dict[str, str]) -> None:
    """Write the file that records what each row of a part was computed from.

    Args:
        storage: The workspace.
        part: The path of the part's Parquet file.
        rows: The part's rows in stored order, with both digests and any `IMAGE_KEYS`.
        metadata: The part's version and counts, which a resumed run reads back.
    """
    sink = pa.BufferOutputStream()
    names = [name for name in (*ROW_INPUTS.names, IMAGE_KEYS.name) if name in rows.column_names]
    table = rows.select(names).combine_chunks().replace_schema_metadata(metadata)
    with pa.ipc.new_stream(sink, table.schema) as stream:
        stream.write_table(table)
    storage.write(path_of(part), sink.getvalue().to_pybytes())


def read_row_inputs(storage: Storage, part: str) -> pa.Table:
    """Return the digests of a part's rows. Raises FileNotFoundError."""
    return pa.ipc.open_stream(storage.read(path_of(part))).read_all()


def row_versions(storage: Storage, record: TableRecord, part: int) -> pa.Array:
    """Return a version for each row of a part: a hash of the row's inputs and of the operators.

    The version changes with the row's values. Only phases store the hashes of their inputs, so the
    rows of other tables have the version 0.
    """
    try:
        digests = read_row_inputs(storage, record.path(part))[CONTENT_DIGEST].to_numpy()
    except FileNotFoundError:
        return pa.array(np.zeros(record.parts[part].num_rows, np.uint64))
    return pa.array(with_operators(digests, record.row_spec))


def with_operators(digests: NDArray[np.uint64], row_spec: str) -> NDArray[np.uint64]:
    """Mix a table's operators into its rows' digests. Doing so twice restores the digests."""
    return digests ^ np.uint64(int(digest(row_spec)[:16], 16))
