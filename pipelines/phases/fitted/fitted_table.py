"""A small table that the driver computes for an operator, before the operator runs."""

import logging
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import pyarrow as pa

from nextscale.infra.schema import digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.vectors import FittedFile
from nextscale.pipelines.engine.pool import Retry, RunCosts
from nextscale.pipelines.engine.table import stored
from nextscale.pipelines.engine.whole_table import WholeTable

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class FittedTable:
    """Implements `Table`. The first column of its rows is unique."""

    table: str
    spec: Mapping[str, Any]
    inputs: tuple[TableRecord, ...]
    fit: Callable[[Storage], tuple[pa.Table, dict[str, Any]]]  # returns rows and metadata
    follows_inputs: bool = True  # whether it is fitted again if the rows of the inputs change

    @cached_property
    def row_spec(self) -> str:
        return records.row_spec(self.spec)

    @cached_property
    def fingerprint(self) -> str:
        return records.fingerprint(self.row_spec, self.inputs if self.follows_inputs else ())

    def materialize(
        self, storage: Storage, retry: Retry | None = None, costs: RunCosts | None = None
    ) -> TableRecord:
        old = stored(storage, self)
        if old is not None and old.fingerprint == self.fingerprint:
            logger.info(f"  {self.table:<28} up to date ({old.num_rows:,} rows)")
            return old
        started = time.time()
        rows, metadata = self.fit(storage)
        # The time is part of the name, because a file of an earlier fit may have this fingerprint.
        key, version = rows.column_names[0], digest(self.fingerprint, str(started))
        writer = WholeTable(storage, self.table, version, rows.schema, key)
        part = writer.write("all", lambda: rows)
        fingerprint = self.fingerprint if len(rows) or self.follows_inputs else ""  # not final yet
        record = TableRecord(self.table, fingerprint, self.row_spec, key, (part,), metadata)
        return records.finish(storage, record, self.spec, self.inputs, started)


def file_of(storage: Storage, record: TableRecord) -> FittedFile:
    """Return the file of a fitted table, for its operator."""
    return FittedFile(storage.root, record.path(0), record.parts[0].version)
