"""Removed samples are recognised, but their ids cannot be read from the list."""

import json

import pyarrow as pa

from nextscale.infra.schema import SAMPLES
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten


def test_forgotten_samples_become_tombstones_and_their_ids_are_not_stored(tmp_path):
    storage = Storage(str(tmp_path))
    rows = [
        {"sample_id": f"id-{n}", "source": "s", "key": f"key-{n}", "content_hash": f"hash-{n}"}
        for n in range(5)
    ]
    samples = pa.Table.from_pylist(rows, SAMPLES)
    assert not forgotten.exist(storage)
    assert forgotten.replace_by_tombstones(storage, samples) == samples

    # Sample 1 is forgotten by its id, and sample 3 by its content hash.
    forgotten.add(storage, ["id-1"])
    forgotten.add(storage, ["hash-3", "id-9"])
    assert forgotten.find(storage, ["id-0", "id-1", "hash-3", None]) == {"id-1", "hash-3"}

    # The samples 1 and 3 become tombstones, and the others are unchanged.
    with_tombstones = forgotten.replace_by_tombstones(storage, samples)
    assert with_tombstones.take([0, 2, 4]) == samples.take([0, 2, 4])
    assert with_tombstones["error"].take([1, 3]).to_pylist() == [forgotten.ERROR] * 2
    # Every id, key and hash has a hyphen, so none of them is left.
    assert "-" not in str(with_tombstones.take([1, 3]).to_pylist())

    # Each call of `add` has written one file without readable ids.
    files = [storage.read(path) for path, *_ in storage.find()]
    assert len(files) == 2
    assert not any(b"id-" in data for data in files)
    # All files have the same salt, so that a sample is hashed only once.
    assert len({json.loads(data)["salt"] for data in files}) == 1
