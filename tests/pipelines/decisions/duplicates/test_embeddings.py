"""Semantic pairs: recall, crowds of similar images, workers, and interrupted searches."""

import sys

import duckdb
import numpy as np
import pyarrow as pa
import pytest

from nextscale.infra.config import build
from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import ERROR, digest
from nextscale.infra.store.storage import Storage
from nextscale.operators.image.image_embedding import ImageEmbedding
from nextscale.pipelines.decisions.duplicates import embeddings
from nextscale.pipelines.decisions.duplicates.embeddings import (
    MAX_PAIRS,
    PAIRS,
    Semantic,
    find_pairs,
    import_faiss,
)
from tests.pipelines.conftest import this_process

FAILED = {"stage": "probe", "type": "corrupt", "message": ""}
SCHEMA = pa.schema(
    [pa.field("sample_id", pa.string()), ImageEmbedding.writes[0].remove_metadata(), ERROR]
)
ROUNDING = 1e-5


@pytest.fixture(scope="module")
def vectors():
    """Copies of 750 images of 15 topics, with different amounts of noise."""
    rng = np.random.default_rng(0)
    topics = rng.normal(size=(15, 48))
    images = topics[rng.integers(0, 15, 750)] + 0.8 * rng.normal(size=(750, 48))
    copies = images[rng.integers(0, 750, 3_000)]
    noisy = copies + rng.uniform(0.05, 0.7, (3_000, 1)) * rng.normal(size=copies.shape)
    return noisy.astype(np.float16)


class Dataset:
    """Embeddings in parts, and the members that duplicates are searched among.

    Row i is in part i % num_parts and has rank i + 1. Every 100th row has failed.
    """

    def __init__(self, root, vectors, num_parts=3):
        self.storage = Storage(str(root))
        self.con = duckdb.connect()
        self.con.execute("CREATE TABLE members (sample_id VARCHAR, part BIGINT, rank BIGINT)")
        self.con.execute("CREATE VIEW nodes AS SELECT rank, true AS is_new FROM members")
        self.paths = []
        for part in range(num_parts):
            rows = [
                {
                    "sample_id": digest(str(i)),
                    "embedding": vectors[i] if i % 100 else None,
                    "error": None if i % 100 else FAILED,
                }
                for i in range(part, len(vectors), num_parts)
            ]
            self.paths.append(f"scores/s/embeddings/v/part-{part:05d}.parquet")
            table = pa.Table.from_pylist(rows, SCHEMA)
            self.storage.write_part(self.paths[-1], table, SCHEMA, "sample_id")
        numbers = np.array([i for i in range(len(vectors)) if i % 100], np.int64)
        ids = [digest(str(i)) for i in numbers]
        members = pa.table({"id": ids, "part": numbers % num_parts, "rank": numbers + 1})
        self.con.register("numbers", members)
        self.con.execute("INSERT INTO members FROM numbers")

    def find(self, semantic, folder="pairs"):
        return find_pairs(self.con, self.storage, self.paths, semantic, folder)

    def read(self, paths):
        tables = [self.storage.read_table(path) for path in paths]
        pairs = [(row["a"] - 1, row["b"] - 1) for row in pa.concat_tables(tables).to_pylist()]
        assert all(table.schema == PAIRS for table in tables)
        assert len(set(pairs)) == len(pairs)
        return {(a, b) for a, b in pairs if a != b}


def compare_all(vectors, threshold):
    units = vectors.astype(np.float64)
    units /= np.linalg.norm(units, axis=1, keepdims=True)
    similar = np.triu(units @ units.T >= threshold, 1)
    similar[::100] = similar[:, ::100] = False
    return {(a, b) for a, b in np.argwhere(similar).tolist()}


@pytest.fixture
def small_groups(monkeypatch):
    """Search in clusters and in several groups, although there are few rows."""
    monkeypatch.setattr(embeddings, "EXACT_ROWS", 0)
    monkeypatch.setattr(embeddings, "GROUP_ROWS", 500)


def test_few_rows_are_compared_exactly(tmp_path, vectors):
    dataset = Dataset(tmp_path, vectors)
    pairs = dataset.read(dataset.find(Semantic(threshold=0.9)))
    assert compare_all(vectors, 0.9 + ROUNDING) <= pairs
    assert pairs <= compare_all(vectors, 0.9 - ROUNDING)
    assert len(pairs) > 1_000


