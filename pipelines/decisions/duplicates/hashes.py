"""Find all pairs of 64-bit hashes within a Hamming radius, without comparing all with all.

If hashes are divided into B bands, two hashes at distance <= r agree on at least B - r bands. Each
choice of B - r bands is a mask, and hashes are compared if they agree on its bits (G. Manku,
A. Jain, A. Das Sarma, "Detecting near-duplicates for web crawling", WWW 2007).

This is used twice. A hash has an entry for each of r + 1 bands, whose value selects the slot.
A task then divides the other bits into as many bands as its number of hashes needs.

If more than `REACH` connected hashes agree on a mask (thousands of nearly blank images), each is
compared with the next `REACH` in the order of the other bits, so that the cost stays linear. Only
then can a pair be missed.
"""

import itertools
import math
from dataclasses import dataclass

import numpy as np
import pyarrow as pa

from nextscale.pipelines.decisions.duplicates.buckets import (
    NO_PAIRS,
    Hashes,
    Integers,
    Search,
    count_equal,
    find_linked_sets,
    find_shared_buckets,
    link_all,
    mix,
    to_slots,
)

BITS = 64
REACH = 512  # A hash is compared with at most this many following hashes in its bucket.
# The number of bands exceeds the radius by at most this. At radius 4, 8 bands give 70 masks.
MAX_EXTRA_BANDS = 4
# The assumed entropy of a hash bit. Bits of image hashes are neither uniform nor independent.
ENTROPY_PER_BIT = 0.8


@dataclass(frozen=True)
class HashSearch(Search):
    """The search for hashes that differ in at most ``radius`` bits."""

    radius: int

    @property
    def other_bits(self) -> int:
        """The number of hash bits outside of the one band by which an entry is indexed."""
        return BITS - BITS // (self.radius + 1)

    def create_entries(self, rows: pa.Table) -> pa.Table:
        """Return ``radius + 1`` entries per hash, one for each band of its bits.

        A band is a range of consecutive bits. Two hashes within the radius agree on at least one
        band. Their entries for it get the same ``slot``, a 16-bit hash that assigns them to a task.
        """
        hashes = rows["key"].to_numpy().astype(np.uint64)
        band_bits = BITS - self.other_bits
        tables = []
        for band in range(self.radius + 1):
            # Rotating the band into the highest bits preserves Hamming distances.
            shift = band * band_bits
            rotated = (hashes << np.uint64(shift)) | (hashes >> np.uint64(-shift % BITS))
            band_values = rotated >> np.uint64(self.other_bits)
            slots = to_slots(mix(band_values) + np.uint64(band))
            bands = np.full(len(hashes), band, np.uint8)
            columns = {"slot": slots, "row": rows["row"], "band": bands, "hash": rotated}
            tables.append(pa.table(columns))
        return pa.concat_tables(tables)

    def sort_keys(self, rows: pa.Table) -> Hashes:
        return np.asarray(rows["key"].to_numpy(), np.uint64)

    def link(self, entries: pa.Table) -> Integers:
        """Return index pairs [2, links] that connect the hashes within the radius.

        Each entry's hash is rotated so that one band of its bits is highest. Entries are only
        compared if they agree on this band, and on one of several masks over the other bits.
        """
        hashes = entries["hash"].to_numpy()
        bands = entries["band"].to_numpy()

        # A slot is a hash of the band's value. Estimate how many entries share an entry's slot: the
        # more there are, the longer the masks must be to keep the comparisons few.
        slot_sizes = np.bincount(entries["slot"].to_numpy()).astype(np.float64)
        num_neighbours = (slot_sizes**2).sum() / len(hashes)
        band_mask = np.uint64((1 << BITS) - (1 << self.other_bits))
        masks = choose_masks(self.other_bits, self.radius, num_neighbours)

        links = [NO_PAIRS]
        for band in range(self.radius + 1):
            rows = np.flatnonzero(bands == band)
            band_hashes = hashes[rows]
            for mask in masks:
                links.append(rows[self._link_by_mask(band_hashes, band_mask | mask)])
        return np.concatenate(links, axis=1)

    def _link_by_mask(self, hashes: Hashes, mask: np.uint64) -> Integers:
        """Return links [2, links] between similar hashes that agree on the bits of ``mask``.

        In a bucket with more than `REACH` hashes, all are linked without being compared.
        """
        rows, bucket_sizes = find_shared_buckets(hashes & mask)
        is_crowded = np.repeat(bucket_sizes > REACH, bucket_sizes)
        crowded_links = link_all(rows[is_crowded], bucket_sizes[bucket_sizes > REACH])

        rows = rows[~is_crowded]
        pairs = rows[compare(hashes[rows], bucket_sizes[bucket_sizes <= REACH], self.radius)]
        # Reduce the links to one per hash: (its index, the lowest index that it is connected to).
        return find_linked_sets(np.hstack([crowded_links, pairs]))

    def find_pairs(self, keys: pa.Array, linked_sets: Integers) -> Integers:
        """Return the index pairs [2, pairs] of hashes within the radius, in each linked set.

        ``linked_sets`` has each key's set. Hashes are compared within buckets, which share the set
        and the bits of a mask.
        """
        hashes = keys.to_numpy().astype(np.uint64)
        _, set_indices, set_sizes = np.unique(linked_sets, return_inverse=True, return_counts=True)
        is_large = set_sizes[set_indices] > REACH
        # The empty mask compares all pairs of a small set. Large sets are divided into buckets.
        small_set_masks = [np.uint64(0)]
        large_set_masks = create_masks(BITS, num_bands=self.radius + 2, radius=self.radius)

        pairs = NO_PAIRS
        for is_selected, masks in ((~is_large, small_set_masks), (is_large, large_set_masks)):
            rows = np.flatnonzero(is_selected)
            if not len(rows):
                continue
            for mask in masks:
                # Sort by (set, masked bits, hash), so that the rows of each bucket are adjacent.
                rows = rows[np.lexsort((hashes[rows], hashes[rows] & mask, linked_sets[rows]))]
                bucket_sizes = count_equal(linked_sets[rows], hashes[rows] & mask)
                pairs = np.hstack([pairs, rows[compare(hashes[rows], bucket_sizes, self.radius)]])
                pairs = _unique_pairs(pairs, len(keys))
        return pairs


