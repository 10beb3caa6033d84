"""Split JSON arrays and compressed JSON Lines into records, without loading the whole file.

These files can only be read from their start. They are scanned block by block for the boundaries
between records, which are not parsed here. Memory use does not depend on the file size.
"""

import re
from collections.abc import Iterator
from typing import BinaryIO

import numpy as np

from nextscale.pipelines.sources.compressed import ArchiveError, stored_position

BLOCK_BYTES = 1 << 20
START_BYTES = 256  # This many bytes are read to detect whether a file is an array.
ARRAY = re.compile(rb"(\xef\xbb\xbf)?\s*\[")
WHOLE_OBJECT = "."  # This value of `records` makes each member of a JSON object a record.

_OPENING = re.compile(rb"[\[{]")
_MEMBER_NAME = re.compile(rb'"([^"]*)"\s*:\s*$')

# Lookup tables by byte value: whether the byte structures JSON, and how it changes the nesting.
_IS_STRUCTURAL = np.isin(np.arange(256), list(b'"[]{},'))
_DEPTH_CHANGE = np.zeros(256, np.int8)
_DEPTH_CHANGE[list(b"[{")] = 1
_DEPTH_CHANGE[list(b"]}")] = -1


class BrokenArrayError(ValueError):
    """The rest of a JSON array cannot be divided into its items."""


def iterate_records(
    file: BinaryIO, *, is_array: bool, start: int, stop: int, max_bytes: int
) -> Iterator[tuple[int, bytes | None]]:
    """Yield (offset, bytes) for the lines or array items that belong to one piece of a file.

    Several workers can divide a file among themselves. Each scans it from the beginning, but only
    yields the records that it finds while the stored file's position is in (``start``, ``stop``].

    Args:
        file: The file, positioned before its records. Offsets refer to its decompressed content.
        is_array: Whether the records are the items of an array or object, rather than lines.
        start: The start of the piece, in bytes of the stored (possibly compressed) file.
        stop: The end of the piece, in the same unit.
        max_bytes: A longer line is yielded as None. An array counts as damaged if an item is still
            unfinished after this many bytes.

    Raises:
        ArchiveError: If the compressed data are damaged within this piece.
        BrokenArrayError: If the array is damaged within this piece. In both cases, the records
            before the damage are yielded first.
    """
    blocks = _split_items(file, max_bytes) if is_array else _split_lines(file, max_bytes)
    try:
        for records in blocks:
            position = stored_position(file)
            if position > stop:
                return
            if position > start:
                yield from records
    except ArchiveError, BrokenArrayError:
        position = stored_position(file)
        # Every worker that scans this far sees the damage, but only its piece reports it.
        has_reached_piece = start == 0 or position > start
        if has_reached_piece and position <= stop:
            raise


def _split_lines(file: BinaryIO, max_bytes: int) -> Iterator[list[tuple[int, bytes | None]]]:
    """For each block of a file, yield (offset, bytes) of the lines that end in it.

    A line that exceeds ``max_bytes`` is not buffered, and is yielded as None.
    """
    # The unfinished line starts at `offset`, and `buffered` holds its first `length` bytes.
    offset = 0
    length = 0
    buffered = b""
    while block := file.read(BLOCK_BYTES):
        line_ends = block.split(b"\n")
        unfinished = line_ends.pop()

        lines: list[tuple[int, bytes | None]] = []
        for line_end in line_ends:
            length += len(line_end)
            line = buffered + line_end if length <= max_bytes else None
            lines.append((offset, line))
            offset += length + 1
            length = 0
            buffered = b""

        length += len(unfinished)
        if length <= max_bytes:
            buffered += unfinished
        yield lines
    yield [(offset, buffered if length <= max_bytes else None)]


def _split_items(file: BinaryIO, max_bytes: int) -> Iterator[list[tuple[int, bytes | None]]]:
    """For each block of a JSON array, yield (offset, bytes) of the items that end in it."""
    offset = file.tell()
    is_whole_file = offset == 0
    data = file.read(START_BYTES)
    opening = _OPENING.search(data)
    if opening is None:
        raise BrokenArrayError("the file is not a JSON array or object")
    offset += opening.end()
    data = data[opening.end() :]  # From here on, `data` always starts at the beginning of an item.
    while True:
        block = file.read(BLOCK_BYTES)
        data += block
        ends, is_closed = _find_item_ends(data)
        starts = [0] + [end + 1 for end in ends]
        yield [(offset + start, data[start:end]) for start, end in zip(starts, ends, strict=False)]

        num_consumed = starts[-1]
        offset += num_consumed
        data = data[num_consumed:]
        if is_closed and is_whole_file and (data + file.read(BLOCK_BYTES)).strip():
            raise BrokenArrayError(f"the array ends at byte {offset:,}, but the file does not")
        if is_closed:
            return
        if len(data) > max_bytes or not block:
            raise BrokenArrayError(f"the item at byte {offset:,} is damaged, cut or too long")


def _find_item_ends(data: bytes) -> tuple[list[int], bool]:
    """Find where the top-level items end in a fragment of a JSON array that starts with an item.

    Returns:
        The position of the comma or closing bracket after each complete item, and whether the
        array's closing bracket is among them.
    """
    positions, characters = _find_structure(data)

    # Commas between the items have depth 0, and the array's closing bracket has depth -1.
    depths = np.cumsum(_DEPTH_CHANGE[characters])
    is_end = (depths == 0) & (characters == ord(","))

    outside_array = np.flatnonzero(depths < 0)
    is_closed = len(outside_array) > 0
    if is_closed:
        closing_bracket = outside_array[0]
        is_end[closing_bracket] = True
        is_end[closing_bracket + 1 :] = False
    return positions[is_end].tolist(), is_closed


def _find_structure(data: bytes) -> tuple[np.ndarray, np.ndarray]:
    """Return the positions and byte values of the brackets and commas outside of JSON strings."""
    # Once escapes are masked, every remaining quote opens or closes a string.
    masked = np.frombuffer(data.replace(b"\\\\", b"..").replace(b'\\"', b".."), np.uint8)
    positions = np.flatnonzero(_IS_STRUCTURAL[masked])
    is_quote = masked[positions] == ord('"')
    is_outside_string = np.cumsum(is_quote) % 2 == 0
    positions = positions[is_outside_string & ~is_quote]
    return positions, masked[positions]


def list_collections(file: BinaryIO) -> Iterator[tuple[str, int]]:
    """Yield the name and byte offset of each member of a JSON object that is an array or object."""
    file.seek(0)
    offset = 0
    depth = 0
    data = b""
    while block := file.read(max(BLOCK_BYTES, len(data))):
        data += block
        positions, characters = _find_structure(data)
        if not len(positions):
            continue
        changes = _DEPTH_CHANGE[characters]
        depths = depth + np.cumsum(changes)
        for position in positions[(depths == 2) & (changes > 0)].tolist():
            name = _MEMBER_NAME.search(data, max(position - START_BYTES, 0), position)
            if name:
                yield name[1].decode(errors="replace"), offset + position

        # The rest may be the start of a string, so it is scanned again with the next block.
        num_consumed = int(positions[-1]) + 1
        depth = int(depths[-1])
        offset += num_consumed
        data = data[num_consumed:]
