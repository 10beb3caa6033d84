"""Find all pairs of 64-bit hashes within a Hamming radius, without comparing all with all.

If hashes are divided into B bands, two hashes at distance <= r agree on at least B - r bands. Each
choice of B - r bands is a mask, and hashes are compared if they agree on its bits (G. Manku,
A. Jain, A. Das Sarma, "Detecting near-duplicates for web crawling", WWW 2007).

This is used twice. The index has an entry for each of r + 1 bands, whose value selects the slot.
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
    GOLDEN,
    NO_PAIRS,
    Hashes,
    Integers,
    Mask,
    Search,
    count_equal,
    find_components,
    find_shared_buckets,
    link_all,
    mix,
    to_slots,
)

BITS = 64
REACH = 512
MAX_EXTRA_BANDS = 4  # more than the radius; 8 bands give 70 masks at radius 4
INFORMATION = 0.8  # assumed per bit, because those of images are neither uniform nor independent


@dataclass(frozen=True)
class HashSearch(Search):
    """The search for hashes that differ in at most ``radius`` bits."""

    radius: int

    @property
    def other_bits(self) -> int:
        """The bits of a hash outside of a band of the index."""
        return BITS - BITS // (self.radius + 1)

    def create_entries(self, members: pa.Table) -> pa.Table:
        hashes, tables = members["key"].to_numpy().astype(np.uint64), []
        for band in range(self.radius + 1):
            # The band becomes the first bits, and distances stay the same.
            shift = band * (BITS - self.other_bits)
            rotated = hashes << np.uint64(shift) | hashes >> np.uint64(-shift % BITS)
            slots = to_slots(mix(rotated >> np.uint64(self.other_bits)) + np.uint64(band))
            bands = np.full(len(hashes), band, np.uint8)
            columns = {"slot": slots, "row": members["row"], "band": bands, "hash": rotated}
            tables.append(pa.table(columns))
        return pa.concat_tables(tables)

    def link(self, entries: pa.Table, is_new: Mask) -> Integers:
        hashes, bands = entries["hash"].to_numpy(), entries["band"].to_numpy()
        slot_sizes = np.bincount(entries["slot"].to_numpy()).astype(np.float64)
        num_neighbours = (slot_sizes**2).sum() / len(hashes) * is_new.mean()
        band_mask = np.uint64((1 << BITS) - (1 << self.other_bits))
        masks = choose_masks(self.other_bits, self.radius, num_neighbours)
        links = [NO_PAIRS]
        for band in range(self.radius + 1):
            rows = np.flatnonzero(bands == band)
            own, is_own_new = hashes[rows], is_new[rows]
            links += [rows[self._link(own, band_mask | mask, is_own_new)] for mask in masks]
        return np.concatenate(links, axis=1)

    def _link(self, hashes: Hashes, mask: np.uint64, is_new: Mask) -> Integers:
        """Link the hashes that agree on a mask: if they are similar, or if there are too many."""
        buckets = hashes & mask
        buckets *= GOLDEN
        rows, sizes = find_shared_buckets(buckets, is_new)
        is_crowded = np.repeat(sizes > REACH, sizes)
        crowds = link_all(rows[is_crowded], sizes[sizes > REACH])
        rows = rows[~is_crowded]
        pairs = rows[compare(hashes[rows], sizes[sizes <= REACH], self.radius)]
        return find_components(np.hstack([crowds, pairs[:, is_new[pairs].any(axis=0)]]))

    def find_pairs(self, keys: pa.Array, components: Integers) -> Integers:
        hashes, pairs = keys.to_numpy().astype(np.uint64), NO_PAIRS
        _, numbers, sizes = np.unique(components, return_inverse=True, return_counts=True)
        is_large = sizes[numbers] > REACH
        for is_chosen, masks in (
            (~is_large, [np.uint64(0)]),
            (is_large, create_masks(BITS, self.radius + 2, self.radius)),
        ):
            rows = np.flatnonzero(is_chosen)
            for mask in masks if len(rows) else ():
                rows = rows[np.lexsort((hashes[rows], hashes[rows] & mask, components[rows]))]
                sizes = count_equal(components[rows], hashes[rows] & mask)
                pairs = np.hstack([pairs, rows[compare(hashes[rows], sizes, self.radius)]])
                pairs = np.stack(np.divmod(np.unique(pairs[0] * len(keys) + pairs[1]), len(keys)))
        return pairs


def create_masks(num_bits: int, num_bands: int, radius: int) -> list[np.uint64]:
    """Return the masks of all choices of ``num_bands - radius`` bands of the lowest bits."""
    edges = [round(number * num_bits / num_bands) for number in range(num_bands + 1)]
    bands = [(1 << high) - (1 << low) for low, high in itertools.pairwise(edges)]
    return [np.uint64(sum(chosen)) for chosen in itertools.combinations(bands, num_bands - radius)]


def choose_masks(num_bits: int, radius: int, num_neighbours: float) -> list[np.uint64]:
    """Return the cheapest masks for hashes that would be compared with ``num_neighbours`` others.

    More bands give longer masks, which means fewer comparisons but more sorting.
    """

    def cost(num_bands: int) -> float:
        width = num_bits * (num_bands - radius) / num_bands
        num_compared = num_neighbours / 2 ** (INFORMATION * width) / 2
        return float(math.comb(num_bands, radius) * (1 + num_compared))

    num_bands = min(range(radius + 1, radius + 1 + MAX_EXTRA_BANDS), key=cost)
    return create_masks(num_bits, num_bands, radius)


def compare(hashes: Hashes, sizes: Integers, radius: int) -> Integers:
    """Return the positions [2, n] of similar hashes in consecutive buckets of these sizes.

    A hash is paired with itself if more than `REACH` follow it in its bucket.
    """
    rows, ends = np.arange(len(hashes)), np.repeat(np.cumsum(sizes), sizes)
    crowded = rows[ends - rows - 1 > REACH]
    pairs = [np.stack([crowded, crowded])]
    for distance in range(1, min(REACH + 1, sizes.max(initial=0))):
        rows = rows[rows + distance < ends[rows]]
        num_different = np.bitwise_count(hashes[rows] ^ hashes[rows + distance])
        similar = rows[num_different <= radius]
        pairs.append(np.stack([similar, similar + distance]))
        rows = rows[num_different > 0]  # an equal hash is compared with the remaining ones
    return np.concatenate(pairs, axis=1)
