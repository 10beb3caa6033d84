"""MinHash signatures of texts, compiled by Numba.

The fraction of equal values in two signatures estimates the Jaccard similarity of the texts' word
5-grams (A. Broder, "On the resemblance and containment of documents", 1997). 16 bits of each value
are enough (P. Li, A. König, "b-Bit minwise hashing", WWW 2010).
"""

import hashlib
import sys
import unicodedata
from functools import lru_cache
from typing import Any

import numba
import numpy as np
from numpy.typing import NDArray

NGRAM_WORDS = 5

_FNV_OFFSET_BASIS = 0xCBF29CE484222325
_FNV_PRIME = 0x100000001B3
_GOLDEN_RATIO = 0x9E3779B97F4A7C15  # 2**64 / phi, the usual multiplier for mixing bits.

# A character separates words, belongs to a word, or is a whole word.
_SEPARATOR = 0
_LETTER = 1
_WORD = 2
# Thai, Lao, Burmese, Khmer, kana and Han do not separate words, so each character is a word.
_UNSEPARATED = (
    (0x0E00, 0x0F00),
    (0x1000, 0x10A0),
    (0x1780, 0x1800),
    (0x3040, 0x3100),
    (0x3400, 0xA000),
    (0x20000, 0x32000),
)


def sign(text: str, num_values: int) -> bytes | None:
    """Return a text's MinHash as ``num_values`` little-endian uint16, or None if it has no words.

    Case, punctuation and white space are ignored. A text of up to 5 words is a single n-gram.
    """
    normalized = unicodedata.normalize("NFKC", text).lower()
    characters = np.frombuffer(normalized.encode("utf-32-le"), np.uint32)
    words = _hash_words(characters, _character_kinds())
    if not len(words):
        return None
    factors, offsets = _hash_functions(num_values)
    return _min_hashes(words, factors, offsets).astype("<u2").tobytes()


@lru_cache
def _hash_functions(count: int) -> NDArray[np.uint32]:
    """Return the odd factors and the offsets of linear hash functions, [2, count]."""
    numbers = np.frombuffer(hashlib.shake_128(b"minhash").digest(8 * count), "<u4")
    return numbers.reshape(2, count) | np.uint32(1)


@lru_cache
def _character_kinds() -> NDArray[np.uint8]:
    """Return a table that maps each Unicode code point to `_SEPARATOR`, `_LETTER` or `_WORD`."""
    # Words consist of the Unicode categories L (letters), M (combining marks) and N (numbers).
    categories = (unicodedata.category(chr(code))[0] for code in range(sys.maxunicode + 1))
    kinds = np.array(
        [_LETTER if category in "LMN" else _SEPARATOR for category in categories], np.uint8
    )
    # In scripts without spaces, such as Chinese, each letter counts as a whole word.
    for first, end in _UNSEPARATED:
        script = kinds[first:end]
        script[script == _LETTER] = _WORD
    return kinds


@numba.njit(cache=True)
def _hash_words(characters: NDArray[np.uint32], kinds: NDArray[np.uint8]) -> NDArray[np.uint64]:
    """Split code points into words by their ``kinds``, and return each word's FNV-1a hash."""
    words = np.empty(len(characters), np.uint64)
    num_words = 0
    previous = _SEPARATOR
    for character in characters:
        kind = kinds[character]
        if kind != _SEPARATOR:
            starts_word = kind == _WORD or previous != _LETTER
            if starts_word:
                words[num_words] = _FNV_OFFSET_BASIS
                num_words += 1
            mixed = words[num_words - 1] ^ np.uint64(character)
            words[num_words - 1] = mixed * np.uint64(_FNV_PRIME)
        previous = kind
    return words[:num_words]


@numba.njit(cache=True)
def _min_hashes(words: NDArray[np.uint64], factors: Any, offsets: Any) -> NDArray[np.uint32]:
    """Return the minimum of each hash function over all n-grams of the hashed ``words``.

    Function i maps an n-gram's hash x to ``x * factors[i] + offsets[i]``, modulo 2**32.
    """
    lowest = np.full(len(factors), 0xFFFFFFFF, np.uint32)
    for first in range(max(1, len(words) - NGRAM_WORDS + 1)):
        ngram = np.uint64(0)
        for word in words[first : first + NGRAM_WORDS]:
            ngram = (ngram ^ word) * np.uint64(_GOLDEN_RATIO)
            ngram ^= ngram >> np.uint64(32)
        ngram_hash = np.uint32(ngram)
        for i in range(len(factors)):
            lowest[i] = min(lowest[i], np.uint32(ngram_hash * factors[i] + offsets[i]))
    return lowest
