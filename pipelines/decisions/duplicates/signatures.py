"""Find pairs of texts with similar MinHash signatures, without comparing all with all.

A signature is divided into bands. Texts that agree on all values of a band are compared, so a pair
of similarity s is compared with probability 1 - (1 - s^r)^b, for b bands of r values (J. Leskovec,
A. Rajaraman, J. Ullman, "Mining of Massive Datasets", section 3.4). The threshold determines r: at
0.8, there are 16 bands of 7 values. FineWeb uses 14 of 8, but does not compare the signatures.

Each band is sorted once. A text is only compared with the `LEADERS` preferred texts that agree on
the band, so that thousands of copies cost linear time. If some texts are new, only the bands that
they share with others are read.
"""

import io
from collections.abc import Iterator
from dataclasses import dataclass

import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from numpy.typing import NDArray

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.operators.text.minhash import VALUES
from nextscale.pipelines.engine.progress import Progress

RECALL = 0.97  # minimum share of pairs at the threshold that agree on a band
LEADERS = 16
BATCH_ROWS = 1 << 15
PAIRS = pa.schema([("a", pa.int64()), ("b", pa.int64())])

Integers = NDArray[np.int64]
Signatures = NDArray[np.uint16]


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


def find_pairs(
    con: duckdb.DuckDBPyConnection, storage: Storage, folder: str, near_text: NearText
) -> list[str]:
    """Write the pairs of new signatures in table ``nodes`` (``key``, ``rank``, ``is_new``).

    Returns the paths of Parquet files in ``folder``, one per band, with the ranks of each pair,
    a < b. A pair can appear in several files. A text that was not compared with all others in a
    band is also a pair with itself. Files that exist are kept.
    """
    size = near_text.band_values
    progress = Progress(folder.partition("/_units")[0], VALUES // size, "bands")
    finished = set(storage.names(folder))
    paths = []
    for band in range(VALUES // size):
        name = f"pairs-{band:03d}.parquet"
        if name not in finished:
            values = f"key[{2 * size * band + 1}:{2 * size * (band + 1)}]"
            rows = f"SELECT hash({values}) AS bucket, rank, key, is_new FROM nodes"
            is_compared = "count(*) > 1 AND bool_or(is_new)"
            shared = f"SELECT bucket FROM ({rows}) GROUP BY bucket HAVING {is_compared}"
            ordered = con.sql(
                f"FROM ({rows}) SEMI JOIN ({shared}) USING (bucket) ORDER BY bucket, rank"
            )
            buffer = io.BytesIO()
            with pq.ParquetWriter(buffer, PAIRS, compression="zstd") as writer:
                for pairs in compare(ordered.to_arrow_reader(BATCH_ROWS), near_text.min_equal):
                    writer.write_table(pa.table(pairs, PAIRS))
            storage.write(f"{folder}/{name}", buffer.getvalue())
        paths.append(f"{folder}/{name}")
        progress.add(1)
    progress.close()
    return paths


def compare(batches: pa.RecordBatchReader, min_equal: float) -> Iterator[tuple[Integers, Integers]]:
    """Yield the ranks of similar rows of which one is new: (preferred row, other row).

    The batches are sorted by ``bucket`` and ``rank``. Rows are compared within a bucket.
    """
    buckets, ranks, is_new = np.empty(0, np.uint64), np.empty(0, np.int64), np.empty(0, np.bool_)
    signatures = np.empty((0, VALUES), np.uint16)
    for batch in batches:
        num_known = len(ranks)
        buckets = np.concatenate([buckets, batch["bucket"].to_numpy()])
        ranks = np.concatenate([ranks, batch["rank"].to_numpy()])
        is_new = np.concatenate([is_new, batch["is_new"].to_numpy(zero_copy_only=False)])
        keys = np.frombuffer(b"".join(batch["key"].to_pylist()), np.uint16)
        signatures = np.concatenate([signatures, keys.reshape(-1, VALUES)])
        starts = np.searchsorted(buckets, buckets)
        yield _compare_leaders(ranks, signatures, is_new, starts, num_known, min_equal)
        # The next batch can continue the last bucket.
        is_leader = (buckets == buckets[-1]) & (np.arange(len(buckets)) < starts + LEADERS)
        buckets, ranks = buckets[is_leader], ranks[is_leader]
        signatures, is_new = signatures[is_leader], is_new[is_leader]


def _compare_leaders(
    ranks: Integers,
    signatures: Signatures,
    is_new: NDArray[np.bool_],
    starts: Integers,
    num_known: int,
    min_equal: float,
) -> tuple[Integers, Integers]:
    """Compare the rows from ``num_known`` with the first rows of their buckets."""
    rows = np.arange(num_known, len(ranks))
    pairs = [np.empty((2, 0), np.int64)]
    for number in range(LEADERS):
        rows = rows[rows > starts[rows] + number]
        compared = np.stack([starts[rows] + number, rows])
        better, worse = compared[:, is_new[compared].any(axis=0)]
        is_similar = (signatures[worse] == signatures[better]).sum(axis=1) >= min_equal
        pairs.append(ranks[np.stack([better, worse])[:, is_similar]])
    rows = ranks[rows[rows >= starts[rows] + LEADERS]]
    better, worse = np.concatenate([*pairs, np.stack([rows, rows])], axis=1)
    return better, worse
