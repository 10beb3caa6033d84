"""Read which samples are held out from training (see `pipelines.stages.hold_out.hold_out`)."""

import pyarrow as pa

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import load_record

HELD_OUT_VERSIONS = "versions_by_origin"
"""The metadata key under which a held-out table stores a digest per source part, by its origin.

The digest covers the part's held-out samples. Parts without any have no entry.
"""


def read_held_out(storage: Storage, dataset: str) -> pa.Array:
    """Return the ids of the held-out samples and their relatives, such as duplicates.

    The array is empty if the dataset's recipe does not set ``hold_out``.
    """
    record = load_record(storage, Tables.HELD_OUT.of(dataset))
    if record is None:
        return pa.array([], pa.string())
    return storage.read_table(record.path(0), ["sample_id"])["sample_id"].combine_chunks()
