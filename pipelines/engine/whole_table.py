"""Write tables whose rows depend on all rows of their inputs, such as decisions and duplicates.

Every new version computes all rows. A part whose content is unchanged keeps its file and its
version, so that later tables stay up to date.
"""

import copy
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import digest
from nextscale.infra.store.part_files import PARTS, encode_part, part_file
from nextscale.infra.store.storage import Storage, content_digest
from nextscale.infra.tables.records import Part, TableRecord, finish, load_record, row_spec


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

    def for_part(self, origin: str) -> "WholeTable":
        """Return a writer that only knows one part, and so is small enough to send to a task."""
        writer = copy.copy(self)
        writer._old = {origin: self._old[origin]} if origin in self._old else {}
        writer._existing = {self._file(origin)} if self.is_written(origin) else set()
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
    """Write a small table whose first column is unique. For the record, see `records.finish`."""
    key, version = schema.names[0], digest(repr(rows))
    values = pa.Table.from_pylist([dict(zip(schema.names, r, strict=True)) for r in rows], schema)
    parts = (WholeTable(storage, table, version, schema, key).write("all", lambda: values),)
    record = TableRecord(table, version, row_spec(spec), key, parts)
    finish(storage, record, spec, inputs, started_unix_s, work)
