"""CPU time, memory and requests of the search for duplicates, at first and after adding 1%.

    python -m benchmarks.duplicates_growth [ROWS] [KIND ...]

A tenth of the rows are copies of earlier ones. The dataset grows twice: by rows without copies of
earlier rows, and by rows whose copies touch all parts. Each search runs in a new process, in a
loop instead of on Ray. Requests are the calls of `Storage`, without the scores that DuckDB reads.
"""

import multiprocessing
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.schema import ERROR_TYPE, SAMPLES, sample_id
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.pipelines.decisions.columns import ScoredPart
from nextscale.pipelines.decisions.duplicates.embeddings import Semantic
from nextscale.pipelines.decisions.duplicates.find import Duplicates, DuplicatesPhase
from nextscale.pipelines.decisions.duplicates.signatures import NearText
from nextscale.pipelines.sources.parts import dataset_parts
from nextscale.pipelines.sources.source import Source

PART_ROWS = 100_000
COPY_FRACTION = 0.1
DIMENSIONS, TOPICS = 256, 1_000
TABLES = ("samples/some", "scores/some/heuristics", "scores/some/embeddings")
CONFIG = Duplicates(near_text=NearText(), semantic=Semantic(threshold=0.95))
SPAWN = multiprocessing.get_context("spawn")

requests: list[str] = []


def draw_words(images: NDArray[np.int64], count: int) -> NDArray[np.uint64]:
    """Return random words [n, count] that only depend on the image (SplitMix64)."""
    words = (images[:, None] * 1024 + np.arange(1, count + 1)).astype(np.uint64)
    for factor in (0x9E3779B97F4A7C15, 0xBF58476D1CE4E5B9, 0x94D049BB133111EB):
        words *= np.uint64(factor)
        words ^= words >> np.uint64(30)
    return words


def write_part(
    storage: Storage, kinds: list[str], first: int, count: int, first_original: int
) -> list[Part]:
    """Write a part of each table. Its copies are those of rows from ``first_original``."""
    rng, images = np.random.default_rng(first), np.arange(first, first + count)
    is_copy = rng.random(count) < COPY_FRACTION
    images[is_copy] = rng.integers(first_original, first + count, is_copy.sum())
    ids = [sample_id("some", str(row)) for row in range(first, first + count)]
    common = {"sample_id": ids, "error": pa.nulls(count, ERROR_TYPE)}
    flips = is_copy.astype(np.uint64) << rng.integers(0, 64, (2, count), np.uint64)
    scores = common | {
        "width": rng.integers(200, 2000, count),
        "height": np.full(count, 600),
        "sha256": [words.tobytes().hex() for words in draw_words(images, 4)],
        "phash": draw_words(images, 1)[:, 0] ^ flips[0] ^ flips[1],
        "minhash": pa.nulls(count, pa.binary()),
    }
    if "perceptual" in kinds:
        scores["tiny_thumbnail"] = [words.tobytes() for words in draw_words(images, 144)]
    if "near_text" in kinds:
        values = draw_words(images, 28).view(np.uint16)
        values[is_copy, :8] = rng.integers(0, 1 << 16, (is_copy.sum(), 8))
        scores["minhash"] = [signature.tobytes() for signature in values]
    vectors = dict(common)
    if "semantic" in kinds:
        own, topic = (
            draw_words(i, DIMENSIONS // 8).view(np.int8) for i in (images, images % TOPICS)
        )
        matrix = (rng.normal(0, 8, own.shape) + own + topic).astype(np.float16)
        lists = pa.FixedSizeListArray.from_arrays(matrix.ravel(), DIMENSIONS)
        vectors["embedding"] = lists.cast(pa.list_(pa.float16()))
    samples = {field.name: pa.nulls(count, field.type) for field in SAMPLES} | common
    samples["caption"] = [f"Photograph {row} of a series." for row in range(count)]
    parts = []
    for table, columns in zip(TABLES, (samples, scores, vectors), strict=True):
        rows, file = pa.table(columns), f"part-{first:012d}.parquet"
        version = storage.write_part(f"{table}/{file}", rows, rows.schema, "sample_id")
        parts.append(Part(file, count, version=version))
    return parts


def count_requests() -> None:
    def counted(method: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            requests.append(method.__name__)
            return method(*arguments, **options)

        return call

    for name in ("open", "read", "read_table", "write", "exists", "find", "names"):
        setattr(Storage, name, counted(getattr(Storage, name)))


def peak_gb() -> float:
    """Return the peak memory of this process. `getrusage` would include that of its parent."""
    return int(Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0]) / 1e6


def create_phase(kind: Any, parts: list[list[Part]]) -> DuplicatesPhase:
    samples, scores, embeddings = (
        TableRecord(table, "", "", "sample_id", of_table)
        for table, of_table in zip(TABLES, zip(*parts, strict=True), strict=True)
    )
    places = dataset_parts((Source(name="some", kind="folder", path="."),), (samples,))
    scored = tuple(ScoredPart(place, (scores,)) for place in places)
    return DuplicatesPhase("d", kind, scored, CONFIG, (embeddings,))


def search(folder: str, kind: str, parts: list[list[Part]]) -> tuple[float, str]:
    """Update the duplicates. Returns the CPU seconds, and the other cells of the row."""
    phase, storage = create_phase(kind, parts), Storage(folder)
    with tempfile.TemporaryDirectory() as small:  # Imports are not measured.
        few_rows = write_part(Storage(small), [kind], 0, 100, 0)
        create_phase(kind, [few_rows]).materialize(Storage(small))
    count_requests()
    started_s = time.process_time()
    record = phase.materialize(storage)
    cpu_s = time.process_time() - started_s

    num_requests = len(requests)
    sizes = {path: size for path, size, _ in storage.find(phase.table)}
    index_mb = sum(sizes[path] for path in record.metadata.get("files", ())) / 1e6
    cells = f"{cpu_s:.1f} | {peak_gb():.2f} | {num_requests:,} | {index_mb:,.0f}"
    return cpu_s, f"{cells} | {record.metadata['copies']:,}"


def main(num_rows: int, kinds: list[str]) -> None:
    print(f"| kind | run | relative | CPU s | GB | requests | index MB | copies |\n{'|---' * 8}|")
    added, parts, first_s = num_rows // 100, list[list[Part]](), dict[str, float]()
    with tempfile.TemporaryDirectory() as folder:
        for name, first, count, first_original in (
            ("first", 0, num_rows, 0),
            ("1% more", num_rows, added, num_rows),
            ("1% more, with copies in all parts", num_rows + added, added, 0),
        ):
            for start in range(first, first + count, PART_ROWS):
                size = min(PART_ROWS, first + count - start)
                parts.append(write_part(Storage(folder), kinds, start, size, first_original))
            for kind in kinds:
                with ProcessPoolExecutor(1, SPAWN) as driver:
                    cpu_s, cells = driver.submit(search, folder, kind, parts).result()
                relative = cpu_s / first_s.setdefault(kind, cpu_s)
                print(f"| {kind} | {name} | {relative:.2f} | {cells} |", flush=True)


if __name__ == "__main__":
    main(int(sys.argv[1]) if sys.argv[1:] else 1_000_000, sys.argv[2:] or ["exact", "perceptual"])
