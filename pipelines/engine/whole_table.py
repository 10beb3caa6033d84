"""Write tables whose rows depend on all rows of their inputs, such as decisions and duplicates.

A part whose content is unchanged keeps its file and its version, so that later tables stay up to
date.
"""

import copy
import time
from abc import abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.store.part_files import PARTS, part_file, to_stored_form
from nextscale.infra.store.row_digest import digest_rows
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.migrations.file_versions import has_rows
from nextscale.infra.tables.records import Part, TableRecord, load_record
from nextscale.pipelines.engine.pool import Retry, RunCosts
from nextscale.pipelines.engine.table import Table


class WholeTable:
    """Writes the parts of a new version. A resumed run keeps the parts that exist."""

    def __init__(
        self, storage: Storage, table: str, fingerprint: str, schema: pa.Schema, key: str
    ) -> None:
        self.storage = storage
        self.table = table
        self.fingerprint = fingerprint
        self.schema = schema
        self.key = key

        previous = load_record(storage, table)
        self._previous_parts = {part.origin: part for part in previous.parts} if previous else {}
        self._existing_files = {f"{PARTS}/{name}" for name in storage.names(f"{table}/{PARTS}")}

    def _file(self, origin: str) -> str:
        """Return the new file for the part with this origin, relative to the table's folder."""
        return part_file(origin, self.fingerprint)

    def is_written(self, origin: str) -> bool:
        """Return whether an earlier run has already written the part with this origin."""
        return self._file(origin) in self._existing_files

    def for_part(self, origin: str, fingerprint: str = "") -> "WholeTable":
        """Return a writer that only knows one part, and so is small enough to send to a task.

        ``origin`` names the part, such as ``photos/00003``. A non-empty ``fingerprint`` replaces
        the table's fingerprint, for a part that depends on only some of the input rows.
        """
        writer = copy.copy(self)
        writer.fingerprint = fingerprint or self.fingerprint
        writer._previous_parts = (
            {origin: self._previous_parts[origin]} if origin in self._previous_parts else {}
        )
        writer._existing_files = {writer._file(origin)} & self._existing_files
        return writer

    def write(self, origin: str, compute: Callable[[], pa.Table]) -> Part:
        """Write the rows that ``compute`` returns as a part, and return the part's record.

        ``origin`` names the part, such as ``photos/00003``. ``compute`` is not called if an earlier
        run has written the file. If the part's content is unchanged, its previous file is kept.
        """
        file = self._file(origin)
        path = f"{self.table}/{file}"
        is_written = self.is_written(origin)
        rows = self.storage.read_table(path) if is_written else compute()
        stored_rows = to_stored_form(rows, self.schema, self.key, path)
        version = digest_rows(stored_rows)

        old_part = self._previous_parts.get(origin)
        if old_part is not None and (
            old_part.version == version or has_rows(self.storage, self.table, old_part, stored_rows)
        ):
            return replace(old_part, fingerprint=self.fingerprint)
        if not is_written:
            self.storage.write_rows(path, stored_rows)
        num_failed = 0
        if "status" in rows.column_names:
            num_failed = pc.sum(pc.equal(rows["status"], "failed")).as_py() or 0
        return Part(file, len(rows), num_failed, origin, self.fingerprint, version)


def write_rows(storage: Storage, table: str, version: str, rows: pa.Table) -> TableRecord:
    """Write a table with a single part, and return its record, which is not saved yet.

    Args:
        storage: The workspace.
        table: The table's path in the workspace.
        version: The fingerprint, which also names the file. It must differ if the rows differ.
        rows: All rows. The first column is the unique key.
    """
    key = rows.column_names[0]
    writer = WholeTable(storage, table, version, rows.schema, key)
    part = writer.write("all", lambda: rows)
    return TableRecord(table, fingerprint=version, row_spec="", key=key, parts=(part,))


@dataclass(frozen=True)
class DriverTable(Table):
    """A `Table` that the driver computes at once, whenever its ``spec`` or its inputs change."""

    table: str
    spec: Mapping[str, Any]
    inputs: tuple[TableRecord, ...]

    @cached_property
    def row_spec(self) -> str:
        return records.row_spec(self.spec)

    @cached_property
    def fingerprint(self) -> str:
        return records.fingerprint(self.row_spec, self.inputs)

    @abstractmethod
    def write(self, storage: Storage) -> TableRecord:
        """Compute and write the parts. Returns their record, not yet saved."""

    def update(self, storage: Storage, retry: Retry | None, costs: RunCosts | None) -> TableRecord:
        """Recompute the whole table, make the new version visible, and return its record."""
        started_s = time.time()
        record = replace(self.write(storage), row_spec=self.row_spec)
        return records.finish(storage, record, self.spec, self.inputs, started_s)
