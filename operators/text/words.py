"""Count the words of a text and their repetitions, in loops that Numba compiles."""

import sys
from functools import cache
from typing import NamedTuple

import numba
import numpy as np
from numpy.typing import NDArray

_SPACE, _SYMBOL, _DIGIT, _LETTER = range(4)
_GOLDEN_RATIO = np.uint64(0x9E3779B97F4A7C15)  # 2**64 / phi, the usual multiplier for mixing bits.


class Words(NamedTuple):
    """The words of a text, as `str.split` finds them."""

    hashes: NDArray[np.uint64]  # With 64 bits, no two words of a text are expected to collide.
    lengths: NDArray[np.int64]
    num_with_letters: int
    num_alphanumeric: int  # The number of letters and digits in all words.


def split_words(text: str) -> Words:
    characters = np.frombuffer(text.encode("utf-32-le"), np.uint32)
    return Words(*_split(characters, _character_kinds()))


@cache
def _character_kinds() -> NDArray[np.uint8]:
    """Return the kind of each Unicode code point."""
    characters = np.arange(sys.maxunicode + 1, dtype=np.uint32).view("U1")
    tests = (np.strings.isspace, np.strings.isdecimal, np.strings.isalnum)
    kinds = np.select([test(characters) for test in tests], [_SPACE, _DIGIT, _LETTER], _SYMBOL)
    return kinds.astype(np.uint8)


@numba.njit(cache=True)
def _mix(state: np.uint64, value: np.uint64) -> np.uint64:
    """Return the hash of a sequence, given the hash of its start and its last value."""
    mixed = (state + value + np.uint64(1)) * _GOLDEN_RATIO
    return mixed ^ (mixed >> np.uint64(29))


@numba.njit(cache=True)
def _split(
    characters: NDArray[np.uint32], kinds: NDArray[np.uint8]
) -> tuple[NDArray[np.uint64], NDArray[np.int64], int, int]:
    """Return the fields of `Words`."""
    max_words = len(characters) // 2 + 1
    hashes = np.zeros(max_words, np.uint64)
    lengths = np.zeros(max_words, np.int64)
    has_letter = np.zeros(max_words, np.bool_)
    word = 0
    num_alphanumeric = 0
    for character in characters:
        kind = kinds[character]
        if kind == _SPACE:
            word += lengths[word] > 0
            continue
        hashes[word] = _mix(hashes[word], np.uint64(character))
        lengths[word] += 1
        has_letter[word] |= kind == _LETTER
        num_alphanumeric += kind != _SYMBOL
    num_words = word + (lengths[word] > 0)
    return hashes[:num_words], lengths[:num_words], int(has_letter.sum()), num_alphanumeric


@numba.njit(cache=True)
def number_ngrams(hashes: NDArray[np.uint64], n: int) -> NDArray[np.int64]:
    """Return for each n-gram of the hashed words the position of its first occurrence."""
    count = max(0, len(hashes) - n + 1)
    keys = np.zeros(count, np.uint64)
    firsts = np.empty(count, np.int64)
    # This hash table has positions, and is at most half full. Numba's dict is several times slower.
    table = np.full(4 << int(np.log2(count + 1)), -1, np.int64)
    mask = len(table) - 1
    for position in range(count):
        for word in hashes[position : position + n]:
            keys[position] = _mix(keys[position], word)
        slot = np.int64(keys[position] >> np.uint64(1)) & mask
        while table[slot] >= 0 and keys[table[slot]] != keys[position]:
            slot = (slot + 1) & mask
        if table[slot] < 0:
            table[slot] = position
        firsts[position] = table[slot]
    return firsts


@numba.njit(cache=True)
def count_repeated_characters(
    hashes: NDArray[np.uint64], lengths: NDArray[np.int64], n: int, is_only_top: bool
) -> int:
    """Count the characters in repeated n-grams. Words in overlapping n-grams count once.

    With ``is_only_top``, only the most frequent n-gram counts. Ties go to the longest one.
    """
    firsts = number_ngrams(hashes, n)
    counts = np.zeros(len(firsts), np.int64)
    for first in firsts:
        counts[first] += 1

    top = -1
    top_rank = (np.int64(1), np.int64(0))
    for position in np.flatnonzero(counts > 1):
        rank = (counts[position], lengths[position : position + n].sum())
        if rank > top_rank:
            top = int(position)
            top_rank = rank

    num_characters = 0
    end = 0
    for start, first in enumerate(firsts):
        is_counted = first == top if is_only_top else counts[first] > 1
        if is_counted:
            num_characters += int(lengths[max(start, end) : start + n].sum())
            end = start + n
    return num_characters


def select_alphanumeric(text: str) -> NDArray[np.uint64]:
    """Return the code points of a text's letters and digits."""
    characters = np.frombuffer(text.encode("utf-32-le"), np.uint32)
    return characters[_character_kinds()[characters] >= _DIGIT].astype(np.uint64)


@numba.njit(cache=True)
def count_looping(characters: NDArray[np.uint64], n: int, min_occurrences: int) -> int:
    """Count the characters in the later occurrences of the n-grams that occur this often."""
    firsts = number_ngrams(characters, n)
    counts = np.zeros(len(firsts), np.int64)
    for first in firsts:
        counts[first] += 1

    num_characters = 0
    end = 0
    for start, first in enumerate(firsts):
        if first != start and counts[first] >= min_occurrences:
            num_characters += start + n - max(start, end)
            end = start + n
    return num_characters
