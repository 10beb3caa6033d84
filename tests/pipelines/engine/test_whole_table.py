"""Tables that the driver computes at once."""

import pyarrow as pa

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import load_record
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.stages.score.fitted.fitted_table import FittedTable


def test_each_setting_is_computed_once_and_the_last_one_is_visible(tmp_path):
    storage = Storage(str(tmp_path))
    computed = []
    for size in (2, 2, 3, 2):

        def fit(_, size=size):
            computed.append(size)
            return pa.table({"id": list("cba"[:size])}), {"size": size}

        record = materialize(storage, FittedTable("clusters/letters", {"size": size}, (), fit))
        assert record == load_record(storage, "clusters/letters")
        assert record.metadata == {"size": size}
        assert storage.read_table(record.path(0))["id"].to_pylist() == sorted("cba"[:size])
    # Size 2 was requested three times, but computed only once.
    assert computed == [2, 3]
