"""Repetition measures of Gopher's quality filters, each a share of characters or lines in 0..1.

Source: J. Rae et al., "Scaling Language Models: Methods, Analysis & Insights from Training Gopher"
(arXiv:2112.11446), table A1. Its limits are in brackets. White space does not count, and a
character in overlapping repetitions counts once.

Formulas and code repeat their delimiters and terms by nature, so `without_notation` removes them.
"""

import re
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

Int64 = NDArray[np.int64]

TOP = (2, 3, 4)
REPEATED = (5, 10)

_NOTATION = re.compile(
    r"^ *```.*\n(?:(?! *```).*\n)* *```"  # code in Markdown
    r"|\$\$[^$]{1,2000}\$\$|\\\[(?:(?!\\[][])[\s\S]){1,2000}\\\]"  # displayed formulas
    r"|\\begin\{([\w*]+)\}(?:(?!\\begin\{\1\})[\s\S]){1,2000}?\\end\{\1\}"
    r"|\$[^\s$](?:[^$\n]{0,200}[^\s$])?\$(?!\d)"  # formulas in a line, but not prices
    r"|^[ \t]*(?:[][(){};,]+|end|\}? ?else ?[:{]?|(?:break|continue|pass|return);?)[ \t]*$",
    re.MULTILINE,
)


def without_notation(text: str) -> str:
    """Return a text without formulas, blocks of code, and lines that only structure code."""
    return _NOTATION.sub("", text)


def line_fractions(lines: Sequence[str]) -> tuple[float, float]:
    """Return the shares of repeated lines [0.30] and of the characters in them [0.20]."""
    distinct = set(lines)
    characters = sum(map(len, lines))
    if not characters:
        return 0.0, 0.0
    return 1 - len(distinct) / len(lines), 1 - sum(map(len, distinct)) / characters


def ngram_fractions(words: Sequence[str]) -> dict[str, float]:
    """Return the shares of characters in repeated n-grams of words.

    ``top_<n>gram_fraction`` is for the most frequent 2-, 3- and 4-gram [0.20, 0.18, 0.16], and
    ``repeated_<n>gram_fraction`` for all 5- and 10-grams that occur twice [0.15, 0.10].
    """
    names = [f"top_{n}gram_fraction" for n in TOP] + [
        f"repeated_{n}gram_fraction" for n in REPEATED
    ]
    shares = dict.fromkeys(names, 0.0)
    word_ids: dict[str, int] = {}
    ngrams = {1: np.array([word_ids.setdefault(word, len(word_ids)) for word in words], np.int64)}
    lengths = np.fromiter(map(len, words), np.int64, len(words))
    # An n-gram is identified by a pair of shorter n-grams, so equal ids never collide.
    for n, left, right in ((2, 1, 1), (3, 2, 1), (4, 2, 2), (5, 4, 1), (10, 5, 5)):
        if n > len(words):
            break
        ngrams[n] = _pair_ids(ngrams[left], ngrams[right], left, len(words) - n + 1)
        repeated = np.bincount(ngrams[n])[ngrams[n]] > 1
        if not repeated.any():
            break  # longer n-grams cannot repeat either
        if n in TOP:
            is_top = ngrams[n] == _most_frequent(ngrams[n], lengths, n)
            shares[f"top_{n}gram_fraction"] = _covered_fraction(is_top, lengths, n)
        else:
            shares[f"repeated_{n}gram_fraction"] = _covered_fraction(repeated, lengths, n)
    return shares


def _pair_ids(left: Int64, right: Int64, step: int, count: int) -> Int64:
    """Return ids of the n-grams that consist of left[i] and right[i + step]."""
    pairs = left[:count] * (right.max() + 1) + right[step : step + count]
    return np.unique(pairs, return_inverse=True)[1].astype(np.int64, copy=False)


def _most_frequent(ngrams: Int64, lengths: Int64, n: int) -> int:
    """Return the id of the most frequent n-gram, or of the longest if several are equal."""
    counts = np.bincount(ngrams)
    ends = np.concatenate([[0], np.cumsum(lengths)])
    characters = np.bincount(ngrams, weights=ends[n:] - ends[:-n])
    return int(np.argmax(np.where(counts == counts.max(), characters, -1)))


def _covered_fraction(starts: NDArray[np.bool_], lengths: Int64, n: int) -> float:
    """Return the share of characters in the n-grams that begin at ``starts``."""
    steps = np.zeros(len(lengths) + 1, np.int64)
    steps[: len(starts)] += starts
    steps[n : n + len(starts)] -= starts
    inside = np.cumsum(steps[:-1]) > 0
    return float(lengths[inside].sum() / lengths.sum())
