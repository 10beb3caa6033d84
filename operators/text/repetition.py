"""Repetition measures of Gopher's quality filters, each a fraction of a text's characters or lines.

Source: J. Rae et al., "Scaling Language Models: Methods, Analysis & Insights from Training Gopher"
(arXiv:2112.11446), table A1. White space does not count, and a character in overlapping repetitions
counts once.

Formulas and code repeat their delimiters and terms by nature, so `without_notation` removes them.
"""

import re
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

Int64 = NDArray[np.int64]

TOP = (2, 3, 4)  # For these n, only the most frequent n-gram counts.
REPEATED = (5, 10)  # For these n, every repeated n-gram counts.

_NOTATION = re.compile(
    r"^ *```.*\n(?:(?! *```).*\n)* *```"  # Markdown code blocks.
    r"|\$\$[^$]{1,2000}\$\$|\\\[(?:(?!\\[][])[\s\S]){1,2000}\\\]"  # Displayed formulas.
    r"|\\begin\{([\w*]+)\}(?:(?!\\begin\{\1\})[\s\S]){1,2000}?\\end\{\1\}"
    r"|\$[^\s$](?:[^$\n]{0,200}[^\s$])?\$(?!\d)"  # Inline formulas, but not prices.
    r"|^[ \t]*(?:[][(){};,]+|end|\}? ?else ?[:{]?|(?:break|continue|pass|return);?)[ \t]*$",
    re.MULTILINE,
)


def without_notation(text: str) -> str:
    """Return a text without formulas, blocks of code, and lines that only structure code."""
    return _NOTATION.sub("", text)


def line_fractions(lines: Sequence[str]) -> tuple[float, float]:
    """Return the fraction of lines that repeat an earlier line, and their fraction of characters.

    Gopher's limits are 0.30 and 0.20.
    """
    distinct = set(lines)
    num_characters = sum(map(len, lines))
    if not num_characters:
        return 0.0, 0.0

    line_fraction = 1 - len(distinct) / len(lines)
    character_fraction = 1 - sum(map(len, distinct)) / num_characters
    return line_fraction, character_fraction


def ngram_fractions(words: Sequence[str]) -> dict[str, float]:
    """Return the fractions of a text's characters that lie in repeated word n-grams.

    ``top_<n>gram_fraction`` counts the most frequent 2-, 3- or 4-gram (Gopher's limits: 0.20, 0.18
    and 0.16). ``repeated_<n>gram_fraction`` counts all 5- or 10-grams that occur more than once
    (limits: 0.15 and 0.10).
    """
    fractions = {f"top_{n}gram_fraction": 0.0 for n in TOP}
    fractions |= {f"repeated_{n}gram_fraction": 0.0 for n in REPEATED}

    # ngrams[n][i] is the id of the n-gram that starts at word i.
    word_ids: dict[str, int] = {}
    ngrams = {1: np.array([word_ids.setdefault(word, len(word_ids)) for word in words], np.int64)}
    lengths = np.fromiter(map(len, words), np.int64, len(words))

    # An n-gram is identified by the two shorter n-grams in it. Unlike hashes, ids never collide.
    # It consists of `left` words followed by `right` words, whose ids are already known.
    for n, left, right in ((2, 1, 1), (3, 2, 1), (4, 2, 2), (5, 4, 1), (10, 5, 5)):
        if n > len(words):
            break
        ngrams[n] = _pair_ids(ngrams[left], ngrams[right], step=left, count=len(words) - n + 1)
        is_repeated = np.bincount(ngrams[n])[ngrams[n]] > 1
        if not is_repeated.any():
            break  # Longer n-grams cannot repeat either.
        if n in TOP:
            is_top = ngrams[n] == _most_frequent(ngrams[n], lengths, n)
            fractions[f"top_{n}gram_fraction"] = _covered_fraction(is_top, lengths, n)
        else:
            fractions[f"repeated_{n}gram_fraction"] = _covered_fraction(is_repeated, lengths, n)
    return fractions


def _pair_ids(left: Int64, right: Int64, step: int, count: int) -> Int64:
    """Combine the ids of two adjacent n-grams into ids for the longer n-gram that they form.

    Result i identifies the pair (left[i], right[i + step]) for i < ``count``, where ``step`` is the
    number of words in a left n-gram. Equal pairs get equal ids.
    """
    pairs = left[:count] * (right.max() + 1) + right[step : step + count]
    _, ids = np.unique(pairs, return_inverse=True)
    return ids.astype(np.int64, copy=False)


def _most_frequent(ngrams: Int64, lengths: Int64, n: int) -> int:
    """Return the id of the most frequent n-gram. Ties go to the one with the most characters.

    ``ngrams`` has the n-gram id at each word position, and ``lengths`` the length of each word.
    """
    counts = np.bincount(ngrams)
    ends = np.concatenate([[0], np.cumsum(lengths)])
    ngram_lengths = ends[n:] - ends[:-n]
    characters = np.bincount(ngrams, weights=ngram_lengths)
    return int(np.argmax(np.where(counts == counts.max(), characters, -1)))


def _covered_fraction(starts: NDArray[np.bool_], lengths: Int64, n: int) -> float:
    """Return the fraction of characters in the n-grams that begin where ``starts`` is True.

    ``lengths`` has the length of each word. Words in overlapping n-grams count once.
    """
    # Add 1 where an n-gram begins and -1 after its end, so the running sum counts open n-grams.
    steps = np.zeros(len(lengths) + 1, np.int64)
    steps[: len(starts)] += starts
    steps[n : n + len(starts)] -= starts
    inside = np.cumsum(steps[:-1]) > 0
    return float(lengths[inside].sum() / lengths.sum())
