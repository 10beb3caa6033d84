"""``nextscale sql QUERY``: a DuckDB query over all tables of a workspace."""

import io
import os
import re
import sys
import time
from collections.abc import Sequence
from contextlib import nullcontext, redirect_stdout
from datetime import datetime
from itertools import takewhile
from pathlib import Path
from typing import Any, BinaryIO

import duckdb
import pyarrow as pa

from nextscale.infra.cards import markdown_row
from nextscale.infra.errors import ConfigError
from nextscale.infra.plain_text import (
    escape_cell,
    escape_cell_sql,
    for_terminal,
    for_terminal_sql,
)
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import literal, quote
from nextscale.infra.sql.scope import Scope
from nextscale.infra.standard_streams import has_lost_reader
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.sources.formats.small_tables import read_user_table

SUFFIXES = {
    ".csv": "csv",
    ".json": "json",
    ".jsonl": "json",
    ".md": "markdown",
    ".parquet": "parquet",
}
_BOX_ROWS = 10_000
_BATCH_ROWS = 1_000
_BOX_WIDTH = 10_000
MEMORY_FRACTION = 0.5  # A query may use this fraction of the machine's memory.
NUMBERS = frozenset(
    "boolean tinyint smallint integer bigint hugeint utinyint usmallint uinteger ubigint "
    "float double decimal".split()
)


def parse_time(text: str, now_s: float) -> float:
    """Convert an age, such as "7d" or "12h", or an ISO 8601 time to a Unix time in seconds.

    An age counts back from ``now_s``. Invalid text raises a ConfigError.
    """
    hours_per_unit = {"h": 1, "d": 24}.get(text[-1:])
    try:
        if hours_per_unit is not None:
            return now_s - float(text[:-1]) * hours_per_unit * 3600
        return datetime.fromisoformat(text).timestamp()
    except ValueError:
        raise ConfigError(
            f"--as-of is {text!r}: write 7d, 12h, or a time such as 2026-12-01T08:00"
        ) from None


def run_query(
    storage: Storage,
    query: str,
    output: str | None = None,
    format_: str | None = None,
    as_of: str | None = None,
    tables: Sequence[str] = (),
    scope: Scope | None = None,
) -> None:
    """Run an SQL query over a workspace's tables, and print or save its rows.

    Args:
        storage: The workspace.
        query: The query, in DuckDB's dialect.
        output: The file to write. The default is the standard output.
        format_: "table", "csv", "json", "markdown" or "parquet". The default follows from the
            extension of ``output``.
        as_of: An age such as "7d", or an ISO time. The query sees the tables as they were then.
        tables: Additional files to expose as tables, each written as ``[NAME=]FILE``.
        scope: The recipe whose tables the query sees. By default, it sees the whole workspace.

    Raises:
        ConfigError: If the query or an option is invalid, or the output cannot be written.
    """
    format_ = format_ or SUFFIXES.get(Path(output or "").suffix, "table")
    if output and format_ == "table":
        raise ConfigError(f"--output {output}: set --format, or use a name such as rows.csv")

    memory_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") * MEMORY_FRACTION
    memory_limit = f"{int(memory_bytes) // 2**20}MiB"
    num_threads = os.cpu_count() or 1
    if as_of is not None:
        if storage.as_of:
            raise ConfigError(f"--as-of and @{storage.as_of} both name a version: remove one")
        storage = Storage(storage.root, parse_time(as_of, time.time()))
    con = catalog.connect(storage, memory_limit, num_threads, query=query, scope=scope)
    if as_of is not None and not con.execute("SHOW TABLES").fetchall():
        raise ConfigError(f"--as-of {as_of}: no table of the query existed then")

    for table in tables:
        name, _, path = table.rpartition("=")
        try:
            con.register(name or Path(path).stem, read_user_table(path))
        except (duckdb.Error, OSError) as error:
            raise ConfigError(f"--table {table}: {str(error).splitlines()[0]}") from None

    try:
        result = con.sql(query)
        if result is None:  # The statement does not return rows.
            return
        if format_ != "table":
            save_rows(result, output, format_)
        elif sys.stdout.isatty():
            _show_box(result, max_width=200)
        else:
            _show_all(result)
    except duckdb.Error as error:
        place = f"the workspace {storage.root}"
        if scope:
            place = f"`{scope.mixture or scope.datasets[0]}` in {storage.root}"
        raise ConfigError(explain_query_error(error, query, place)) from None


