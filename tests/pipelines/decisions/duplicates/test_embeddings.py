"""Semantic pairs: recall, and crowds of similar images."""

import sys

import numpy as np
import pyarrow as pa
import pytest

from nextscale.infra.config import build
from nextscale.infra.errors import ConfigError
from nextscale.pipelines.decisions.duplicates import embeddings
from nextscale.pipelines.decisions.duplicates.embeddings import (
    MAX_PAIRS,
    EmbeddingSearch,
    Semantic,
    import_faiss,
    train_centroids,
)
from tests.pipelines.decisions.duplicates.example_rows import link_rows, to_pair_set

ROUNDING = 1e-5


@pytest.fixture(scope="module")
def vectors():
    """Copies of 750 images of 15 topics, with different amounts of noise."""
    rng = np.random.default_rng(0)
    topics = rng.normal(size=(15, 48))
    images = topics[rng.integers(0, 15, 750)] + 0.8 * rng.normal(size=(750, 48))
    copies = images[rng.integers(0, 750, 3_000)]
    noisy = copies + rng.uniform(0.05, 0.7, (3_000, 1)) * rng.normal(size=copies.shape)
    return noisy.astype(np.float16)


def to_keys(vectors):
    return pa.chunked_array([[vector.tobytes() for vector in vectors.astype(np.float16)]])


def find_pairs(vectors, semantic):
    """Return the pairs of rows that their clusters connect, and that their linked set confirms."""
    search = EmbeddingSearch(semantic)
    keys = to_keys(vectors)
    clusters = np.zeros((len(keys), 1), np.int64)
    num_clusters = semantic.count_clusters(len(vectors))
    if num_clusters > 1:
        clusters = search.find_clusters(keys, train_centroids(keys, num_clusters))
    columns = {"clusters": clusters.tolist(), "content": range(len(keys))}
    linked_sets = link_rows(search, keys, is_query=[True] * len(keys), **columns)
    return to_pair_set(search.find_pairs(keys, linked_sets))


def compare_all(vectors, threshold):
    units = vectors.astype(np.float64)
    units /= np.linalg.norm(units, axis=1, keepdims=True)
    return to_pair_set(np.argwhere(units @ units.T >= threshold).T)


def test_few_rows_are_compared_exactly(vectors):
    pairs = find_pairs(vectors, Semantic(threshold=0.9))
    # Pairs within `ROUNDING` of the threshold may be found or not.
    assert compare_all(vectors, 0.9 + ROUNDING) <= pairs
    assert pairs <= compare_all(vectors, 0.9 - ROUNDING)
    # The comparisons above are not trivially true.
    assert len(pairs) > 1_000


@pytest.mark.parametrize("threshold", [0.85, 0.95])
def test_the_clustered_search_finds_at_least_98_percent_of_the_pairs(
    vectors, monkeypatch, threshold
):
    monkeypatch.setattr(embeddings, "EXACT_ROWS", 6)  # Linked sets are then clustered, too.
    monkeypatch.setattr(embeddings, "REGION_CLUSTERS", 16)  # The 128 clusters have 8 regions.
    pairs = find_pairs(vectors, Semantic(threshold=threshold))
    assert pairs <= compare_all(vectors, threshold - ROUNDING)
    expected = compare_all(vectors, threshold + ROUNDING)
    assert len(pairs & expected) >= 0.98 * len(expected)

    # Searching only the nearest cluster finds fewer pairs.
    assert len(find_pairs(vectors, Semantic(threshold=threshold, probes=1))) < len(pairs)


def test_a_crowd_of_similar_images_costs_linear_time(monkeypatch):
    monkeypatch.setattr(embeddings, "MATRIX_ROWS", 100)
    crowd = (1 + 0.1 * np.random.default_rng(0).normal(size=(2_000, 16))).astype(np.float16)
    # The sizes of the masks that `np.nonzero` receives measure the work of the search.
    nonzero = np.nonzero
    sizes = []
    monkeypatch.setattr(np, "nonzero", lambda mask: sizes.append(mask.size) or nonzero(mask))
    pairs = find_pairs(crowd, Semantic(threshold=0.9))
    # Comparing all rows with each other would take 2,000 comparisons per row.
    assert sum(sizes) < 250 * len(crowd)
    # All rows are paired with the first, so it remains as the only one.
    assert pairs >= {(a, b) for b in range(2_000) for a in range(min(b, MAX_PAIRS))}
    assert len(pairs) <= MAX_PAIRS * len(crowd)


def test_invalid_settings_and_a_missing_faiss_are_reported(monkeypatch):
    with pytest.raises(ValueError, match=r"threshold is 0\.3: use 0\.5 to 1"):
        Semantic(threshold=0.3)
    with pytest.raises(ValueError, match="probes is 0"):
        Semantic(probes=0)
    with pytest.raises(ConfigError, match="unknown key `treshold`: did you mean `threshold`"):
        build(Semantic, {"treshold": 0.9})
    # A None in sys.modules makes the import fail.
    monkeypatch.setitem(sys.modules, "faiss", None)
    with pytest.raises(ConfigError, match=r"need faiss: .*pip install .*\[semantic\]'"):
        import_faiss()