def _unique_pairs(pairs: Integers, num_keys: int) -> Integers:
    """Remove repeated pairs from [2, pairs], by encoding each pair as one integer."""
    encoded = np.unique(pairs[0] * num_keys + pairs[1])
    return np.stack(np.divmod(encoded, num_keys))


def create_masks(num_bits: int, num_bands: int, radius: int) -> list[np.uint64]:
    """Return bit masks such that two hashes within ``radius`` agree on at least one of them.

    The lowest ``num_bits`` are divided into bands, and each mask covers one combination of
    ``num_bands - radius`` bands.
    """
    edges = [round(number * num_bits / num_bands) for number in range(num_bands + 1)]
    bands = [(1 << high) - (1 << low) for low, high in itertools.pairwise(edges)]
    return [np.uint64(sum(chosen)) for chosen in itertools.combinations(bands, num_bands - radius)]


def choose_masks(num_bits: int, radius: int, num_neighbours: float) -> list[np.uint64]:
    """Return the cheapest masks for hashes that would be compared with ``num_neighbours`` others.

    Two hashes are only compared if they agree on the bits of a mask (see `create_masks`). More
    bands (bit ranges) give longer masks and thus fewer comparisons, but also more masks to sort by.
    """

    def cost(num_bands: int) -> float:
        """Estimate the work per hash: one sort and the expected comparisons, for each mask."""
        mask_bits = num_bits * (num_bands - radius) / num_bands
        num_compared = num_neighbours / 2 ** (ENTROPY_PER_BIT * mask_bits) / 2
        return float(math.comb(num_bands, radius) * (1 + num_compared))

    num_bands = min(range(radius + 1, radius + 1 + MAX_EXTRA_BANDS), key=cost)
    return create_masks(num_bits, num_bands, radius)


def compare(hashes: Hashes, sizes: Integers, radius: int) -> Integers:
    """Return the index pairs [2, pairs] of hashes that share a bucket and are within ``radius``.

    ``hashes`` is sorted by bucket, and ``sizes`` has the size of each bucket. Hash i is compared
    with the next `REACH` hashes. If more follow in its bucket, the result includes the marker (i,
    i), which means that pairs may be missing.
    """
    rows = np.arange(len(hashes))
    bucket_ends = np.repeat(np.cumsum(sizes), sizes)
    crowded = rows[bucket_ends - rows - 1 > REACH]
    pairs = [np.stack([crowded, crowded])]

    for offset in range(1, min(REACH + 1, int(sizes.max(initial=0)))):
        rows = rows[rows + offset < bucket_ends[rows]]
        if not len(rows):  # A large bucket of equal hashes is done after one step.
            break
        distances = np.bitwise_count(hashes[rows] ^ hashes[rows + offset])
        similar = rows[distances <= radius]
        pairs.append(np.stack([similar, similar + offset]))
        # Stop comparing a hash once it meets an equal one, which will find the same later matches.
        rows = rows[distances > 0]
    return np.concatenate(pairs, axis=1)
