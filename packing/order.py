"""The seeded order of documents: a hash of their ids, independent of the order of the input.

Repeats and pieces of a document are ordered independently. The caller sorts by key and, among equal
keys, by id, repeat and piece.
"""

from collections import abc

import numpy as np
from numpy.typing import ArrayLike, NDArray

_REPEAT_FACTOR = np.uint64(0x9E3779B97F4A7C15)
_PIECE_FACTOR = np.uint64(0xD1B54A32D192ED03)  # odd, and not a small multiple of the other factor
_BATCH_SIZE = 1 << 16  # ids per batch, because fixed-width strings take about 128 bytes each

UInt64 = NDArray[np.uint64]


def order_keys(
    doc_ids: abc.Sequence[str], repeats: ArrayLike, pieces: ArrayLike, seed: int
) -> UInt64:
    """Return a 64-bit sort key for each row, which depends only on the row and the seed.

    ``repeats`` and ``pieces`` are the numbers of the repeat and the piece, from 0. Ids may be an Arrow
    array. The probability that two of 10^9 rows have the same key is 3%.
    """
    hashes = _hash_ids(doc_ids, seed)
    repeat, piece = (np.atleast_1d(np.asarray(numbers, np.uint64)) for numbers in (repeats, pieces))
    return mix_bits(hashes + repeat * _REPEAT_FACTOR + piece * _PIECE_FACTOR)


def _hash_ids(doc_ids: abc.Sequence[str], seed: int) -> UInt64:
    """Return 64 bits of each id and the seed. Vectorised, unlike the MD5 in `infra.schema`."""
    hashes = np.empty(len(doc_ids), np.uint64)
    for start in range(0, len(doc_ids), _BATCH_SIZE):
        batch = slice(start, start + _BATCH_SIZE)
        hashes[batch] = _hash_batch(np.asarray(doc_ids[batch], np.str_), seed)
    return hashes


def _hash_batch(ids: NDArray[np.str_], seed: int) -> UInt64:
    try:
        encoded = ids.astype(np.bytes_)
    except UnicodeEncodeError:
        encoded = np.char.encode(ids, "utf-8")
    num_words = -(-max(encoded.dtype.itemsize, 1) // 8)
    words = encoded.astype(f"S{num_words * 8}").view(np.uint64).reshape(len(ids), num_words)
    state = np.full(len(ids), seed, np.int64).view(np.uint64)
    for word in words.T:
        # Skip the zero padding, so that the hash does not depend on the longest id.
        state = np.where(word == 0, state, mix_bits((state ^ word) + _REPEAT_FACTOR))
    return state


def mix_bits(value: UInt64) -> UInt64:
    """The finaliser of SplitMix64 (Steele, Lea, Flood 2014): every bit depends on every bit."""
    value = (value ^ (value >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    value = (value ^ (value >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return value ^ (value >> np.uint64(31))
