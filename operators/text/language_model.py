"""The classifier of py3langid, with its loop over the bytes of a text compiled by Numba.

Compiled libraries are no replacement: fastText and CLD2 are no longer maintained, and misjudge more
short texts (see benchmarks/curation.md). A private method is overridden, so the version is pinned.
"""

from functools import cached_property
from typing import Any

import numba
import numpy as np
from numpy.typing import NDArray
from py3langid.langid import LanguageIdentifier


class CompiledIdentifier(LanguageIdentifier):
    """A `LanguageIdentifier` with the same results. It needs ``norm_probs``."""

    @cached_property
    def _automaton(self) -> tuple[NDArray[Any], NDArray[Any], NDArray[Any]]:
        return np.asarray(self.tk_nextmove), np.asarray(self.tk_row), np.asarray(self.tk_output)

    @cached_property
    def _weights(self) -> NDArray[np.float32]:
        """The weights [features, languages]. The library converts float16 for each text."""
        return np.asarray(self.nb_ptc, np.float32)

    def _raw_score(self, text: bytes) -> NDArray[np.float32]:
        data = np.frombuffer(text, np.uint8)
        features, counts = _count_features(data, *self._automaton, len(self._weights))
        if not len(features):
            return np.zeros(len(self.nb_classes), np.float32)
        weights = self._weights.take(features, axis=0)  # Indexing would be slower.
        scores: NDArray[np.float32] = np.log1p(counts) @ weights + self.nb_pc
        return scores


@numba.njit(cache=True)
def _count_features(
    data: NDArray[np.uint8],
    moves: NDArray[Any],
    rows: NDArray[Any],
    feature_of_state: NDArray[Any],
    num_features: int,
) -> tuple[NDArray[np.int64], NDArray[np.float32]]:
    """Return the features of a text and their counts, in the order of their first occurrence.

    This is the library's order, which decides the last bits of their sum.
    """
    features = np.empty(len(data), np.int64)
    counts = np.zeros(num_features, np.uint16)  # Callers pass at most 2,000 characters.
    num_found = 0
    state = np.int64(0)
    for byte in data:
        state = np.int64(moves[(np.int64(rows[state]) << 8) + byte])
        feature = feature_of_state[state]
        if feature < 0:
            continue
        if not counts[feature]:
            features[num_found] = feature
            num_found += 1
        counts[feature] += 1
    return features[:num_found], counts[features[:num_found]].astype(np.float32)
