"""Read and write ``labels/<dataset>``: a person's yes/no answers from ``nextscale explore``."""

from collections.abc import Mapping

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import LABELS, digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import leases
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import load_record, save_record
from nextscale.pipelines.engine.progress import latest_line
from nextscale.pipelines.engine.whole_table import write_rows


def load_labels(storage: Storage, dataset: str, name: str) -> dict[str, bool]:
    """Return the answers for the label ``name``, such as "bad", by sample id."""
    rows = read_labels(storage, dataset, name)
    return dict(zip(rows["sample_id"].to_pylist(), rows["value"].to_pylist(), strict=True))


def read_labels(storage: Storage, dataset: str, name: str) -> pa.Table:
    """Return the rows of the label ``name``."""
    labels = _read_label_table(storage, dataset)
    # Arrow imports pandas for a filter, which would be a fifth of the time of `status`.
    return labels.filter(pc.field("name") == name) if labels.num_rows else labels


def save_labels(
    storage: Storage,
    dataset: str,
    name: str,
    values: Mapping[str, bool | None],
    caption: str | None = None,
) -> None:
    """Add, replace or remove labels. The table is locked, so several people can label at once.

    Args:
        storage: The workspace.
        dataset: The dataset's name.
        name: The label's name, such as "bad".
        values: The answers by sample id. None removes the sample's label.
        caption: A corrected caption for these samples. With None, earlier corrections stay.
    """
    table = Tables.LABELS.of(dataset)
    with leases.hold(storage, table, row_spec="", wait=lambda _: None, progress=latest_line):
        rows = {row["label_id"]: row for row in _read_label_table(storage, dataset).to_pylist()}
        for id_, value in values.items():
            key = digest(name, id_)
            row = rows.setdefault(key, {"label_id": key, "sample_id": id_, "name": name})
            row["value"] = value
            if caption is not None:
                row["caption"] = caption.strip()

        kept = [row for _, row in sorted(rows.items()) if row["value"] is not None]
        version = digest(repr(kept))
        labels = pa.Table.from_pylist(kept, LABELS)
        save_record(storage, write_rows(storage, table, version, labels))


def _read_label_table(storage: Storage, dataset: str) -> pa.Table:
    """Return all labels of a dataset, or an empty table if nothing has been labelled."""
    record = load_record(storage, Tables.LABELS.of(dataset))
    if record is None:
        return pa.Table.from_batches([], LABELS)  # `empty_table` would import pandas.
    return storage.read_table(record.path(0))
