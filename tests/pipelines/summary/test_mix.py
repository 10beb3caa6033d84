"""A share is only marked if its difference is both large and beyond chance."""

import numpy as np
import pytest

from nextscale.pipelines.summary.mix import VALIDATION, Share


@pytest.mark.parametrize(
    ("kind", "asked", "packed", "num_documents", "is_off"),
    [
        ("task", 0.1, 57 / 115, 115, True),
        ("task", 0.1, 0.4, 5, False),
        ("task", 0.1, 0.11, 10**6, False),
        ("task", 0.1, 0.13, 10**4, True),
        ("task", 0.1, 0.0, 100, True),
        ("task", None, 0.5, 1000, False),
        ("caption style", 0.0, 0.001, 10**6, False),
        ("caption style", 0.0, 0.2, 100, True),
        (VALIDATION, 1e-4, 0.0, 1000, False),
        (VALIDATION, 1e-4, 3e-4, 10**6, True),
    ],
)
def test_only_a_large_and_unlikely_difference_is_off(kind, asked, packed, num_documents, is_off):
    assert Share("", kind, "", asked, packed, num_documents).is_off == is_off


@pytest.mark.parametrize("num_documents", [3, 30, 300, 3000])
def test_chance_almost_never_marks_a_share(num_documents):
    counts = np.random.default_rng(0).binomial(num_documents, 0.1, 5000)
    shares = (Share("", "task", "", 0.1, count / num_documents, num_documents) for count in counts)
    assert sum(share.is_off for share in shares) <= 2
