"""``nextscale sql QUERY``: a DuckDB query over all tables of a workspace."""

import os
import sys
import time
from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import BinaryIO

import duckdb

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import literal, quote
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.reports.diff import parse_time

SUFFIXES = {".csv": "csv", ".json": "json", ".jsonl": "json", ".md": "markdown"}
SUFFIXES |= {".parquet": "parquet"}
MEMORY_FRACTION = 0.5
NUMBERS = frozenset(
    "boolean tinyint smallint integer bigint hugeint utinyint usmallint uinteger ubigint "
    "float double decimal".split()
)


def run_query(
    storage: Storage,
    query: str,
    output: str | None = None,
    format_: str | None = None,
    as_of: str | None = None,
    tables: Sequence[str] = (),
) -> None:
    """Write the rows of a query to the file ``output``, or to the standard output.

    ``format_`` is table, csv, json, markdown or parquet; by default, it follows from the file's
    name. ``as_of`` is a time for `parse_time`. ``tables`` are further files, as ``[NAME=]FILE``.
    Raises ConfigError.
    """
    format_ = format_ or SUFFIXES.get(Path(output or "").suffix, "table")
    if output and format_ == "table":
        raise ConfigError(f"--output {output}: set --format, or use a name such as rows.csv")
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") * MEMORY_FRACTION
    limit, threads = f"{int(memory) >> 20}MiB", os.cpu_count() or 1
    at_s = None if as_of is None else parse_time(as_of, time.time(), "--as-of")
    con = catalog.connect(storage, limit, threads, query=query, at_s=at_s)
    if at_s is not None and not con.execute("SHOW TABLES").fetchall():
        raise ConfigError(f"--as-of {as_of}: no table of the query existed then")
    for table in tables:
        name, _, path = table.rpartition("=")
        try:  # the connection of the query can only read the workspace
            rows = duckdb.connect().sql(f"FROM {literal(path)}").to_arrow_table()
            con.register(name or Path(path).stem, rows)
        except duckdb.Error as error:
            raise ConfigError(f"--table {table}: {str(error).splitlines()[0]}") from None
    try:
        result = con.sql(query)
        if result is None:  # a statement without rows
            return
        if format_ == "table":
            result.show(max_width=200)
            return
        with open(output, "wb") if output else nullcontext(sys.stdout.buffer) as file:
            write_rows(result, file, format_)
    except duckdb.Error as error:
        raise ConfigError(explain_query_error(error)) from None
    except OSError as error:
        raise ConfigError(f"--output {output}: {error.strerror}") from None


def write_rows(rows: duckdb.DuckDBPyRelation, file: BinaryIO, format_: str) -> None:
    """Write rows as csv, json (an object per line), markdown or parquet."""
    if format_ == "json":
        lines = rows.query("r", "SELECT to_json(r)::VARCHAR AS line FROM r")
        assert lines is not None  # only for statements without rows
        rows = lines
    elif format_ == "csv":  # quotes all texts, and cannot contain lists and structs
        columns = enumerate(zip(rows.columns, rows.types, strict=True), 1)
        rows = rows.project(
            ", ".join(
                f"#{number}" if type_.id in NUMBERS else f"#{number}::VARCHAR AS {quote(name)}"
                for number, (name, type_) in columns
            )
        )
    elif format_ == "markdown":
        rows = rows.project("COLUMNS(*)::VARCHAR")
    reader = rows.to_arrow_reader()
    # Slow to import, and most queries only print a few rows
    from pyarrow.csv import CSVWriter
    from pyarrow.parquet import ParquetWriter

    if format_ in ("csv", "parquet"):
        writer = CSVWriter if format_ == "csv" else ParquetWriter
        with writer(file, reader.schema) as table:
            for batch in reader:
                table.write(batch)
        return
    if format_ == "markdown":
        names = reader.schema.names
        file.write(f"| {' | '.join(names)} |\n|{'---|' * len(names)}\n".encode())
    for batch in reader:
        for row in batch.to_pylist():
            cells = (str(value).replace("|", "\\|").replace("\n", " ") for value in row.values())
            line = row["line"] if format_ == "json" else f"| {' | '.join(cells)} |"
            file.write(f"{line}\n".encode())


def explain_query_error(error: duckdb.Error) -> str:
    """Return DuckDB's message, which marks the place in the query, and what to do."""
    advice = ""
    if "Table with name" in str(error):
        advice = "\nTables that are not computed yet do not exist: see `nextscale status RECIPE`"
    if "Cannot access file" in str(error):
        advice = "\nAdd a file of yours with --table FILE, and write with -o"
    return f"{error}{advice}"
