"""Store the results of an evaluation or a comparison as a table of the workspace."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import pyarrow as pa

from nextscale.infra.schema import digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.engine.whole_table import write_rows


def write_results(
    storage: Storage,
    table: str,
    schema: pa.Schema,
    rows: Sequence[Sequence[Any]],
    spec: Mapping[str, Any],
    inputs: Sequence[TableRecord],
    started_unix_s: float,
    work: Mapping[str, Any] | None = None,
) -> None:
    """Replace the results table of an experiment, and record the run that produced it.

    Args:
        storage: The workspace.
        table: The table's path in the workspace.
        schema: The columns. The first one is the unique key.
        rows: The values of each row, in the order of the schema.
        spec: The experiment's settings.
        inputs: The tables that the experiment has read.
        started_unix_s: The Unix time at which the experiment started.
        work: Further values for the record of the run.
    """
    named_rows = [dict(zip(schema.names, row, strict=True)) for row in rows]
    values = pa.Table.from_pylist(named_rows, schema)
    record = write_rows(storage, table, digest(repr(rows)), values)
    record = replace(record, row_spec=records.row_spec(spec))
    records.finish(storage, record, spec, inputs, started_unix_s, work)
