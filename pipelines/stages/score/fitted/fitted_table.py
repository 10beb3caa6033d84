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
    """A table with what an operator needs before it can run, such as learned weights."""

    # Returns the rows, whose first column must be unique, and the table's metadata.
    fit: Callable[[Storage], tuple[pa.Table, dict[str, Any]]]

    @cached_property
    def fingerprint(self) -> str:
        """The hash whose change causes a refit."""
        return records.fingerprint(self.row_spec, self.inputs)

    def write(self, storage: Storage) -> TableRecord:
        """Run the fit, write its rows, and return the table's record."""
        rows, metadata = self.fit(storage)
        # The file name includes the time, because an earlier fit may have the same fingerprint.
        file_hash = digest(self.fingerprint, str(time.time()))
        record = write_rows(storage, self.table, file_hash, rows)
        return replace(record, fingerprint=self.fingerprint, metadata=metadata)


def file_of(storage: Storage, record: TableRecord) -> FittedFile:
    """Return the location and version of a fitted table's only file, for an operator to load."""
    return FittedFile(storage.root, record.path(0), record.parts[0].version)
