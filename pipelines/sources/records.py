"""The files, table rows and errors that all readers of sources exchange."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import pyarrow as pa

from nextscale.infra.image.pixels import Pixels
from nextscale.infra.schema import digest
from nextscale.infra.store.part_files import SUFFIX

Row = dict[str, Any]  # One row of the table `samples`.
Errors = list[dict[str, str] | None]  # For each row, its error (see `failure`) or None.


class SourceEntry(NamedTuple):
    """A file that contains samples, or a piece of a large table that is indexed on its own."""

    uri: str  # The file's path, relative to the source's folder.
    sidecars: tuple[str, ...] | None  # Files with captions and metadata, in order of preference.
    size_bytes: int  # The size of the whole file.
    version: str  # A string that changes whenever the file or one of its sidecars changes.
    start: int = 0  # The byte offset at which the piece starts.
    is_large: bool = False  # A large entry gets its own part of the table `samples`.


class File(NamedTuple):
    """A file as the storage lists it."""

    uri: str
    size_bytes: int
    version: str


class FileLayout(NamedTuple):
    """Where a published dataset keeps its files."""

    tables: str = ""  # The default for the source's `tables`.
    roots: tuple[str, ...] = ()  # Further folders at which the paths of images may start.
    table_list: str = ""  # A file that lists the tables with their image folders.


class Columns(NamedTuple):
    """The column names of an input table, grouped by their purpose."""

    media: list[str]  # The columns that hold a sample's content, or the path of its file.
    caption: str | None
    metadata: list[str]  # The remaining columns, except for binary files and embeddings.
    has_uris: bool = False  # Whether the image column holds strings: paths, URLs or base64.


# Sorts the columns of a table, given its path and schema. It raises WrongSchemaError.
ColumnFinder = Callable[[str, pa.Schema], Columns]


class Record(NamedTuple):
    """One row of a table, in the same form for all containers."""

    table: str  # The table's path, relative to the source.
    # The row number, the byte offset of JSON, or a name for a tar's members or a damaged file.
    position: int | str
    values: Mapping[str, Any] = {}  # The cells by column name. Large content is left out.
    length: int | None = None  # The size of a JSON record in bytes.
    columns: Columns | None = None  # JSON and tars have no schema, and therefore no columns.
    folder: str = ""  # The folder that the dataset states for the files of this table.
    error: dict[str, str] | None = None  # The reason why the row or its table is unreadable.


class Glimpse(NamedTuple):
    """A preview of a sample. Reports show the start of its texts, and its images side by side."""

    texts: Sequence[str] = ()
    images: Sequence[Pixels] = ()


def failed_record(table: str, position: int | str, type_: str, message: str) -> Record:
    """Create the record for an unreadable row, or for a whole table. See `Record` and `failure`."""
    return Record(table, position, error=failure("index", type_, f"{table}: {message}"))


def listing_paths(table: str, parts: list[list[SourceEntry]]) -> list[str]:
    """Return, for each part of a table, the workspace path that stores its list of input files."""
    paths = []
    for number, entries in enumerate(parts):
        files = ((entry.uri, entry.version) for entry in entries)
        paths.append(listing_path(table, number, files))
    return paths


def listing_path(table: str, part: int, files: Iterable[tuple[str, str]]) -> str:
    """Return the workspace path that stores the list of input files for one part of a table.

    The name contains a hash of each file's (uri, version), so it changes when any file does.
    """
    versioned_uris = ["|".join(file) for file in files]
    return f"{table}/_files/{part:05d}-{digest(*versioned_uris)}{SUFFIX}"


def failure(stage: str, type_: str, message: str) -> dict[str, str]:
    """Create the value of the column ``error`` for a failed row.

    Args:
        stage: The step that has failed, such as "index" or "load".
        type_: A short name for the cause, such as "missing".
        message: An explanation for the user.
    """
    # The message may quote data with an unpaired surrogate, which Arrow cannot store.
    valid_message = message.encode(errors="replace").decode()
    return {"stage": stage, "type": type_, "message": valid_message}
