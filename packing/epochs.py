"""The order in which an epoch reads the packs.

Epoch 0 of seed 0 has the stored order. All other epochs shuffle blocks of neighbouring packs,
which are in the same shard and together have the shares of their mixture.
"""

import math

import numpy as np
from numpy.typing import ArrayLike, NDArray

_MAX_BLOCK = 256  # packs, as in a shard


def packs_at(positions: ArrayLike, size: int, epoch: int, seed: int) -> NDArray[np.int64]:
    """Return the pack numbers at these positions of an epoch that began with ``size`` packs.

    Packs that were appended since then follow in their stored order. The two halves of the packs
    come last in turn. A rest that does not fill a step is less than half of the packs, so the next
    epoch reads it.
    """
    numbers = np.array(positions, np.int64)
    if seed == epoch == 0:
        return numbers
    # Unlike `default_rng`, RandomState gives the same numbers in all versions of NumPy.
    key = divmod(seed % 2**64, 2**32)
    rng = np.random.RandomState([*key, epoch])
    # Each seed has other halves, so that short runs do not all read the same half.
    offset = np.random.RandomState(key).randint(size, dtype=np.int64) if seed else 0
    halves = [range(size // 2), range(size // 2, size)]
    positions, start = numbers.copy(), 0
    for half in filter(None, reversed(halves) if epoch % 2 else halves):
        is_inside = (start <= positions) & (positions < start + len(half))
        shuffled = _shuffle(positions[is_inside] - start, len(half), rng)
        numbers[is_inside] = (offset + half.start + shuffled) % size
        start += len(half)
    return numbers


def _shuffle(
    positions: NDArray[np.int64], size: int, rng: np.random.RandomState
) -> NDArray[np.int64]:
    """Return a permutation of ``range(size)`` at the positions. It needs a number per block."""
    length = min(math.isqrt(size), _MAX_BLOCK)
    blocks = np.append(rng.permutation(size // length), size // length)  # the rest stays last
    # The shift gives each epoch other blocks, so that other packs share a step.
    shift = rng.randint(size, dtype=np.int64)
    return (blocks[positions // length] * length + positions % length + shift) % size
