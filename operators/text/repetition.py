"""Repetition measures of Gopher's quality filters, each a fraction of a text's characters or lines.

Source: J. Rae et al., "Scaling Language Models: Methods, Analysis & Insights from Training Gopher"
(arXiv:2112.11446), table A1. White space does not count, and a character in overlapping repetitions
counts once.

Formulas and code repeat their delimiters and terms by nature, so `without_notation` removes them.
"""

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from nextscale.operators.text.words import Words

TOP = (2, 3, 4)  # For these n, only the most frequent n-gram counts.
REPEATED = (5, 10)  # For these n, every repeated n-gram counts.

# Each alternative starts with a fixed character, so that the search skips all other characters.
# Lines are therefore matched together with the line break before them.
_NOTATION = re.compile(
    r"\n *```.*\n(?:(?! *```).*\n)* *```"  # Markdown code blocks.
    r"|\$\$[^$]{1,2000}\$\$|\\\[(?:(?!\\[][])[\s\S]){1,2000}\\\]"  # Displayed formulas.
    r"|\\begin\{([\w*]+)\}(?:(?!\\begin\{\1\})[\s\S]){1,2000}?\\end\{\1\}"
    r"|\$[^\s$](?:[^$\n]{0,200}[^\s$])?\$(?!\d)"  # Inline formulas, but not prices.
    r"|\n[ \t]*(?:[][(){};,]+|end|\}? ?else ?[:{]?|(?:break|continue|pass|return);?)[ \t]*$",
    re.MULTILINE,
)


def without_notation(text: str) -> str:
    """Return a text without formulas, blocks of code, and lines that only structure code."""
    prose = _NOTATION.sub(lambda match: "\n" if match[0][0] == "\n" else "", f"\n{text}")
    return prose[1:]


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


def ngram_fractions(words: "Words") -> dict[str, float]:
    """Return the fractions of a text's characters that lie in repeated word n-grams.

    ``top_<n>gram_fraction`` counts the most frequent 2-, 3- or 4-gram (Gopher's limits: 0.20, 0.18
    and 0.16). ``repeated_<n>gram_fraction`` counts all 5- or 10-grams that occur more than once
    (limits: 0.15 and 0.10).
    """
    from nextscale.operators.text.words import count_repeated_characters  # This imports Numba.

    num_characters = max(1, int(words.lengths.sum()))
    names = {n: f"top_{n}gram_fraction" for n in TOP}
    names |= {n: f"repeated_{n}gram_fraction" for n in REPEATED}
    return {
        name: count_repeated_characters(words.hashes, words.lengths, n, n in TOP) / num_characters
        for n, name in names.items()
    }
