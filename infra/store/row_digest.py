"""Hash the values of a table, independently of its memory layout and of any file format.

Each release of PyArrow writes other Parquet bytes for the same rows, so a hash of the file would
make all later tables outdated.
"""

from collections import defaultdict
from collections.abc import Iterator

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import xxhash

OF_ROWS = "r"
"""The last character of a version that is derived from rows, and not from the bytes of a file."""


def digest_rows(table: pa.Table) -> str:
    """Return a hash of the names, types and values of all columns, in their order."""
    # Each stream of bytes has its own hash, so that the boundaries of chunks have no effect.
    streams: dict[str, xxhash.xxh3_128] = defaultdict(xxhash.xxh3_128)
    for name, column in zip(table.column_names, table.columns, strict=True):
        for chunk in column.chunks or [pa.array([], column.type)]:
            for stream, data in _split_into_streams(repr(name), chunk):
                streams[stream].update(data)
    hashes = [(stream, hasher.hexdigest()) for stream, hasher in streams.items()]
    return xxhash.xxh3_128_hexdigest(repr(hashes).encode()) + OF_ROWS


def _split_into_streams(path: str, array: pa.Array) -> Iterator[tuple[str, memoryview]]:
    """Yield the bytes that determine an array's values, each with the name of its stream."""
    if pa.types.is_dictionary(array.type):
        array = array.dictionary_decode()
    elif isinstance(array, pa.ExtensionArray):
        array = array.storage
    if pa.types.is_map(array.type):
        array = array.cast(pa.list_(pa.struct([array.type.key_field, array.type.item_field])))

    # The memory behind a null is arbitrary, so only the positions of nulls count.
    yield f"{path} nulls", _mark_nulls(array)
    if array.null_count:
        array = array.drop_null()

    type_ = array.type
    if pa.types.is_struct(type_):
        for field, child in zip(type_, array.flatten(), strict=True):
            yield from _split_into_streams(f"{path}.{field.name!r}", child)
    elif pa.types.is_nested(type_):
        yield f"{path} lengths", _to_bytes(pc.list_value_length(array).cast(pa.int64()))
        yield from _split_into_streams(f"{path}[]", array.flatten())
    elif pa.types.is_boolean(type_):
        yield f"{path} bool", _to_bytes(array.cast(pa.uint8()))
    elif type_ in (pa.string(), pa.large_string(), pa.binary(), pa.large_binary()):
        strings = array.cast(pa.large_binary())
        yield f"{path} lengths", _to_bytes(pc.binary_length(strings))
        yield f"{path} {type_}", _join_strings(strings)
    elif not pa.types.is_null(type_):
        yield f"{path} {type_}", _to_bytes(array)


def _mark_nulls(array: pa.Array) -> memoryview:
    """Return one byte for each value, which is 1 for a null."""
    if not array.null_count:  # This is much faster for the millions of codes in a part.
        return np.zeros(len(array), np.uint8).data
    return _to_bytes(array.is_null().cast(pa.uint8()))


def _to_bytes(array: pa.Array) -> memoryview:
    """Return the memory of an array whose values have a fixed width."""
    if not len(array):
        return memoryview(b"")
    width = array.type.byte_width
    return memoryview(array.buffers()[1].slice(array.offset * width, len(array) * width))


def _join_strings(strings: pa.LargeBinaryArray) -> memoryview:
    """Return the bytes of all values, without copying them."""
    _, offsets, data = strings.buffers()
    if not len(strings) or data is None:
        return memoryview(b"")
    bounds = np.frombuffer(offsets, np.int64, strings.offset + len(strings) + 1)
    return memoryview(data)[bounds[strings.offset] : bounds[-1]]
