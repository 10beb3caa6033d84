"""Find all pairs of 64-bit hashes within a Hamming radius, without comparing all with all.

If hashes are divided into B bands, two hashes at distance <= r agree on at least B - r bands. Each
choice of B - r bands is a key: hashes are sorted by these bits and compared if they agree on them.
Every pair is found with at least one key (G. Manku, A. Jain, A. Das Sarma, "Detecting
near-duplicates for web crawling", WWW 2007). More bands give longer keys, which means fewer
comparisons but more sorting. B is chosen with a sample of the hashes, because the bits of image
hashes are neither uniform nor independent.

If more than `REACH` hashes agree on a key (thousands of nearly blank images), each is compared with
the next `REACH` in the order of the other bits, so that the cost stays linear. Only then can a pair
be missed.

If some of the hashes are new, only their buckets are read, and they are compared with the hashes
before and after them.
"""

import io
import itertools
from collections.abc import Iterator
from typing import NamedTuple

import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from numpy.typing import NDArray

from nextscale.infra.store.storage import Storage
from nextscale.pipelines.engine.progress import Progress

BITS = 64
REACH = 512
# Cost of sorting a hash, in comparisons. Measured: 2. It is lower here because only the number of
# comparisons per hash grows with the number of hashes.
KEY_COST = 0.5
MAX_EXTRA_BANDS = 5  # more than the radius; 9 bands give 126 keys of 35 bits at radius 4
SAMPLE_HASHES = 1 << 18
SAMPLE_CROWD = 8  # hashes of the sample that agree on a key, if many of all hashes do
CHUNK_PAIRS = 1 << 21
BYTES_PER_HASH = 64  # for sorting: hashes, keys and the starts of buckets
SLICE_BITS = 12  # a slice is a range of a key's first bits

Hashes = NDArray[np.uint64]
Integers = NDArray[np.int64]


class Key(NamedTuple):
    """A permutation of a hash's bits. Hashes that agree on the first ``width`` bits are compared.

    ``fields`` are (lowest bit, width) in the new order.
    """

    fields: tuple[tuple[int, int], ...]
    width: int

    @property
    def sql(self) -> str:
        """SQL that permutes the bits of column ``key``, as `permute` does."""
        terms, top = [], BITS
        for low, width in self.fields:
            top -= width
            terms.append(f"(((key >> {low}) & {(1 << width) - 1}::UBIGINT) << {top})")
        return " | ".join(terms)

    def permute(self, hashes: Hashes) -> Hashes:
        """Return the hashes with permuted bits. Distances between them stay the same."""
        permuted, top = np.zeros_like(hashes), BITS
        for low, width in self.fields:
            top -= width
            field = (hashes >> np.uint64(low)) & np.uint64((1 << width) - 1)
            permuted |= field << np.uint64(top)
        return permuted

    def restore(self, permuted: Hashes) -> Hashes:
        """Invert `permute`."""
        hashes, top = np.zeros_like(permuted), BITS
        for low, width in self.fields:
            top -= width
            field = (permuted >> np.uint64(top)) & np.uint64((1 << width) - 1)
            hashes |= field << np.uint64(low)
        return hashes


def create_keys(num_bands: int, radius: int) -> list[Key]:
    """Return the keys that start with each choice of ``num_bands - radius`` bands."""
    edges = [round(i * BITS / num_bands) for i in range(num_bands + 1)]
    bands = [(low, high - low) for low, high in itertools.pairwise(edges)]
    keys = []
    for first in itertools.combinations(bands, num_bands - radius):
        rest = [band for band in bands if band not in first]
        keys.append(Key((*first, *rest), sum(width for _, width in first)))
    return keys


