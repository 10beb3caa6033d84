"""Shuffle documents by a seeded hash of their ids, which does not depend on the input order.

The repeats of a document, and the components that contain it, are ordered independently. The caller
sorts by key and, among equal keys, by id, repeat and piece.
"""

from collections import abc

import numpy as np
from numpy.typing import ArrayLike, NDArray

from nextscale.infra.arithmetic import ceil_div

_REPEAT_FACTOR = np.uint64(0x9E3779B97F4A7C15)
# This factor is odd, and not a small multiple of the other one.
_COMPONENT_FACTOR = np.uint64(0xD1B54A32D192ED03)
_BATCH_SIZE = 1 << 16  # Ids are hashed in batches, because each takes about 128 bytes in NumPy.

UInt64 = NDArray[np.uint64]


def order_keys(
    doc_ids: abc.Sequence[str], repeats: ArrayLike, components: ArrayLike, seed: int
) -> UInt64:
    """Return a 64-bit sort key for each row, which depends only on the row and the seed.

    The probability that any two of 10^9 rows have the same key is 3%.

    Args:
        doc_ids: The document id of each row. This may be an Arrow array.
        repeats: The repeat number of each row, or one number for all rows.
        components: The mixture component of each row, or one number for all rows.
        seed: The seed of the order.
    """
    hashes = _hash_ids(doc_ids, seed)
    repeat = np.atleast_1d(np.asarray(repeats, np.uint64))
    component = np.atleast_1d(np.asarray(components, np.uint64))
    return mix_bits(hashes + repeat * _REPEAT_FACTOR + component * _COMPONENT_FACTOR)


def _hash_ids(doc_ids: abc.Sequence[str], seed: int) -> UInt64:
    """Return a seeded 64-bit hash of each id. Unlike MD5 in `infra.draws`, this is vectorised."""
    hashes = np.empty(len(doc_ids), np.uint64)
    for start in range(0, len(doc_ids), _BATCH_SIZE):
        batch = slice(start, start + _BATCH_SIZE)
        hashes[batch] = _hash_batch(np.asarray(doc_ids[batch], np.str_), seed)
    return hashes


def _hash_batch(ids: NDArray[np.str_], seed: int) -> UInt64:
    """Hash strings by mixing their UTF-8 bytes into the seed, eight bytes at a time."""
    try:
        encoded = ids.astype(np.bytes_)
    except UnicodeEncodeError:
        encoded = np.char.encode(ids, "utf-8")

    num_words = ceil_div(max(encoded.dtype.itemsize, 1), 8)
    words = encoded.astype(f"S{num_words * 8}").view(np.uint64).reshape(len(ids), num_words)
    state = np.full(len(ids), seed, np.int64).view(np.uint64)
    for word in words.T:
        # Skip the zero padding, so that the hash does not depend on the longest id.
        state = np.where(word == 0, state, mix_bits((state ^ word) + _REPEAT_FACTOR))
    return state


def mix_bits(value: UInt64) -> UInt64:
    """Scramble 64-bit integers, so that every output bit depends on every input bit.

    This is the finaliser of SplitMix64 (Steele, Lea and Flood, 2014).
    """
    value = (value ^ (value >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    value = (value ^ (value >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return value ^ (value >> np.uint64(31))
