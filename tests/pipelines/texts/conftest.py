"""The modality's readers are tested with the fixtures of all sources."""

from tests.pipelines.sources.conftest import fetched, index, jpegs, kinds, samples_of, workspace

__all__ = ["fetched", "index", "jpegs", "kinds", "samples_of", "workspace"]
