"""Find pairs of texts with similar MinHash signatures, without comparing all with all.

A signature is divided into bands. Texts that agree on all values of a band are compared, so a pair
of similarity s is compared with probability 1 - (1 - s^r)^b, for b bands of r values (J. Leskovec,
A. Rajaraman, J. Ullman, "Mining of Massive Datasets", section 3.4). The threshold determines r: at
0.8, there are 16 bands of 7 values. FineWeb uses 14 of 8, but does not compare the signatures.

An entry only contains a hash of each band. A text is compared with the `LEADERS` preferred texts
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

RECALL = 0.97  # At least this fraction of the pairs at the threshold must agree on a band.
LEADERS = 16  # A text is compared with this many of the most preferred texts in its bucket.


@dataclass(frozen=True, kw_only=True)
class NearText:
    """Fuzzy deduplication: finds texts that differ in few words by their MinHash signatures."""

    # Minimum Jaccard similarity between the word 5-grams of duplicates, from 0.5 to 1. At 0.8, one
    # word in 45 may differ.
    threshold: float = 0.8

    def __post_init__(self) -> None:
        if not 0.5 <= self.threshold <= 1:
            raise ConfigError(f"threshold is {self.threshold}: use a similarity between 0.5 and 1")

    @property
    def band_values(self) -> int:
        """The largest number of MinHash values per LSH band that still reaches `RECALL`."""
        sizes = range(1, VALUES + 1)
        # Two texts at the threshold agree on a band with the probability threshold**size. The pair
        # is missed if it agrees on none of the VALUES // size bands.
        miss_rates = {size: (1 - self.threshold**size) ** (VALUES // size) for size in sizes}
        return max(size for size in sizes if miss_rates[size] <= 1 - RECALL)

    @property
    def min_equal(self) -> float:
        """How many MinHash values two texts must share to count as duplicates.

        This is two standard deviations below the expected count at the threshold, so that few true
        pairs are missed.
        """
        variance = VALUES * self.threshold * (1 - self.threshold)
        return VALUES * self.threshold - 2 * variance**0.5


@dataclass(frozen=True)
class SignatureSearch(Search):
    """The search for similar texts. It links all texts that agree on a band."""

    near_text: NearText

    def create_entries(self, rows: pa.Table) -> pa.Table:
        """Return one entry for each band of each MinHash signature.

        ``rows`` has the signatures in its column ``key``. An entry's ``bucket`` is the band's
        hash, and its ``slot`` is a shorter hash that assigns the entry to a task.
        """
        return pa.concat_tables(
            pa.table({"slot": to_slots(buckets), "row": rows["row"], "bucket": buckets})
            for buckets in self._hash_bands(to_array(rows["key"], np.uint16))
        )

    def sort_keys(self, rows: pa.Table) -> Hashes:
        """Return the first MinHash values as one number. Similar texts mostly share the first."""
        signatures = to_array(rows["key"], np.uint16)
        return signatures[:, :4].copy().view(">u8")[:, 0].astype(np.uint64)

    def find_pairs(self, keys: pa.Array, linked_sets: Integers) -> Integers:
        """Return the index pairs [2, pairs] of signatures that share a band and enough values.

        ``keys`` are the MinHash signatures. Only other kinds of search need ``linked_sets``.
        """
        signatures = to_array(keys, np.uint16)

        # The candidate pair (a, b) is encoded as a * len(keys) + b.
        candidates = np.empty(0, np.int64)
        for buckets in self._hash_bands(signatures):
            order = np.argsort(buckets, kind="stable")  # Preferred texts lead their bucket.
            sizes = count_equal(buckets[order])
            bucket_starts = np.repeat(np.cumsum(sizes) - sizes, sizes)
            # To keep the cost linear, only the first `LEADERS` texts of a bucket are paired with
            # the texts that follow them. Leaders and followers are positions in `order`.
            followers = np.arange(len(keys))
            encoded = [candidates]
            for rank in range(LEADERS):
                followers = followers[followers > bucket_starts[followers] + rank]
                leaders = bucket_starts[followers] + rank
                encoded.append(order[leaders] * len(keys) + order[followers])
            candidates = np.unique(np.concatenate(encoded))  # Most pairs agree on several bands.

        # Whole signatures are compared in batches, which bounds the memory.
        pairs = [NO_PAIRS]
        for start in range(0, len(candidates), len(keys)):
            batch = np.stack(np.divmod(candidates[start : start + len(keys)], len(keys)))
            num_equal = (signatures[batch[0]] == signatures[batch[1]]).sum(axis=1)
            pairs.append(batch[:, num_equal >= self.near_text.min_equal])
        return np.concatenate(pairs, axis=1)

    def _hash_bands(self, signatures: NDArray[np.uint16]) -> Iterator[Hashes]:
        """Yield a hash [n] for each band of the signatures [n, `VALUES`].

        A band is a range of consecutive MinHash values, as in locality-sensitive hashing (LSH).
        """
        size = self.near_text.band_values
        factors = mix(np.arange(1, VALUES + 1)) | np.uint64(1)  # Pseudorandom odd multipliers.
        for band in range(VALUES // size):
            values = slice(band * size, (band + 1) * size)
            yield mix(signatures[:, values] @ factors[values] + np.uint64(band))
