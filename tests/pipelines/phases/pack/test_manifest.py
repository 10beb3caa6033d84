"""The manifest on disk: its rows, their order, its epochs, and resumed runs."""

import math
import os

import numpy as np
import pyarrow as pa
import pytest

from nextscale.infra.sequence.segments import Text
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.packing.cost import Coefficients
from nextscale.packing.order import order_keys
from nextscale.packing.plan import MANIFEST
from nextscale.packing.slices import Slicing
from nextscale.packing.strategies import Packing
from nextscale.pipelines.phases.pack import manifest as module
from nextscale.pipelines.phases.pack.manifest import EpochSize, Limits, Manifest, take_tokens
from nextscale.pipelines.phases.pack.selection import count_copies
from nextscale.pipelines.phases.pack.spec import PackComponent

PACKING = Packing(tokens_per_pack=40, token_slack=1.25, seed=5)


@pytest.fixture
def lengths():
    rng = np.random.default_rng(0)
    return {f"d{i:03d}": int(rng.integers(1, 55)) for i in range(90)}


@pytest.fixture
def manifest(tmp_path, token_table, monkeypatch, lengths):
    """A manifest of 90 texts with 2 copies each; texts above 50 tokens do not fit into a pack."""
    monkeypatch.setattr(module, "FILE_ROWS", 25)
    storage = Storage(str(tmp_path))
    texts = {name: ("text", [Text(np.zeros(n, np.int32))]) for name, n in lengths.items()}
    tokens = token_table(storage, "texts-256", texts, part_rows=10)
    component = PackComponent("texts", tokens, copies=2)
    limits = Limits(Slicing(drop_captions=0.0), PACKING, Coefficients(1.0, 0.01, 0.5), math.inf)
    with catalog.connect(storage, views=False) as con:
        count_copies(con, storage, component, 0)
        yield Manifest(con, storage, "packs/x/v/_plan", (component,), limits)


@pytest.mark.parametrize("batch_rows", [7, 1 << 16])
def test_rows_are_sorted_and_complete(manifest, lengths, monkeypatch, batch_rows):
    monkeypatch.setattr(module, "BATCH_ROWS", batch_rows)
    manifest.write([3])
    rows = pa.concat_tables(manifest.read(0, 3))
    assert rows.schema.equals(MANIFEST)
    fitting = sorted(name for name, n in lengths.items() if n <= PACKING.token_cap)
    expected = []
    for epoch in range(3):
        pairs = [(name, copy) for name in fitting for copy in (2 * epoch, 2 * epoch + 1)]
        names, copies = (list(values) for values in zip(*pairs, strict=True))
        keys = order_keys(names, copies, [0] * len(pairs), PACKING.seed).tolist()
        expected += [(epoch, *row) for row in sorted(zip(keys, names, copies, strict=True))]
    names = ("epoch", "key", "doc_id", "copy")
    assert list(zip(*(rows[name].to_pylist() for name in names), strict=True)) == expected
    tokens = manifest.components[0].tokens
    doc_ids = [manifest.storage.read_table(tokens.path(part))["doc_id"] for part in range(9)]
    for row in rows.to_pylist():
        assert doc_ids[row["part"]][row["token_row"]].as_py() == row["doc_id"]
        assert row["num_tokens"] == lengths[row["doc_id"]]
    rejected = pa.concat_tables(manifest.read(0, 3, rejected=True))
    assert set(rejected["reason"].to_pylist()) == {"over_token_cap"}
    too_long = [name for name in lengths if name not in fitting]
    assert sorted(rejected["doc_id"].to_pylist()) == sorted(6 * too_long)
    size = EpochSize(2 * len(fitting), 2 * sum(lengths[name] for name in fitting))
    assert [manifest.measure(0, epoch) for epoch in range(3)] == [size] * 3


def test_only_missing_files_are_written(manifest):
    storage = manifest.storage
    manifest.write([2])
    before = {path: storage.read(path) for path, *_ in storage.find(manifest.folder)}
    paths = list(before)
    times = {path: os.stat(storage.path(path)).st_mtime_ns for path in paths}
    storage.remove(paths[1])
    storage.remove(paths[5])
    manifest.write([2])
    changed = [path for path in paths if os.stat(storage.path(path)).st_mtime_ns != times[path]]
    assert changed == [paths[1], paths[5]]
    assert {path: storage.read(path) for path in paths} == before


def test_several_streams_can_be_read_at_the_same_time(manifest, monkeypatch):
    monkeypatch.setattr(module, "BATCH_ROWS", 5)
    manifest.write([1])
    expected = pa.concat_tables(manifest.read(0, 1))
    first, second = manifest.read(0, 1), manifest.read(0, 1)
    next(first)
    assert pa.concat_tables(second).equals(expected)
    assert pa.concat_tables(first).equals(expected.slice(5))


@pytest.mark.parametrize("cut", [1, 3, 100])
def test_a_stream_ends_with_the_document_that_reaches_the_quota(cut):
    rng = np.random.default_rng(0)
    tokens = rng.integers(1, 50, 60)
    table = pa.table({"num_tokens": tokens, "piece": np.zeros(60, np.int32)})
    for wanted in (0, 1, int(tokens[0]), int(tokens[0]) + 1, 700, int(tokens.sum()), 10_000):
        batches = [table.slice(at, cut) for at in range(0, len(table), cut)]
        found = pa.concat_tables([table.slice(0, 0), *take_tokens(iter(batches), wanted)])
        before = np.cumsum(tokens) - tokens
        assert found["num_tokens"].to_pylist() == tokens[before < wanted].tolist()


@pytest.mark.parametrize("cut", [1, 2, 5, 100])
def test_a_quota_never_ends_between_the_pieces_of_a_document(cut):
    pieces = [0, 0, 1, 2, 0, 1, 0, 0, 1, 2, 3]
    table = pa.table({"num_tokens": [10] * len(pieces), "piece": pieces})
    whole = [0, 1, 4, 6, 7, 11]  # where a document may end
    for wanted in range(0, 120, 5):
        batches = [table.slice(at, cut) for at in range(0, len(table), cut)]
        found = sum(len(one) for one in take_tokens(iter(batches), wanted))
        assert found == next((n for n in whole if 10 * n >= wanted), len(pieces))
