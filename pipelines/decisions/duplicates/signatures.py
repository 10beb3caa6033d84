"""Find pairs of texts with similar MinHash signatures, without comparing all with all.

A signature is divided into bands. Texts that agree on all values of a band are compared, so a pair
of similarity s is compared with probability 1 - (1 - s^r)^b, for b bands of r values (J. Leskovec,
A. Rajaraman, J. Ullman, "Mining of Massive Datasets", section 3.4). The threshold determines r: at
0.8, there are 16 bands of 7 values. FineWeb uses 14 of 8, but does not compare the signatures.

The index only contains a hash of each band. A text is compared with the `LEADERS` preferred texts
that agree on the band, so that thousands of copies cost linear time.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.errors import ConfigError
from nextscale.operators.text.minhash import VALUES
from nextscale.pipelines.decisions.duplicates.buckets import (
    NO_PAIRS,
    Hashes,
    Integers,
    Search,
    count_equal,
    mix,
    to_array,
    to_slots,
)

RECALL = 0.97  # minimum share of pairs at the threshold that agree on a band
LEADERS = 16


@dataclass(frozen=True, kw_only=True)
class NearText:
    """Texts that differ in few words, found by their MinHash signatures."""

    # Minimum Jaccard similarity of the word 5-grams. At 0.8, one word in 45 may differ.
    threshold: float = 0.8

    def __post_init__(self) -> None:
        if not 0.5 <= self.threshold <= 1:
            raise ConfigError(f"threshold is {self.threshold}: use a similarity between 0.5 and 1")

    @property
    def band_values(self) -> int:
        """The highest number of values per band that finds enough pairs at the threshold."""
        sizes = range(1, VALUES + 1)
        missed = {r: (1 - self.threshold**r) ** (VALUES // r) for r in sizes}
        return max(r for r in sizes if missed[r] <= 1 - RECALL)

    @property
    def min_equal(self) -> float:
        """Equal values of a pair: two standard errors below the threshold, which misses few."""
        variance = VALUES * self.threshold * (1 - self.threshold)
        return VALUES * self.threshold - 2 * variance**0.5


@dataclass(frozen=True)
class SignatureSearch(Search):
    """The search for similar texts. It links all texts that agree on a band."""

    near_text: NearText

    def create_entries(self, members: pa.Table) -> pa.Table:
        return pa.concat_tables(
            pa.table({"slot": to_slots(buckets), "row": members["row"], "bucket": buckets})
            for buckets in self._hash_bands(to_array(members["key"], np.uint16))
        )

    def find_pairs(self, keys: pa.Array, components: Integers) -> Integers:
        signatures, candidates = to_array(keys, np.uint16), np.empty(0, np.int64)
        for buckets in self._hash_bands(signatures):
            order = np.argsort(buckets, kind="stable")
            sizes = count_equal(buckets[order])
            rows, starts = np.arange(len(keys)), np.repeat(np.cumsum(sizes) - sizes, sizes)
            numbers = [candidates]
            for leader in range(LEADERS):
                rows = rows[rows > starts[rows] + leader]
                numbers.append(order[starts[rows] + leader] * len(keys) + order[rows])
            candidates = np.unique(np.concatenate(numbers))  # most pairs agree on several bands
        pairs = [NO_PAIRS]
        for start in range(0, len(candidates), len(keys)):
            batch = np.stack(np.divmod(candidates[start : start + len(keys)], len(keys)))
            num_equal = (signatures[batch[0]] == signatures[batch[1]]).sum(axis=1)
            pairs.append(batch[:, num_equal >= self.near_text.min_equal])
        return np.concatenate(pairs, axis=1)

    def _hash_bands(self, signatures: NDArray[np.uint16]) -> Iterator[Hashes]:
        """Yield a hash [n] for each band of the signatures [n, `VALUES`]."""
        size, factors = self.near_text.band_values, mix(np.arange(1, VALUES + 1)) | np.uint64(1)
        for band in range(VALUES // size):
            values = slice(band * size, (band + 1) * size)
            yield mix(signatures[:, values] @ factors[values] + np.uint64(band))
