"""Read the small tables of users: overrides, `forget --ids` and `sql --table`.

They are split into cells like the tables of sources. Unlike there, a bad row stops the command.
"""

import glob
import io
import os
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import duckdb
import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import ConfigError
from nextscale.infra.plain_text import unescape_cell
from nextscale.infra.sql.queries import literal
from nextscale.infra.text import decode_file, read_text
from nextscale.pipelines.sources.compressed import SourceStorage, compression_of
from nextscale.pipelines.sources.formats.text_tables import (
    MAX_TITLE_LINES,
    QUOTES_ADVICE,
    TextRow,
    read_rows,
)

_TYPES = (pa.int64(), pa.float64(), pa.bool_(), pa.date32(), pa.timestamp("us"))
_ZONED_TIME = pa.timestamp("us", "UTC")
# Such cells are ids, which would lose digits as numbers, or words that Arrow takes for numbers.
_NOT_A_NUMBER = r"^-?0[\dx]|^-?\d{19,}$"


class SmallTable(NamedTuple):
    """The rows of a CSV or TSV file that are not empty, without empty cells at their ends."""

    header: list[str]
    rows: list[TextRow]

    def find(self, *names: str) -> int | None:
        """Return the number of the column with the first of these lower-case names, in any case."""
        header = [name.lower() for name in self.header]
        return next((header.index(name) for name in names if name in header), None)


def split_rows(text: str, place: str, delimiter: str = "", header_line: int = 1) -> list[TextRow]:
    """Return the rows for a `SmallTable`. Raises ConfigError, which starts with ``place``."""
    rows = []
    lines = io.StringIO(text, newline="")
    for row in read_rows(lines, delimiter, header_line=header_line):
        if row.problem:
            # A small table has no settings.
            advice = "remove these quotes, or if the file is TSV, save it as CSV"
            raise ConfigError(f"{place}: {row.problem.replace(QUOTES_ADVICE, advice)}")
        cells = [unescape_cell(cell) for cell in row.cells]
        while cells and not cells[-1].strip():  # Spreadsheets save all columns that were ever used.
            cells.pop()
        if cells:
            rows.append(row._replace(cells=cells))
    return rows


def find_table(text: str, place: str, names: Collection[str]) -> SmallTable | None:
    """Return the table whose header has one of some lower-case names, or None without a header.

    Raises ConfigError, which starts with ``place``, if a row is malformed.
    """
    for number, line in enumerate(text.splitlines()[:MAX_TITLE_LINES], start=1):
        cells = (cell for row in read_rows(iter([line])) for cell in row.cells)
        if any(cell.strip().lower() in names for cell in cells):
            return _with_header(split_rows(text, place, header_line=number), place)
    return None


def _with_header(rows: list[TextRow], place: str) -> SmallTable:
    """Take the first row as the header, and give all others its number of cells."""
    if not rows:
        raise ConfigError(f"{place} is empty: add a header")
    header = [name.strip() for name in rows[0].cells]
    for row in rows[1:]:
        if len(row.cells) > len(header):
            raise ConfigError(
                f"{place}: line {row.line} has {len(row.cells)} cells, but the header has "
                f"{len(header)}: put double quotes around a text that contains commas, and "
                "remove any title above the header"
            )
        row.cells.extend([""] * (len(header) - len(row.cells)))
    return SmallTable(header, rows[1:])


def is_text_table(path: str) -> bool:
    """Return whether a file is CSV or TSV, which may be compressed."""
    name = path.rpartition(".")[0] if compression_of(path) else path
    return name.lower().endswith((".csv", ".tsv"))


def read_unpacked_text(path: str) -> str:
    """Return the text of a local file, which may be compressed. Raises OSError or ConfigError."""
    file = Path(path).absolute()
    if not compression_of(path):
        return decode_file(file.read_bytes(), path)  # It may be a pipe.
    return decode_file(SourceStorage(str(file.parent)).read(file.name), path)


def read_user_table(path: str) -> pa.Table:
    """Read a file or a pattern of files. Each line of a text file is a row, in the column ``text``.

    Raises OSError, ConfigError or duckdb.Error.
    """
    if path.lower().endswith(".txt"):
        lines = filter(None, map(str.strip, read_text(path).split("\n")))
        return pa.table({"text": pa.array(lines, pa.string())})
    pattern = glob.escape(path) if os.path.exists(path) else path
    if not is_text_table(path):
        # This needs a separate connection, because that of a query can only read the workspace.
        return duckdb.connect().sql(f"FROM {literal(pattern)}").to_arrow_table()
    files = sorted(glob.glob(pattern, recursive=True)) or [path]
    texts = pa.concat_tables(map(_read_texts, files), promote_options="default")
    return pa.table(list(map(_with_type, texts.columns)), texts.column_names)


def _read_texts(path: str) -> pa.Table:
    """Read a CSV or TSV file into columns of texts. Its first row is the header."""
    delimiter = "\t" if ".tsv" in Path(path.lower()).suffixes else ""
    table = _with_header(split_rows(read_unpacked_text(path), path, delimiter), path)
    names = [name or f"column{number}" for number, name in enumerate(table.header)]
    if len(set(names)) < len(names):
        raise ConfigError(f"{path} has two columns with the same name: rename one")

    def list_cells(column: int) -> Iterable[str | None]:
        return (row.cells[column] or None for row in table.rows)

    return pa.table([pa.array(list_cells(i), pa.string()) for i in range(len(names))], names)


def _with_type(texts: pa.ChunkedArray) -> pa.ChunkedArray:
    """Convert a column to numbers, booleans or times if all of its cells are such values."""
    if texts.null_count == len(texts):
        return texts
    has_ids = pc.any(pc.match_substring_regex(texts, _NOT_A_NUMBER)).as_py()
    for type_ in () if has_ids else (*_TYPES, _ZONED_TIME):
        with suppress(pa.ArrowInvalid):
            return texts.cast(type_)
    return texts