@pytest.mark.parametrize("threshold", [0.85, 0.95])
def test_recall_of_the_clustered_search(tmp_path, vectors, small_groups, threshold):
    dataset = Dataset(tmp_path, vectors)
    paths = dataset.find(Semantic(threshold=threshold))
    assert len(paths) == 6
    pairs = dataset.read(paths)
    assert pairs <= compare_all(vectors, threshold - ROUNDING)
    expected = compare_all(vectors, threshold + ROUNDING)
    assert len(pairs & expected) >= 0.98 * len(expected)
    fewer = dataset.read(dataset.find(Semantic(threshold=threshold, probes=1), "fewer"))
    assert len(fewer) < len(pairs)


def test_a_crowd_of_similar_images_costs_linear_time(tmp_path, monkeypatch):
    monkeypatch.setattr(embeddings, "BLOCK_ROWS", 100)
    rng = np.random.default_rng(0)
    crowd = (1 + 0.1 * rng.normal(size=(2_000, 16))).astype(np.float16)
    compare, sizes = embeddings._compare, []

    def record_size(index, *args):
        pairs = list(compare(index, *args))
        sizes.append(index.ntotal)
        return pairs

    monkeypatch.setattr(embeddings, "_compare", record_size)
    dataset = Dataset(tmp_path, crowd)
    pairs = dataset.read(dataset.find(Semantic(threshold=0.9)))
    assert len(sizes) == 20
    assert max(sizes) == MAX_PAIRS
    # All rows are paired with the first, so it remains as the only one.
    members = [row for row in range(2_000) if row % 100]
    assert pairs == {(a, b) for b in members for a in members[:MAX_PAIRS] if a < b}


def test_workers_write_the_same_files(tmp_path, vectors, ray_session):
    dataset = Dataset(tmp_path, vectors[:500])
    with this_process():
        alone = dataset.find(Semantic(threshold=0.85), "alone")
    with_workers = dataset.find(Semantic(threshold=0.85), "workers")
    read = dataset.storage.read
    assert [read(path) for path in with_workers] == [read(path) for path in alone]


def test_an_interrupted_search_resumes(tmp_path, vectors, small_groups, monkeypatch):
    dataset = Dataset(tmp_path, vectors)
    expected = dataset.find(Semantic(threshold=0.85), "expected")
    write, written = Storage.write, []

    def interrupt(storage, path, data):
        write(storage, path, data)
        written.append(path)
        if len(written) in (1, 3, 6):
            raise KeyboardInterrupt

    monkeypatch.setattr(Storage, "write", interrupt)
    for _ in range(3):
        with pytest.raises(KeyboardInterrupt):
            dataset.find(Semantic(threshold=0.85))
    paths = dataset.find(Semantic(threshold=0.85))
    assert len(written) == len(set(written)) == 1 + 3 + 6  # the index, parts, and groups
    assert [dataset.storage.read(p) for p in paths] == [dataset.storage.read(p) for p in expected]
    assert dataset.find(Semantic(threshold=0.85)) == paths
    assert len(written) == 10


def test_a_group_that_exceeds_the_memory_is_split_by_parts(tmp_path, vectors, monkeypatch):
    monkeypatch.setattr(embeddings, "MAX_ROWS", 250)
    dataset = Dataset(tmp_path, vectors[:600])
    pairs = dataset.read(dataset.find(Semantic(threshold=0.9)))
    expected = compare_all(vectors[:600], 0.9)
    assert pairs == {(a, b) for a, b in expected if a % 3 == b % 3}


def test_without_embeddings(tmp_path, vectors):
    assert Dataset(tmp_path, vectors[:1]).find(Semantic(threshold=0.85)) == []


def test_invalid_settings(monkeypatch):
    with pytest.raises(ValueError, match=r"threshold is 0\.3: use 0\.5 to 1"):
        Semantic(threshold=0.3)
    with pytest.raises(ValueError, match="probes is 0"):
        Semantic(probes=0)
    with pytest.raises(ConfigError, match="unknown key `treshold`: did you mean `threshold`"):
        build(Semantic, {"treshold": 0.9})
    monkeypatch.setitem(sys.modules, "faiss", None)
    with pytest.raises(ConfigError, match=r"need faiss: pip install 'nextscale\[semantic\]'"):
        import_faiss()
