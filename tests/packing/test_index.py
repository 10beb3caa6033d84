"""An index of two levels opens at the size of the paper, and a rank reads only its part."""

import pickle
import sys
from itertools import islice

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from benchmarks.large_index import NUM_PACKS, measure, write_large_folder, write_shards_of
from nextscale.infra.errors import PackError
from nextscale.infra.store.storage import Storage
from nextscale.packing.epochs import packs_at
from nextscale.packing.index import index_file
from nextscale.packing.packs import open_packs, read_pack
from nextscale.packing.reader import PackStream
from nextscale.packing.shards import shard_name

RANKS = {"rank": 1000, "num_ranks": 1024}


@pytest.fixture(scope="module")
def large(tmp_path_factory):
    storage = Storage(str(tmp_path_factory.mktemp("large")))
    write_large_folder(storage)
    write_shards_of(storage, [1000])
    return storage


@pytest.mark.integration
@pytest.mark.parametrize(
    ("epoch", "seed", "consumed"), [(0, 0, 0), (0, 0, NUM_PACKS - 4096), (1, 7, 150_000_640)]
)
def test_a_rank_reads_and_resumes_among_160_million_packs(
    large, epoch, seed, consumed, monkeypatch
):
    # Rank 1000 of 1,024 reads these positions in its first four steps.
    positions = [consumed + step * 1024 + 1000 for step in range(4)]
    expected = packs_at(positions, NUM_PACKS, epoch, seed).tolist()
    write_shards_of(large, expected)

    # Record the name of each file that is read.
    read_files = []
    read = Storage.read
    monkeypatch.setattr(Storage, "read", lambda *a, **k: read_files.append(a[1]) or read(*a, **k))

    # Read two packs, and then two more in a stream that resumes from the saved state.
    packs = open_packs(large.root)
    assert (len(packs), packs.total("num_tokens") > 3e12) == (NUM_PACKS, True)
    stream = PackStream(packs, **RANKS, epoch=epoch, seed=seed, packs_consumed=consumed)
    read_packs = list(islice(stream, 2))
    resumed = PackStream(pickle.loads(pickle.dumps(packs)), **RANKS, seed=seed)
    resumed.load_state_dict(stream.state_dict())
    read_packs += islice(resumed, 2)
    assert [pack.documents[0].doc_id for pack in read_packs] == list(map(str, expected))

    # Only the metadata and the shards of these packs were read. A shard has 256 packs.
    shards = [shard_name(pack // 256) for pack in expected]
    metadata_files = ["packs.json", "index.parquet", "shards.parquet"]
    assert read_files == metadata_files + [
        name for shard in shards for name in (index_file(shard), shard)
    ]


@pytest.mark.integration
@pytest.mark.skipif(sys.platform != "linux", reason="reads the peak of memory from /proc")
def test_opening_160_million_packs_takes_less_than_300_mb(large):
    # `measure` returns the CPU seconds and bytes that a new process needs for its first pack.
    assert measure(large.root)[1] < 300e6


@pytest.fixture
def small(tmp_path, monkeypatch):
    """Three shards of 256 packs, each with its own index file."""
    monkeypatch.setattr("benchmarks.large_index.NUM_PACKS", 768)
    monkeypatch.setattr("nextscale.packing.index.MAX_FLAT_PACKS", 0)
    write_large_folder(Storage(str(tmp_path)))
    write_shards_of(Storage(str(tmp_path)), [0, 256, 512])
    return tmp_path


def test_a_missing_or_wrong_shard_index_fails_only_the_packs_of_that_shard(small):
    first, second = (small / index_file(shard_name(number)) for number in (0, 1))
    # Shard 1 gets the index of shard 0, and the index of shard 0 loses its last row.
    second.write_bytes(first.read_bytes())
    pq.write_table(pq.read_table(first)[:-1], first)
    with pytest.raises(PackError, match=r"pack 3: cannot read index/000000.parquet: it lists 255"):
        read_pack(open_packs(small), 3)
    with pytest.raises(PackError, match=r"pack 300: .* each of the packs 256 to 511 once"):
        read_pack(open_packs(small), 300)

    # Without the index of shard 0, the 2 * 256 packs of shards 0 and 1 fail. Shard 2 is intact.
    first.unlink()
    errors = [bool(pack.error) for pack in PackStream(open_packs(small), on_error="skip")]
    assert errors == [True] * 512 + [False] * 256


@pytest.mark.parametrize(
    ("column", "value", "message"),
    [
        ("pack", 255, "must list the packs from 0 on"),
        ("num_packs", 0, "must list the packs from 0 on"),
        ("num_packs", None, "has nulls in num_packs"),
        ("shard", "../other", "is not the name of a shard"),
    ],
)
def test_a_wrong_list_of_shards_is_refused(small, column, value, message):
    rows = pq.read_table(small / "shards.parquet").to_pylist()
    # Damage the entry of the second shard, which starts at pack 256.
    rows[1][column] = value
    pq.write_table(pa.Table.from_pylist(rows), small / "shards.parquet")
    with pytest.raises(PackError, match=message):
        read_pack(open_packs(small), 256)
