"""A small table that the driver computes for an operator, before the operator runs."""

import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import pyarrow as pa

from nextscale.infra.schema import digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.vectors import FittedFile
from nextscale.pipelines.engine.whole_table import DriverTable, write_rows


@dataclass(frozen=True)
class FittedTable(DriverTable):
    """The first column of its rows is unique."""

    fit: Callable[[Storage], tuple[pa.Table, dict[str, Any]]]  # returns rows and metadata
    follows_inputs: bool = True  # whether it is fitted again if the rows of the inputs change

    @cached_property
    def fingerprint(self) -> str:
        return records.fingerprint(self.row_spec, self.inputs if self.follows_inputs else ())

    def write(self, storage: Storage) -> TableRecord:
        rows, metadata = self.fit(storage)
        # The time is part of the name, because a file of an earlier fit may have this fingerprint.
        record = write_rows(storage, self.table, digest(self.fingerprint, str(time.time())), rows)
        fingerprint = self.fingerprint if len(rows) or self.follows_inputs else ""  # not final yet
        return replace(record, fingerprint=fingerprint, metadata=metadata)


def file_of(storage: Storage, record: TableRecord) -> FittedFile:
    """Return the file of a fitted table, for its operator."""
    return FittedFile(storage.root, record.path(0), record.parts[0].version)
