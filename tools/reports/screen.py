"""Shorten the output of `stats` and `explain` to one screen."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

MAX_LINES = 48  # With "Next:" and the shell's prompt, the output has 50 lines.


class Block(NamedTuple):
    """Lines that belong together, such as a table with its heading."""

    lines: Sequence[str]  # The most important lines come first.
    min_lines: int = 0  # These lines always stay. With 0, all lines stay.
    last_lines: Sequence[str] = ()  # These lines follow the others, and stay too.


def fit_blocks(blocks: Sequence[Block], max_lines: int | None = MAX_LINES) -> Iterator[str]:
    """Yield the lines of blocks, and cut the longest ones until at most ``max_lines`` remain.

    A block that is cut ends with the number of its hidden lines. With None, nothing is cut.
    """
    lengths = [len(block.lines) for block in blocks]
    num_lines = sum(lengths) + sum(len(block.last_lines) for block in blocks)
    for _ in range(0 if max_lines is None else num_lines - max_lines):
        # The line about the hidden lines is part of a block's length.
        candidates = [n for n, block in enumerate(blocks) if 0 < block.min_lines < lengths[n] - 1]
        if not candidates:
            break
        lengths[max(candidates, key=lambda n: lengths[n] - blocks[n].min_lines)] -= 1

    for block, length in zip(blocks, lengths, strict=True):
        if length == len(block.lines):
            yield from block.lines
        else:
            yield from block.lines[: length - 1]
            yield f"… and {len(block.lines) - length + 1:,} more lines"
        yield from block.last_lines
