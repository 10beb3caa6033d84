"""The settings for reading the tables of a source, and for joining further tables."""

from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import ClassVar, Literal

from nextscale.infra.text import AUTO

# These options are part of each CSV file's version instead of the source's identity. Setting one
# then only changes the rows that it affects, and no video is cut or scored again.
PARSING_OPTIONS = ("header_line", "quotes")
SHARD = "{shard}"  # In the path of `Annotations`, this stands for each tar or table of the source.


@dataclass(frozen=True, kw_only=True)
class TableOptions:
    """How to find the rows and columns of a table that does not describe itself."""

    # The code page of the caption files and tables without a byte order mark, such as cp1252,
    # cp1251, gbk or cp932. With `auto`, they are UTF-8.
    encoding: str = AUTO
    # For a JSON file that is one object, its member that holds the rows, or "." if each member is
    # a row. The name of such a row is in the column `key`, and a text or list is in `value`.
    records: str = ""
    # The names of the columns of a list or CSV file that has no header.
    column_names: tuple[str, ...] = ()
    # What separates the `column_names`, without any quoting. The last column gets the rest of the
    # line. By default, a list is split at white space, and the delimiter of CSV is detected.
    delimiter: str = ""
    # The number of the line with the header of a CSV file, if a title is above it. Empty lines
    # are always skipped.
    header_line: int = 1
    # How a CSV file writes a quote inside a quoted cell: `double` as in RFC 4180, or after a
    # `backslash` as Spark does. With `none`, quotes are ordinary characters. `auto` is `double` if
    # the first MiB follows it, and otherwise the choice that gives the most regular rows.
    quotes: Literal["auto", "double", "backslash", "none"] = "auto"


@dataclass(frozen=True, kw_only=True)
class Annotations(TableOptions):
    """Further tables whose rows add captions and metadata to the samples of a source."""

    not_in_output: ClassVar[tuple[str, ...]] = PARSING_OPTIONS

    # A table, or a folder or pattern of tables, relative to the source's `path`. The extension
    # selects the container, and a .npy file is a list of ids. If each tar or table of the source
    # has its own file, {shard} is its path without the extension, as in ../scores/{shard}.csv.
    path: str
    # What `column` must equal: the `path` of the sample's file in the source, such as a/1.jpg or
    # 0.tar/a/1.jpg; its path as a `member` of its tar or ZIP archive; its `name`, 1.jpg; its
    # `stem`, 1; the sample's `key`; or its `id`. With `line`, a row belongs to the sample in the
    # same line of a list or table. The file of an edit is its output.
    by: Literal["path", "member", "name", "stem", "key", "id", "line"] = "path"
    # The table's column with that value.
    column: str = "file_name"
    # For `by: id`, the field of the sample's own metadata that has the id.
    id_column: str = "id"
    # The table's column with the caption or instruction. It replaces a sample's own caption, which
    # becomes the metadata field `alt_text`. By default, the usual names are tried, and only samples
    # without a caption get the table's.
    caption_column: str = ""
    # Whether several rows for one sample are its captions. Otherwise, they stop the run.
    several_captions: bool = False
    # Whether to reject the samples that have no row, before any of their media is read.
    subset: bool = False

    def covers(self, uri: str) -> bool:
        """Return whether ``path`` names a file of the source."""
        pattern = self.path.replace(SHARD, "*")
        return fnmatchcase(uri, pattern) or uri.startswith(f"{self.path.rstrip('/')}/")
