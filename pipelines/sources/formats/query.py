"""Reshape the rows of a table with a recipe's SQL ``query``.

DuckDB can open no file. It only sees the view ``rows``, which our readers fill. The result is not
stored, so a takedown has no copy to purge. A worker that loads samples runs the query again, and
gets the rows in the same order because the query runs on one thread with a fixed seed.
"""

import itertools
import json
import re
import tempfile
import uuid
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import duckdb
import pyarrow as pa

from nextscale.infra.sql.queries import KEEP_TRY, describe_error, literal, quote
from nextscale.pipelines.sources.formats.parquet_rows import UNKNOWN_ROWS, RowGroups, whole_columns
from nextscale.pipelines.sources.formats.parquet_schema import WrongSchemaError
from nextscale.pipelines.sources.source import Record, failed_record

_SETTINGS: dict[str, Any] = KEEP_TRY | {
    "threads": 1,
    "memory_limit": "1GB",
    "autoinstall_known_extensions": False,
    "autoload_known_extensions": False,
    "python_enable_replacements": False,
}
_BATCH_ROWS = 256  # A row may contain an image.
_INSERTED_ROWS = 8_192
_MIXED_TYPE = re.compile(r'"JSON"(?!:)')  # DuckDB gives this type to fields with several types.


class QueryGroups:
    """The result of a query over one table, as a single group (see `RowGroups`).

    ``constants`` are further columns of a columnar table. Raises WrongSchemaError if the query does
    not fit the table.
    """

    def __init__(
        self,
        query: str,
        uri: str,
        rows: RowGroups | Iterable[Record],
        constants: Mapping[str, str | None] = {},
    ) -> None:
        self.query = query
        self.uri = uri
        self.sizes = [UNKNOWN_ROWS]
        self.failures: list[Record] = []  # The lines that the query does not get to see.
        # DuckDB creates this folder if it needs it, and removes it with the connection.
        spill_folder = f"{tempfile.gettempdir()}/nextscale-query-{uuid.uuid4().hex}"
        self.con = duckdb.connect(config=_SETTINGS | {"temp_directory": spill_folder})
        self.con.execute("SET enable_external_access = false; SET lock_configuration = true")
        try:
            if isinstance(rows, Iterable):
                self._insert_records(rows)
            else:
                self.con.register("_table", _ArrowStream(rows))
                added = [
                    f", {'NULL' if value is None else literal(value)}::VARCHAR AS {quote(name)}"
                    for name, value in constants.items()
                    if name not in rows.schema.names
                ]
                self.con.execute(f"CREATE VIEW rows AS SELECT *{''.join(added)} FROM _table")
            result = self.con.sql(query)
            self.schema = result.limit(0).to_arrow_table().schema
        except duckdb.Error as error:
            raise self._explain(error) from None
        if len(set(result.columns)) < len(result.columns):
            raise WrongSchemaError("`query` repeats a column: use SELECT * REPLACE (... AS name)")

    def read_group(self, group: int, columns: list[str]) -> Iterator[pa.RecordBatch]:
        try:
            self.con.execute("SELECT setseed(0)").fetchall()
            for batch in self.con.sql(self.query).to_arrow_reader(_BATCH_ROWS):
                yield batch.select(whole_columns(columns))
        except duckdb.Error as error:
            raise self._explain(error) from None

    def _insert_records(self, records: Iterable[Record]) -> None:
        """Create the view ``rows`` from JSON or CSV records, with types that fit all of them."""
        self.con.execute("CREATE TABLE _lines (line JSON)")
        lines = self._serialize(records)
        while batch := list(itertools.islice(lines, _INSERTED_ROWS)):
            table = pa.table({"line": pa.array(batch, pa.large_string())})
            self.con.from_arrow(table).insert_into("_lines")
        [(types,)] = self.con.execute("SELECT json_group_structure(line) FROM _lines").fetchall()
        if types is None:
            problems = [record.error["message"] for record in self.failures[:1] if record.error]
            raise WrongSchemaError(": ".join([f"{self.uri} has no readable row", *problems]))
        types = literal(_MIXED_TYPE.sub('"VARCHAR"', types))
        self.con.execute(f"CREATE VIEW rows AS SELECT unnest(from_json(line, {types})) FROM _lines")

    def _serialize(self, records: Iterable[Record]) -> Iterator[bytes]:
        """Yield the readable records as JSON, and add the others to ``failures``."""
        for record in records:
            # The rows of the result are numbered too, so the position must differ from theirs.
            position = f"input{record.position}"
            if record.error:
                self.failures.append(record._replace(position=position))
                continue
            try:
                yield json.dumps(record.values, ensure_ascii=False).encode()
            except UnicodeEncodeError:
                message = f"the row at {record.position} contains half a surrogate pair"
                self.failures.append(failed_record(self.uri, position, "bad_text", message))

    def _explain(self, error: duckdb.Error) -> WrongSchemaError:
        return WrongSchemaError(f"{self.uri}: {describe_error(error)}: correct `query`")


class _ArrowStream:
    """Gives DuckDB a new stream for each scan. A used reader would be empty in a second scan."""

    def __init__(self, table: RowGroups) -> None:
        self.table = table

    def __arrow_c_schema__(self) -> object:
        return self.table.schema.__arrow_c_schema__()

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        names = self.table.schema.names
        groups = (self.table.read_group(group, names) for group in range(len(self.table.sizes)))
        batches = itertools.chain.from_iterable(groups)
        return pa.RecordBatchReader.from_batches(self.table.schema, batches).__arrow_c_stream__()
