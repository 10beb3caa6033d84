"""A file format for grouped rows, from which any group can be fetched with two short reads.

Parquet is slower for many groups, because every reader reads a footer that describes all of them.
Layout: [groups + 1] little-endian int64 offsets, then an Arrow stream per group that has rows.
"""

from collections.abc import Mapping

import numpy as np
import pyarrow as pa

from nextscale.infra.store.storage import Storage

_OFFSET_BYTES = 8


def write_groups(
    storage: Storage, path: str, tables: Mapping[int, pa.Table], num_groups: int
) -> None:
    """Write a file from which `read_group` can read each group separately.

    Args:
        storage: The workspace.
        path: The file to write.
        tables: The rows by group number. Groups without a table are empty.
        num_groups: The number of groups, which are numbered from 0.
    """
    streams = [b""] * num_groups
    for group, table in tables.items():
        sink = pa.BufferOutputStream()
        with pa.ipc.new_stream(sink, table.schema) as stream:
            stream.write_table(table)
        streams[group] = sink.getvalue().to_pybytes()

    header_bytes = _OFFSET_BYTES * (num_groups + 1)
    lengths = [header_bytes] + [len(data) for data in streams]
    offsets = np.cumsum(lengths).astype("<i8").tobytes()
    storage.write(path, b"".join([offsets, *streams]))


def read_group(storage: Storage, path: str, group: int) -> pa.Table | None:
    """Return the rows of a group, or None if it is empty. Raises FileNotFoundError."""
    offsets = storage.read(path, _OFFSET_BYTES * group, 2 * _OFFSET_BYTES)
    start, stop = np.frombuffer(offsets, "<i8").tolist()
    if start == stop:
        return None
    return pa.ipc.open_stream(storage.read(path, start, stop - start)).read_all()
