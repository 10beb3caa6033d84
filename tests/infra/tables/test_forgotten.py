"""Removed samples are recognised, but their ids cannot be read from the list."""

import json

import pyarrow as pa

from nextscale.infra.schema import SAMPLES
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten


def test_a_list_of_hashes(tmp_path):
    storage = Storage(str(tmp_path))
    rows = [
        {"sample_id": f"id-{n}", "source": "s", "key": f"key-{n}", "content_hash": f"hash-{n}"}
        for n in range(5)
    ]
    samples = pa.Table.from_pylist(rows, SAMPLES)
    assert not forgotten.exist(storage)
    assert forgotten.replace_by_tombstones(storage, samples) == samples
    forgotten.add(storage, ["id-1"])
    forgotten.add(storage, ["hash-3", "id-9"])
    assert forgotten.find(storage, ["id-0", "id-1", "hash-3", None]) == {"id-1", "hash-3"}
    hidden = forgotten.replace_by_tombstones(storage, samples)
    assert hidden.take([0, 2, 4]) == samples.take([0, 2, 4])
    assert hidden["error"].take([1, 3]).to_pylist() == [forgotten.ERROR] * 2
    assert "-" not in str(hidden.take([1, 3]).to_pylist())
    files = [storage.read(path) for path, *_ in storage.find()]
    assert len(files) == 2
    assert not any(b"id-" in data for data in files)
    assert len({json.loads(data)["salt"] for data in files}) == 1  # so a sample is hashed once
