"""Pairs of similar texts: recall, precision, and crowds of copies."""

import itertools
import random

import numpy as np
import pyarrow as pa
import pytest

from nextscale.operators.text.minhash import VALUES
from nextscale.operators.text.minhash_signature import sign
from nextscale.pipelines.decisions.duplicates.signatures import LEADERS, NearText, SignatureSearch
from tests.operators.text.example_texts import ngrams
from tests.pipelines.decisions.duplicates.example_rows import link_rows, to_pair_set


def search(keys):
    """Return the pairs among signatures, as the first positions of each in ``keys``."""
    search = SignatureSearch(NearText())
    linked_sets = link_rows(search, keys)
    first = np.unique([*map(keys.index, keys)])
    pairs = to_pair_set(first[search.find_pairs(pa.array(keys).take(first), linked_sets[first])])
    assert all(linked_sets[a] == linked_sets[b] for a, b in pairs)
    return pairs


def test_similar_texts_are_found_with_high_recall_and_precision():
    """The reference is the exact Jaccard similarity between the five versions of each text."""
    rng = random.Random(3)
    vocabulary = [f"{number:x}" for number in range(5000)]
    texts = []
    for _ in range(250):
        words = rng.choices(vocabulary, k=rng.choice([60, 200, 600]))
        # Each version replaces this share of the words.
        for rate in (0.0, 0.005, 0.01, 0.02, 0.04):
            texts.append([rng.choice(vocabulary) if rng.random() < rate else w for w in words])
    keys = [sign(" ".join(text), VALUES) for text in texts]
    pairs = search(keys)
    first_rows = [keys.index(key) for key in keys]  # Equal signatures are one node.
    similarities = {}
    for first in range(0, len(texts), 5):
        for a, b in itertools.combinations(range(first, first + 5), 2):
            ngrams_a = ngrams(texts[a])
            ngrams_b = ngrams(texts[b])
            similarities[a, b] = len(ngrams_a & ngrams_b) / len(ngrams_a | ngrams_b)

    def found_share(low, high):
        """Return the share of pairs that are found, among those with a similarity in a range."""
        pairs_in_range = [pair for pair, value in similarities.items() if low <= value < high]
        assert len(pairs_in_range) > 100
        nodes = [sorted([first_rows[a], first_rows[b]]) for a, b in pairs_in_range]
        return np.mean([a == b or (a, b) in pairs for a, b in nodes])

    # Only versions of the same text are paired. The default threshold is 0.8.
    assert pairs <= similarities.keys()
    assert found_share(0.9, 1) > 0.99
    assert found_share(0.8, 0.9) > 0.95
    assert found_share(0.6, 0.7) < 0.15
    assert found_share(0, 0.6) < 0.001


@pytest.mark.parametrize("threshold", [0.5, 0.7, 0.8, 0.95, 1.0])
def test_bands_find_most_pairs_at_the_threshold(threshold):
    near_text = NearText(threshold=threshold)
    band_size = near_text.band_values
    # This is the probability that two texts at the threshold agree on at least one band.
    assert 1 - (1 - threshold**band_size) ** (VALUES // band_size) >= 0.97
    # These are the largest bands that reach this probability. A signature has 112 values.
    assert band_size == {0.5: 3, 0.7: 5, 0.8: 7, 0.95: 16, 1.0: 112}[threshold]
    with pytest.raises(ValueError, match=r"threshold is 0\.4"):
        NearText(threshold=0.4)


def test_a_crowd_of_similar_texts_costs_linear_time():
    rng = np.random.default_rng(1)
    rows = rng.integers(0, 1 << 16, (900, VALUES), np.uint16)
    # The last 800 signatures are near copies of each other.
    rows[100:, 8:] = np.where(rng.random((800, VALUES - 8)) < 0.97, rows[0, 8:], rows[100:, 8:])
    rows[100:, :8] = 7
    rows[100:, 8] = range(800)  # This makes all copies distinct.
    keys = [row.tobytes() for row in rows]
    pairs = search(keys)
    # Every copy is similar to the first one, although a band has at most 16 pairs per row.
    assert {(100, row) for row in range(101, 900)} <= pairs
    # The limit is a quarter of `LEADERS` pairs for each copy in each of the 16 bands.
    assert len(pairs) <= 800 * LEADERS * 16 / 4
