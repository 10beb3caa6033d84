"""Tables that the driver computes at once."""

import pyarrow as pa

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import load_record
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.engine.whole_table import DriverTable, write_rows


def test_each_setting_is_computed_once_and_the_last_one_is_visible(tmp_path):
    storage = Storage(str(tmp_path))
    computed = []

    class Letters(DriverTable):
        def write(self, storage):
            computed.append(self.spec["size"])
            rows = pa.table({"id": list("cba"[: self.spec["size"]])})
            return write_rows(storage, self.table, self.fingerprint, rows)

    for size in (2, 2, 3, 2):
        record = materialize(storage, Letters("clusters/letters", {"size": size}, ()))
        assert record == load_record(storage, "clusters/letters")
        assert storage.read_table(record.path(0))["id"].to_pylist() == sorted("cba"[:size])
    # Size 2 was requested three times, but computed only once.
    assert computed == [2, 3]
