import pytest

from nextscale.pipelines.decisions.duplicates import find
from tests.pipelines.decisions.duplicates.example_rows import same_image


@pytest.fixture
def comparisons(monkeypatch):
    """The pairs of thumbnails that the search for crops compares."""
    pairs = []

    def compare(thumbnail, others):
        pairs.extend((thumbnail, other) for other in others)
        return same_image(thumbnail, others)

    monkeypatch.setattr(find, "crop_differences", compare)
    return pairs
