"""Removed samples are recognised, but their ids cannot be read from the list."""

import json

import pyarrow as pa

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten


def test_a_list_of_hashes(tmp_path):
    storage = Storage(str(tmp_path))
    samples = pa.table({"sample_id": [f"id-{number}" for number in range(5)]})
    assert not forgotten.exist(storage)
    assert forgotten.drop(storage, samples) == samples
    forgotten.add(storage, ["id-1"])
    forgotten.add(storage, ["id-3", "id-9"])
    assert forgotten.find(storage, samples["sample_id"].to_pylist()) == {"id-1", "id-3"}
    assert forgotten.drop(storage, samples)["sample_id"].to_pylist() == ["id-0", "id-2", "id-4"]
    files = [storage.read(path) for path, *_ in storage.find()]
    assert len(files) == 2
    assert not any(b"id-" in data for data in files)
    assert len({json.loads(data)["salt"] for data in files}) == 1  # so a sample is hashed once
