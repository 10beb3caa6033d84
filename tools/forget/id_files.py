"""Read the file of `forget --ids`: a line for each sample, or a table as `sql` writes it."""

import duckdb

from nextscale.infra.errors import ConfigError
from nextscale.infra.text import read_text
from nextscale.pipelines.sources.formats.file_types import table_kind
from nextscale.pipelines.sources.formats.small_tables import (
    find_table,
    is_text_table,
    read_unpacked_text,
    read_user_table,
    split_rows,
)

_COLUMNS = ("sample_id", "key")  # The first one wins, because several sources may share a key.
_NO_COLUMN = "name the column with the samples `sample_id` or `key`"


def read_ids(path: str) -> list[str]:
    """Return the sample ids or keys in a file. Raises ConfigError."""
    try:
        if is_text_table(path):
            names = _read_cells(path)
        elif table_kind(path) in ("parquet", "jsonl"):
            names = _read_column(path)
        else:
            names = read_text(path).strip().split("\n")
            names = names[1:] if names[0].strip().lower() in _COLUMNS else names
    except OSError as error:
        raise ConfigError(f"--ids {path}: {error.strerror or error}") from None
    except duckdb.Error as error:
        raise ConfigError(f"--ids {path}: {str(error).splitlines()[0]}") from None
    return [name.strip() for name in names if name.strip()]


def _read_cells(path: str) -> list[str]:
    """Return the names in a CSV or TSV file. A single column needs no header."""
    place = f"--ids {path}"
    text = read_unpacked_text(path)
    table = find_table(text, place, _COLUMNS)
    if table is not None:
        columns = [column for column in map(table.find, _COLUMNS) if column is not None]
        # A row that a person has added may only have a key.
        return [next((row.cells[i] for i in columns if row.cells[i]), "") for row in table.rows]
    rows = split_rows(text, place)
    for row in rows:
        if len(row.cells) > 1:
            raise ConfigError(f"{place}: line {row.line} has {len(row.cells)} cells: {_NO_COLUMN}")
    return [row.cells[0] for row in rows]


def _read_column(path: str) -> list[str]:
    """Return the names in a Parquet or JSON file."""
    table = read_user_table(path)
    columns = [table[name].to_pylist() for name in _COLUMNS if name in table.column_names]
    if not columns:
        raise ConfigError(f"--ids {path} has {', '.join(table.column_names):.200}: {_NO_COLUMN}")
    rows = zip(*columns, strict=True)
    return [next((str(cell) for cell in cells if cell is not None), "") for cells in rows]
