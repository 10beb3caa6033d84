"""The table ``labels/<dataset>``: what a person has said about samples."""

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
    """Return the labels of this name, by sample."""
    rows = _read(storage, dataset).filter(pc.field("name") == name)
    return dict(zip(rows["sample_id"].to_pylist(), rows["value"].to_pylist(), strict=True))


def save_labels(
    storage: Storage, dataset: str, name: str, values: Mapping[str, bool | None]
) -> None:
    """Add or replace labels by sample. None removes one. Others may mark at the same time."""
    table = Tables.LABELS.of(dataset)
    with leases.hold(storage, table, "", lambda _: None, latest_line):
        rows = {row["mark_id"]: row for row in _read(storage, dataset).to_pylist()}
        for id_, value in values.items():
            key = digest(name, id_)
            rows[key] = {"mark_id": key, "sample_id": id_, "name": name, "value": value}
        kept = [row for _, row in sorted(rows.items()) if row["value"] is not None]
        version, labels = digest(repr(kept)), pa.Table.from_pylist(kept, LABELS)
        save_record(storage, write_rows(storage, table, version, labels))


def _read(storage: Storage, dataset: str) -> pa.Table:
    record = load_record(storage, Tables.LABELS.of(dataset))
    return LABELS.empty_table() if record is None else storage.read_table(record.path(0))
