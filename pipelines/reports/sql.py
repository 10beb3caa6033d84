"""``nextscale sql QUERY``: a DuckDB query over all tables of a workspace."""

import argparse
import os
import sys
import time
from contextlib import nullcontext
from pathlib import Path
from typing import BinaryIO

import duckdb

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import literal, quote
from nextscale.pipelines.arguments import add_workspace
from nextscale.pipelines.recipes.locate import open_workspace
from nextscale.pipelines.reports.diff import parse_time

FORMATS = ("table", "csv", "json", "markdown", "parquet")
SUFFIXES = {".csv": "csv", ".json": "json", ".jsonl": "json", ".md": "markdown"}
SUFFIXES |= {".parquet": "parquet"}
MEMORY_SHARE = 0.5
NUMBERS = frozenset(
    "boolean tinyint smallint integer bigint hugeint utinyint usmallint uinteger ubigint "
    "float double decimal".split()
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "query", help="for example: SELECT status, count(*) FROM decisions GROUP BY 1"
    )
    add_workspace(parser)
    parser.add_argument(
        "--as-of",
        metavar="TIME",
        help="read all tables as they were at a time such as 2026-12-20T08:00 (local time; a date "
        "is its start), or 1d or 12h ago; limited by `keep_versions_days`",
    )
    help_ = "add a CSV, JSON or Parquet file of yours as a table; may be repeated"
    parser.add_argument("--table", action="append", default=[], metavar="[NAME=]FILE", help=help_)
    parser.add_argument("-o", "--output", metavar="FILE", help="write the rows to a file")
    parser.add_argument(
        "--format",
        choices=FORMATS,
        help="default: from the name of the file, or else a table; json is one object per line",
    )


def run_command(args: argparse.Namespace) -> int:
    storage = open_workspace(args.workspace)
    format_ = args.format or SUFFIXES.get(Path(args.output or "").suffix, "table")
    if args.output and format_ == "table":
        raise ConfigError(f"--output {args.output}: set --format, or use a name such as rows.csv")
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") * MEMORY_SHARE
    limit, threads = f"{int(memory) >> 20}MiB", os.cpu_count() or 1
    at_s = None if args.as_of is None else parse_time(args.as_of, time.time(), "--as-of")
    con = catalog.connect(storage, limit, threads, query=args.query, at_s=at_s)
    if at_s is not None and not con.execute("SHOW TABLES").fetchall():
        raise ConfigError(f"--as-of {args.as_of}: no table of the query existed then")
    for table in args.table:
        name, _, path = table.rpartition("=")
        try:  # the connection of the query can only read the workspace
            rows = duckdb.connect().sql(f"FROM {literal(path)}").to_arrow_table()
            con.register(name or Path(path).stem, rows)
        except duckdb.Error as error:
            raise ConfigError(f"--table {table}: {str(error).splitlines()[0]}") from None
    try:
        result = con.sql(args.query)
        if result is None:  # a statement without rows
            return 0
        if format_ == "table":
            result.show(max_width=200)
            return 0
        with open(args.output, "wb") if args.output else nullcontext(sys.stdout.buffer) as file:
            write_rows(result, file, format_)
    except duckdb.Error as error:
        print(f"nextscale sql: {error}", file=sys.stderr)
        if "Table with name" in str(error):
            advice = "Tables that are not computed yet do not exist: see `nextscale status RECIPE`"
            print(advice, file=sys.stderr)
        if "Cannot access file" in str(error):
            print("Add a file of yours with --table FILE, and write with -o", file=sys.stderr)
        return 2
    except OSError as error:
        raise ConfigError(f"--output {args.output}: {error.strerror}") from None
    return 0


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
