"""Write tables whose rows depend on all rows of their inputs, such as decisions and duplicates.

A part whose content is unchanged keeps its file and its version, so that later tables stay up to
date.
"""

import copy
import time
from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import digest
from nextscale.infra.store.part_files import PARTS, encode_part, part_file
from nextscale.infra.store.storage import Storage, content_digest
from nextscale.infra.tables import records
from nextscale.infra.tables.records import Part, TableRecord, load_record
from nextscale.pipelines.engine.pool import Retry, RunCosts
from nextscale.pipelines.engine.table import Table


class WholeTable:
    """Writes the parts of a new version. A resumed run keeps the parts that exist."""

    def __init__(
        self, storage: Storage, table: str, fingerprint: str, schema: pa.Schema, key: str
    ) -> None:
        self.storage, self.table, self.fingerprint = storage, table, fingerprint
        self.schema, self.key = schema, key
        previous = load_record(storage, table)
        self._old = {part.origin: part for part in previous.parts} if previous else {}
        self._existing = {f"{PARTS}/{name}" for name in storage.names(f"{table}/{PARTS}")}

    def _file(self, origin: str) -> str:
        return part_file(origin, self.fingerprint)

    def is_written(self, origin: str) -> bool:
        return self._file(origin) in self._existing

    def for_part(self, origin: str, fingerprint: str = "") -> "WholeTable":
        """Return a writer that only knows one part, and so is small enough to send to a task.

        A part that only depends on some rows may have its own ``fingerprint``.
        """
        writer = copy.copy(self)
        writer.fingerprint = fingerprint or self.fingerprint
        writer._old = {origin: self._old[origin]} if origin in self._old else {}
        writer._existing = {writer._file(origin)} & self._existing
        return writer

    def write(self, origin: str, compute: Callable[[], pa.Table]) -> Part:
        """Write the rows that ``compute`` returns, unless the part exists. Returns its record."""
        file = self._file(origin)
        path = f"{self.table}/{file}"
        is_written = self.is_written(origin)
        rows = self.storage.read_table(path) if is_written else compute()
        data = encode_part(rows, self.schema, self.key, path)
        version, old = content_digest(data), self._old.get(origin)
        if old is not None and old.version == version:
            return replace(old, fingerprint=self.fingerprint)
        if not is_written:
            self.storage.write(path, data)
        num_failed = 0
        if "status" in rows.column_names:
            num_failed = pc.sum(pc.equal(rows["status"], "failed")).as_py() or 0
        return Part(file, len(rows), num_failed, origin, self.fingerprint, version)


def write_rows(storage: Storage, table: str, version: str, rows: pa.Table) -> TableRecord:
    """Write a table with one part and a unique first column. Returns its record, not yet saved.

    ``version`` names the file, and is the fingerprint. It must differ if the rows differ.
    """
    key = rows.column_names[0]
    part = WholeTable(storage, table, version, rows.schema, key).write("all", lambda: rows)
    return TableRecord(table, version, "", key, (part,))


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
        started = time.time()
        record = replace(self.write(storage), row_spec=self.row_spec)
        return records.finish(storage, record, self.spec, self.inputs, started)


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
    """Replace the results of an experiment. For the record, see `records.finish`."""
    values = pa.Table.from_pylist([dict(zip(schema.names, r, strict=True)) for r in rows], schema)
    record = write_rows(storage, table, digest(repr(rows)), values)
    record = replace(record, row_spec=records.row_spec(spec))
    records.finish(storage, record, spec, inputs, started_unix_s, work)
