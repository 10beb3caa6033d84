"""The records of files that can only be read from their start: JSON arrays and compressed lines.

Only the ends of the records are searched, without parsing them. Memory does not depend on the size
of the file.
"""

import re
from collections.abc import Iterator
from typing import BinaryIO

import numpy as np

from nextscale.pipelines.sources.compressed import ArchiveError, stored_position

BLOCK_BYTES = 1 << 20
START_BYTES = 256  # that show whether a file is an array
ARRAY = re.compile(rb"(\xef\xbb\xbf)?\s*\[")

_MARKS = np.isin(np.arange(256), list(b'"[]{},'))
_STEPS = np.isin(np.arange(256), list(b"[{")).astype(np.int8) - np.isin(np.arange(256), list(b"]}"))


class BrokenArrayError(ValueError):
    """The rest of a JSON array cannot be divided into its items."""


def iterate_records(
    file: BinaryIO, is_array: bool, start: int, stop: int, max_bytes: int
) -> Iterator[tuple[int, bytes | None]]:
    """Yield the offset and the bytes of each line or item; None if it exceeds ``max_bytes``.

    Only records that are found while the position in the stored file is after ``start`` and not
    after ``stop`` are yielded, so that several workers can share a file. ArchiveError and
    BrokenArrayError are raised on the same condition, after all records before the damage.
    """
    try:
        for records in (_items if is_array else _lines)(file, max_bytes):
            if (position := stored_position(file)) > stop:
                return
            if position > start:
                yield from records
    except (ArchiveError, BrokenArrayError):
        if (start or -1) < stored_position(file) <= stop:
            raise


def _lines(file: BinaryIO, max_bytes: int) -> Iterator[list[tuple[int, bytes | None]]]:
    """Yield the lines that end in each block."""
    offset, length, rest = 0, 0, b""  # of the unfinished line; `rest` is its start
    while block := file.read(BLOCK_BYTES):
        *ends, last = block.split(b"\n")
        lines: list[tuple[int, bytes | None]] = []
        for end in ends:
            length += len(end)
            lines.append((offset, rest + end if length <= max_bytes else None))
            offset, length, rest = offset + length + 1, 0, b""
        length += len(last)
        rest += last if length <= max_bytes else b""
        yield lines
    yield [(offset, rest if length <= max_bytes else None)]


def _items(file: BinaryIO, max_bytes: int) -> Iterator[list[tuple[int, bytes | None]]]:
    """Yield the items of an array that end in each block."""
    data = file.read(START_BYTES)
    offset = data.index(b"[") + 1
    data = data[offset:]  # always starts with an item
    while True:
        data += (block := file.read(BLOCK_BYTES))
        ends, is_closed = _find_ends(data)
        starts = [0, *(end + 1 for end in ends)]
        yield [(offset + first, data[first:end]) for first, end in zip(starts, ends, strict=False)]
        offset, data = offset + starts[-1], data[starts[-1] :]
        if is_closed and (data + file.read(BLOCK_BYTES)).strip():
            raise BrokenArrayError(f"the array ends at byte {offset:,}, but the file does not")
        if is_closed:
            return
        if len(data) > max_bytes or not block:
            raise BrokenArrayError(f"the item at byte {offset:,} is damaged, cut or too long")


def _find_ends(data: bytes) -> tuple[list[int], bool]:
    """Return the positions of the commas between items and of the last bracket, if it is there."""
    plain = np.frombuffer(data.replace(b"\\\\", b"..").replace(b'\\"', b".."), np.uint8)
    places = np.flatnonzero(_MARKS[plain])
    is_outside = np.cumsum(plain[places] == ord('"')) % 2 == 0  # of texts
    places = places[is_outside]
    depths = np.cumsum(_STEPS[plain[places]])
    closing = np.flatnonzero(depths < 0)[:1]
    is_comma = (depths == 0) & (plain[places] == ord(","))
    commas = np.flatnonzero(is_comma[: closing[0] if len(closing) else None])
    return places[np.concatenate([commas, closing])].tolist(), bool(len(closing))
