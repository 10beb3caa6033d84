"""Gopher's repetition measures against their definitions, spelt out."""

import re
from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nextscale.operators.text import repetition
from nextscale.operators.text.repetition import REPEATED, TOP, line_fractions
from nextscale.operators.text.words import split_words

WORDS = st.lists(st.sampled_from(["a", "bb", "ccc", "dddd", "ee"]), min_size=1, max_size=40)


def ngram_fractions(words: list[str]) -> dict[str, float]:
    return repetition.ngram_fractions(split_words(" ".join(words)))


@settings(max_examples=200, deadline=None)
@given(text=st.text(st.sampled_from("a1_²٣é .\n\x1c\x85\u3000") | st.characters(codec="utf-8")))
def test_words_are_those_of_python(text):
    words, expected_words = split_words(text), text.split()
    assert words.lengths.tolist() == list(map(len, expected_words))
    assert len(set(words.hashes)) == len(set(expected_words))
    assert words.num_with_letters == sum(bool(re.search(r"[^\W\d_]", w)) for w in expected_words)
    assert words.num_alphanumeric == len(re.sub(r"[\W_]", "", text))


def covered(words: list[str], n: int, chosen: set[tuple[str, ...]]) -> float:
    inside = set()
    for i in range(len(words) - n + 1):
        if tuple(words[i : i + n]) in chosen:
            inside |= set(range(i, i + n))
    return sum(len(words[i]) for i in inside) / sum(map(len, words))


def expected(words: list[str]) -> dict[str, float]:
    shares = {}
    for n in (*TOP, *REPEATED):
        counts = Counter(tuple(words[i : i + n]) for i in range(len(words) - n + 1))
        max_count = max(counts.values(), default=0)
        repeated = {run for run, count in counts.items() if count > 1}
        if n in REPEATED:
            shares[f"repeated_{n}gram_fraction"] = covered(words, n, repeated)
            continue
        top = [run for run in repeated if counts[run] == max_count]
        longest = max((sum(map(len, run)) for run in top), default=0)
        coverages = [covered(words, n, {run}) for run in top if sum(map(len, run)) == longest]
        shares[f"top_{n}gram_fraction"] = max(coverages, default=0.0), min(coverages, default=0.0)
    return shares


@settings(max_examples=300, deadline=None)
@given(words=WORDS)
def test_ngram_fractions_match_their_definition(words: list[str]) -> None:
    """`expected` computes the same fractions by directly counting the n-grams."""
    reference = expected(words)
    for name, share in ngram_fractions(words).items():
        # Any of several equally frequent and equally long n-grams may be chosen.
        if isinstance(reference[name], tuple):
            high, low = reference[name]
            assert low - 1e-12 <= share <= high + 1e-12, name
        else:
            assert share == pytest.approx(reference[name]), name


def test_ngram_fractions_are_zero_without_repetition_and_one_for_spam() -> None:
    assert set(ngram_fractions("all of these words stand here just once".split()).values()) == {0.0}
    assert set(ngram_fractions(["spam"] * 30).values()) == {1.0}
    assert (
        ngram_fractions([]) == ngram_fractions(["one"]) == dict.fromkeys(ngram_fractions([]), 0.0)
    )
    # The repeated words have 2 x 10 x 2 = 40 characters, and "x" adds one more.
    ten_words = [f"w{i}" for i in range(10)]
    fractions = ngram_fractions([*ten_words, "x", *ten_words])
    assert (
        fractions["repeated_10gram_fraction"]
        == fractions["repeated_5gram_fraction"]
        == pytest.approx(40 / 41)
    )


def test_repeated_lines_are_counted_as_a_fraction_of_lines_and_of_characters() -> None:
    # Two of the four lines are repeats, and they have two of the five characters.
    assert line_fractions(["a", "bb", "a", "a"]) == (0.5, pytest.approx(2 / 5))
    assert line_fractions(["a", "b"]) == (0.0, 0.0)
    assert line_fractions([]) == (0.0, 0.0)


@pytest.mark.parametrize(
    ("text", "prose"),
    [
        ("}\nend\n  else:\nthe end", "\n\n\nthe end"),
        ("```\ncode\n```\nA\n  ```py\nb\n ``` c", "\nA\n c"),
        ("a ```\nb\n```", "a ```\nb\n```"),
        ("$x$ costs $5 or $6\n$$y\nz$$\\[w\\]", " costs $5 or $6\n"),
    ],
)
def test_notation_is_removed_from_any_line_and_leaves_the_line_breaks(text, prose):
    assert repetition.without_notation(text) == prose
