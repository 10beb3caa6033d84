"""The order in which an epoch reads the packs.

Epoch 0 with seed 0 uses the stored order. All other epochs shuffle blocks of neighbouring packs.
Neighbours stay together because they are stored together, and match the mixture's weights together.
"""

import math

import numpy as np
from numpy.typing import ArrayLike, NDArray

_MAX_BLOCK = 256  # Maximum number of packs in a block, which is the size of a shard.


def packs_at(positions: ArrayLike, size: int, epoch: int, seed: int) -> NDArray[np.int64]:
    """Return the numbers of the packs that an epoch reads at the given positions.

    The packs are divided into two halves, which swap their order in each epoch. The last packs of
    an epoch may not fill a step, and are skipped. They are always in the later half, so the next
    epoch reads them.

    Args:
        positions: Positions in the epoch, from 0.
        size: The number of packs when the epoch began. Packs that were appended since then follow
            in their stored order.
        epoch: The epoch, from 0.
        seed: The seed of the order.
    """
    numbers = np.array(positions, np.int64)
    if seed == epoch == 0:  # The first epoch with seed 0 reads the packs in their stored order.
        return numbers

    # Unlike `default_rng`, RandomState gives the same numbers in all versions of NumPy.
    seed_words = divmod(seed % 2**64, 2**32)
    rng = np.random.RandomState([*seed_words, epoch])
    # Each seed divides the packs differently, so that short runs do not all read the same half.
    offset = np.random.RandomState(seed_words).randint(size, dtype=np.int64) if seed else 0
    halves = [range(size // 2), range(size // 2, size)]
    if epoch % 2:
        halves.reverse()

    positions = numbers.copy()
    start = 0
    for half in halves:
        if not half:
            continue
        is_inside = (start <= positions) & (positions < start + len(half))
        shuffled = _shuffle(positions[is_inside] - start, len(half), rng)
        numbers[is_inside] = (offset + half.start + shuffled) % size
        start += len(half)
    return numbers


def _shuffle(
    positions: NDArray[np.int64], size: int, rng: np.random.RandomState
) -> NDArray[np.int64]:
    """Shuffle ``range(size)`` in blocks, and return the values at ``positions``.

    The permutation is never built in full: it only takes one number per block.
    """
    block_size = min(math.isqrt(size), _MAX_BLOCK)
    num_blocks = size // block_size
    blocks = np.append(rng.permutation(num_blocks), num_blocks)  # An incomplete block stays last.
    # The shift moves the block boundaries in each epoch, so that different packs meet in a step.
    shift = rng.randint(size, dtype=np.int64)
    block_starts = blocks[positions // block_size] * block_size
    return (block_starts + positions % block_size + shift) % size