def _show_all(rows: duckdb.DuckDBPyRelation) -> None:
    """Print all rows and columns. DuckDB draws at most 10,000 rows, so there may be many boxes."""
    reader = rows.to_arrow_reader(_BATCH_ROWS)
    file = getattr(sys.stdout, "buffer", io.BytesIO())  # A notebook's output has none.
    limits = {"max_rows": _BOX_ROWS, "max_width": _BOX_WIDTH}
    box = reader.schema.empty_table()
    # Batches may be short, as each branch of a UNION ends one.
    for batch in takewhile(lambda _: not has_lost_reader(file), reader):
        if len(box) + len(batch) >= _BOX_ROWS:
            _show_box(duckdb.from_arrow(box), **limits)
            box = reader.schema.empty_table()
        box = pa.concat_tables([box, pa.Table.from_batches([batch])])
    _show_box(duckdb.from_arrow(box), **limits)


def _show_box(rows: duckdb.DuckDBPyRelation, **limits: Any) -> None:
    """Print rows as a table. DuckDB itself only spells out the control characters of ASCII."""
    with redirect_stdout(io.StringIO()) as box:
        rows.show(**limits)
    sys.stdout.write(for_terminal(box.getvalue()))


def save_rows(rows: duckdb.DuckDBPyRelation, output: str | None, format_: str) -> None:
    """Write rows to a file, or else to the standard output. Raise ConfigError if this fails."""
    try:
        with open(output, "wb") if output else nullcontext(sys.stdout.buffer) as file:
            write_rows(rows, file, format_)
    except OSError as error:
        raise ConfigError(f"--output {output}: {error.strerror}") from None


def write_rows(rows: duckdb.DuckDBPyRelation, file: BinaryIO, format_: str) -> None:
    """Stream a query's rows to a file as "csv", "json" (JSON Lines), "markdown" or "parquet"."""
    if format_ == "json":
        lines = rows.query("r", "SELECT to_json(r)::VARCHAR AS line FROM r")
        assert lines is not None  # A SELECT always returns a relation.
        # JSON only escapes the control characters of ASCII.
        rows = lines.project(f"{for_terminal_sql('line')} AS line") if file.isatty() else lines
    elif format_ == "csv":
        # CSV cannot contain lists or structs, so columns are cast to text. Numbers are not,
        # because the writer quotes all text. In DuckDB, #1 is the first column.
        columns = []
        for position, (name, type_) in enumerate(zip(rows.columns, rows.types, strict=True), 1):
            cell = f"#{position}"
            if type_.id not in NUMBERS:
                cell = escape_cell_sql(f"{cell}::VARCHAR")
                if file.isatty():
                    cell = for_terminal_sql(cell)
            # PIVOT turns the values of samples into names.
            heading = for_terminal(name) if file.isatty() else name
            columns.append(f"{cell} AS {quote(escape_cell(heading))}")
        rows = rows.project(", ".join(columns))
    elif format_ == "markdown":
        rows = rows.project("COLUMNS(*)::VARCHAR")
    reader = rows.to_arrow_reader()
    # A large query must end once a program such as `head` has read enough.
    batches = takewhile(lambda _: not has_lost_reader(file), reader)

    # The writers are slow to import, and most queries only print a few rows.
    from pyarrow.csv import CSVWriter
    from pyarrow.parquet import ParquetWriter

    if format_ in ("csv", "parquet"):
        writer_class = CSVWriter if format_ == "csv" else ParquetWriter
        with writer_class(file, reader.schema) as writer:
            for batch in batches:
                writer.write(batch)
        return

    if format_ == "markdown":
        names = reader.schema.names
        file.write(f"{markdown_row(names)}\n|{'---|' * len(names)}\n".encode())
    for batch in batches:
        for row in batch.to_pylist():
            line = row["line"] if format_ == "json" else markdown_row(list(row.values()))
            file.write(f"{line}\n".encode())


def explain_query_error(error: duckdb.Error, query: str, place: str) -> str:
    """Return DuckDB's error message, with advice on missing tables, files and quotes."""
    unknown = re.search(r'Referenced column "(.+?)" not found', str(error))
    if unknown and re.search(rf'(?i)(=|<>|\bI?LIKE|\bIN *\()\s*"?{re.escape(unknown[1])}\b', query):
        name = unknown[1]
        return f"the query has no column `{name}`: for a text, use single quotes, {literal(name)}"

    missing = re.search(r"Table with name (.+?) does not exist", str(error))
    if missing:
        return (
            f"{place} has no table `{missing[1]}`: the query `SHOW TABLES` lists those that are "
            "computed. A mixture's packs need its recipe, and workspace=PATH shows all recipes"
        )

    advice = ""
    if "Cannot access file" in str(error):
        advice = "\nAdd a file of yours with --table FILE, and write with -o"
    return f"{error}{advice}"