def choose_bands(sample: Hashes, total: int, radius: int) -> int:
    """Return the number of bands with the lowest cost for ``total`` hashes like the sample."""
    costs = {}
    for num_bands in range(radius + 1, radius + 1 + MAX_EXTRA_BANDS):
        keys = create_keys(num_bands, radius)
        tested = keys[:: max(1, len(keys) // 8)]
        comparisons = np.mean([_estimate_comparisons(sample, total, key) for key in tested])
        costs[num_bands] = len(keys) * (KEY_COST + float(comparisons))
    return min(costs, key=lambda num_bands: (costs[num_bands], num_bands))


def _estimate_comparisons(sample: Hashes, total: int, key: Key) -> float:
    """Estimate the comparisons per hash with a key."""
    if len(sample) < 2:
        return 0.0
    _, counts = np.unique(key.permute(sample) >> np.uint64(BITS - key.width), return_counts=True)
    pairs = (counts - 1) * (total / len(sample)) / 2
    pairs = np.where(counts > SAMPLE_CROWD, np.minimum(pairs, REACH), pairs)
    return float((counts * pairs).sum() / len(sample))


class SimilarHashes(NamedTuple):
    """Similar hashes ``a`` and ``b`` that agree on a key, and what the search for them took."""

    a: Hashes
    b: Hashes
    num_compared: int
    num_crowded: int  # hashes that were not compared with all others in their bucket


def compare(
    key: Key, permuted: Hashes, radius: int, reach: int = REACH, new: Hashes | None = None
) -> SimilarHashes:
    """Return the pairs within the radius among distinct hashes that agree on the key.

    Each pair contains one of the ``new`` hashes (default: all are new). A crowded hash is also
    returned as a pair with itself. Sorts ``permuted`` in place.
    """
    permuted.sort()
    heads = permuted >> np.uint64(BITS - key.width)
    starts = np.flatnonzero(np.concatenate([[True], heads[1:] != heads[:-1]]))[: len(permuted)]
    sizes = np.diff(np.append(starts, len(permuted)))
    starts, sizes = starts[sizes > 1], sizes[sizes > 1]
    pairs: list[Hashes] = [np.empty((2, 0), np.uint64)]
    is_new = None if new is None else np.isin(permuted, new, assume_unique=True)
    num_compared, num_crowded = 0, 0
    for buckets in _split(sizes):
        rows = _ranges(starts[buckets], sizes[buckets])
        first = rows + 1
        last = np.repeat(starts[buckets] + sizes[buckets], sizes[buckets])
        if is_new is not None:
            first = np.maximum(rows - reach, np.repeat(starts[buckets], sizes[buckets]))
            first, last, rows = first[is_new[rows]], last[is_new[rows]], rows[is_new[rows]]
        is_crowded = last - rows - 1 > reach
        crowded = permuted[rows[is_crowded]]
        pairs.append(np.stack([crowded, crowded]))
        num_crowded += len(crowded)
        counts = np.minimum(last, rows + 1 + reach) - first
        for chunk in _split(counts):
            a = permuted[np.repeat(rows[chunk], counts[chunk])]
            b = permuted[_ranges(first[chunk], counts[chunk])]
            is_near = np.bitwise_count(a ^ b) <= radius
            if is_new is not None:
                is_near &= a != b
            pairs.append(np.stack([a, b])[:, is_near])
            num_compared += len(a)
    a, b = key.restore(np.concatenate(pairs, axis=1))
    return SimilarHashes(a, b, num_compared, num_crowded)


def _ranges(starts: Integers, counts: Integers) -> Integers:
    """Concatenate the ranges [start, start + count)."""
    ends = np.cumsum(counts)
    return np.arange(ends[-1] if len(ends) else 0) + np.repeat(starts - (ends - counts), counts)


def _split(counts: Integers, max_sum: int = CHUNK_PAIRS) -> Iterator[slice]:
    """Yield slices whose counts add up to at most ``max_sum``, or that contain a single count."""
    ends = np.cumsum(counts)
    first = 0
    while first < len(counts):
        previous = ends[first - 1] if first else 0
        last = max(int(np.searchsorted(ends, previous + max_sum, "right")), first + 1)
        yield slice(first, last)
        first = last


def find_pairs(
    con: duckdb.DuckDBPyConnection, storage: Storage, folder: str, radius: int, memory_bytes: int
) -> list[str]:
    """Write the pairs of new hashes in table ``nodes`` (distinct ``key``, ``rank``, ``is_new``).

    Returns the paths of Parquet files in ``folder`` with the hashes of each pair. A pair can appear
    in several files. Files that exist are kept. Hashes are sorted in slices that fit
    ``memory_bytes``.
    """
    counts = con.execute("SELECT count(*), count(*) FILTER (is_new) FROM nodes").fetchall()
    [(total, num_new)] = counts
    if radius == 0 or total < 2 or not num_new:
        return []
    step = -(-total // SAMPLE_HASHES)
    sample = _fetch(con, f"SELECT key AS hash FROM nodes WHERE rank % {step} = 0")
    num_bands = choose_bands(sample, num_new, radius)  # a known hash is only compared with new ones
    keys = create_keys(num_bands, radius)
    progress = Progress(folder.partition("/_units")[0], len(keys), "keys")
    finished = set(storage.names(folder))
    paths = []
    for number, key in enumerate(keys):
        for first, last in _slices(con, key, total, memory_bytes // BYTES_PER_HASH):
            name = f"pairs-{num_bands}-{number:03d}-{first:04d}-{last:04d}.parquet"
            if name not in finished:
                shift = BITS - min(SLICE_BITS, key.width)
                rows = (
                    f"FROM (SELECT {key.sql} AS hash, hash >> {BITS - key.width} AS head, is_new "
                    f"FROM nodes) WHERE hash >> {shift} BETWEEN {first} AND {last}"
                )
                if num_new == total:
                    pairs = compare(key, _fetch(con, f"SELECT hash {rows}"), radius)
                else:
                    new = _fetch(con, f"SELECT hash {rows} AND is_new")
                    near = f"SELECT hash {rows} AND head IN (SELECT head {rows} AND is_new)"
                    reach = REACH * total // num_new  # the cost per hash is the same
                    pairs = compare(key, _fetch(con, near), radius, reach, new)
                _write(storage, f"{folder}/{name}", pairs)
            paths.append(f"{folder}/{name}")
        progress.add(1)
    comparisons = search_metadata(storage, folder)["comparisons"]
    progress.close(f"{comparisons / total:.1f} comparisons per hash")
    return paths


def search_metadata(storage: Storage, folder: str) -> dict[str, int]:
    """Return the sums over all files: ``comparisons``, and ``crowded`` hashes with skipped ones."""
    metadata = {"comparisons": 0, "crowded": 0}
    for name in storage.names(folder):
        with storage.open(f"{folder}/{name}") as file:
            stored = pq.read_schema(file).metadata
        for field in metadata:
            metadata[field] += int(stored[field.encode()])
    return metadata


def _slices(
    con: duckdb.DuckDBPyConnection, key: Key, total: int, max_hashes: int
) -> list[tuple[int, int]]:
    """Return ranges of the key's first bits with about ``max_hashes`` hashes each."""
    bits = min(SLICE_BITS, key.width)
    if total <= max_hashes:
        return [(0, (1 << bits) - 1)]
    counts = np.zeros(1 << bits, np.int64)
    for head, count in con.execute(
        f"SELECT ({key.sql}) >> {BITS - bits} AS head, count(*) FROM nodes GROUP BY head"
    ).fetchall():
        counts[head] = count
    return [(heads.start, heads.stop - 1) for heads in _split(counts, max_hashes)]


def _fetch(con: duckdb.DuckDBPyConnection, sql: str) -> Hashes:
    return np.array(con.sql(sql).to_arrow_table()["hash"].to_numpy(), np.uint64)


def _write(storage: Storage, path: str, pairs: SimilarHashes) -> None:
    metadata = {"comparisons": str(pairs.num_compared), "crowded": str(pairs.num_crowded)}
    table = pa.table({"a": pairs.a, "b": pairs.b}).replace_schema_metadata(metadata)
    buffer = io.BytesIO()
    pq.write_table(table, buffer, compression="zstd")
    storage.write(path, buffer.getvalue())
