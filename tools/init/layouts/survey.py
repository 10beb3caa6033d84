"""List the files under a path, and read the first rows of its tables without any settings."""

import glob
import io
import itertools
import posixpath
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

from nextscale.infra.config import build
from nextscale.infra.text import decode_or_escape, read_lines
from nextscale.pipelines.sources.file_paths import clean_name
from nextscale.pipelines.sources.formats.csv import is_web_address, read_cells
from nextscale.pipelines.sources.formats.file_types import (
    IMAGES,
    VIDEOS,
    split_name,
    table_kind,
    table_suffix,
)
from nextscale.pipelines.sources.formats.folder import METADATA_TABLES, group_sidecars
from nextscale.pipelines.sources.formats.json_records import ARRAY, WHOLE_OBJECT, list_collections
from nextscale.pipelines.sources.formats.jsonl import ORIENT_ADVICE
from nextscale.pipelines.sources.formats.metadata import SIDECARS
from nextscale.pipelines.sources.formats.tables import read_table, table_reader
from nextscale.pipelines.sources.formats.tar_records import ImageLocation
from nextscale.pipelines.sources.formats.text_tables import (
    MAX_TITLE_LINES,
    explain_r_layout,
    guess_header_line,
)
from nextscale.pipelines.sources.listing import refuse_lfs_pointers
from nextscale.pipelines.sources.records import File, Record
from nextscale.pipelines.sources.selection import select_files
from nextscale.pipelines.sources.source import Modality, Source
from nextscale.pipelines.sources.table_options import TableOptions
from nextscale.tools.init.layouts.names import (
    COLUMN_WORDS,
    FILE_WORDS,
    base_name,
    has_only_words,
    has_word,
    is_documentation,
    is_sentence,
    split_rank,
)
from nextscale.tools.init.layouts.saved_frames import find_orient

MAX_ROWS = 500  # This many rows of each table are examined.
MAX_SEARCHED_ROWS = 20_000_000  # This takes a few minutes, and covers WebVid and OpenVid.
MAX_TABLES = 40
MAX_SHARDS = 3  # This many tables are examined among those whose paths only differ in numbers.
MAX_MEMBERS = 8  # This many members of a JSON object are searched for rows.
MAX_DEPTH = 4  # Fields that are nested deeper are not examined.
_HEAD_BYTES = 1 << 20
_EXTENSION = rf"\.(?:{'|'.join(sorted(IMAGES | VIDEOS))})(?:#\d+)?\b"
_DELIMITER_AFTER_FILE = re.compile(rf"{_EXTENSION} *([\t|,;:#]*)", re.IGNORECASE)

Settings = dict[str, Any]  # Some settings of a `Source`, as a recipe contains them.


@dataclass(frozen=True)
class Layout:
    """A guess of how a dataset is stored."""

    media: str
    settings: Settings  # The source's `kind`, and all settings that differ from their defaults.
    notes: list[str] = field(default_factory=list)
    open_line: str = ""  # A line of the recipe that the user must complete.
    # Settings with which the samples can be examined although the line is open.
    assumed: Settings = field(default_factory=dict)

    def source(self, path: str) -> Source:
        """Return the source that reads ``path`` in this way. Raises ConfigError."""
        settings = {"name": "mine", "path": path, "media": self.media} | self.settings
        return build(Source, settings | self.assumed)


@dataclass(frozen=True)
class TableHead:
    """The first readable rows of a table."""

    uri: str
    options: Settings  # The `TableOptions` that the table needs.
    records: list[Record]
    # Whether the first rows name absent files, so that `records` are later rows with present ones.
    is_partial: bool = False

    @cached_property
    def fields(self) -> dict[str, list[Any]]:
        """The values that are not empty, by their expression (see `sources.fields`)."""
        values_by_field = defaultdict(list)
        for record in self.records:
            for expression, value in _flatten(record.values):
                values_by_field[expression].append(value)
        return dict(values_by_field)

    @property
    def label(self) -> str:
        """The table's path, followed by its member if it is a part of a JSON object."""
        return posixpath.normpath(f"{self.uri}/{self.options.get('records', '')}")

    @property
    def is_folder_metadata(self) -> bool:
        """Whether a folder of images or videos reads this table without any setting."""
        return posixpath.basename(self.uri) in METADATA_TABLES and "file_name" in self.names

    @property
    def is_own_listing(self) -> bool:
        """Whether this lists our export of images or clips, whose sidecars have all captions."""
        return self.names[1:] == ["caption", "sample_id", "key"]

    @cached_property
    def embedded(self) -> list[str]:
        """The Parquet columns or tar members that contain files."""
        first = self.records[0]
        members = [name for name, value in first.values.items() if isinstance(value, ImageLocation)]
        return first.columns.media if first.columns else members

    @cached_property
    def names(self) -> list[str]:
        """The names of the columns."""
        names = [name for record in self.records for name in record.values]
        return list(dict.fromkeys(names + self.embedded))


def _flatten(value: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[str, str | int]]:
    """Yield each text and whole number in a nested value, with the expression that selects it."""
    if len(path) > MAX_DEPTH:
        return
    if isinstance(value, Mapping):
        for name, item in value.items():
            yield from _flatten(item, (*path, name))
    elif isinstance(value, list):
        for number, item in enumerate(value[:MAX_MEMBERS]):
            if not isinstance(item, Mapping):
                yield from _flatten(item, path)
            elif "from" in item or "role" in item:  # The messages of a chat differ in meaning.
                yield from _flatten(item, (*path, str(number)))
            else:
                yield from _flatten(item, (*path, "*"))
    elif type(value) in (str, int) and value != "":
        yield ".".join(path), value


class Survey:
    """What a path contains. Creating it raises ConfigError if the path does not exist."""

    def __init__(self, path: str, modality: Modality) -> None:
        self.path = path
        self.modality = modality
        self.has_edits = modality.example == "edit"
        self.suffixes = VIDEOS if modality.is_streamed else IMAGES
        self.source = Source(name="mine", kind="folder", path=path, split="all")
        self.files = select_files(self.source).files
        tables = (file for file in self.files if table_kind(file.uri) or file.uri.endswith(".zip"))
        refuse_lfs_pointers(self.source, tables)
        # Reading `tables` adds a note for each file that has rows, but cannot be read. Its
        # value is whether the file has sentences, unlike a table of boxes or scores.
        self.unreadable: dict[str, bool] = {}

        # If the path only selects tables, their media may be anywhere in their folder.
        nearby = self.files
        is_selection = any(place.name for place in self.source.places)
        if is_selection and modality.example and not self._media_among(nearby):
            nearby = select_files(replace(self.source, path=self.source.storage.root)).files
        self.media = self._media_among(nearby)
        self.has_own_media = nearby is self.files and bool(self.media)
        self.media_by_stem: dict[str, list[str]] = {}
        self.media_by_name: dict[str, list[str]] = {}
        for uri in self.media:
            self.media_by_stem.setdefault(base_name(uri), []).append(uri)
            self.media_by_name.setdefault(posixpath.basename(uri), []).append(uri)

    def _media_among(self, files: list[File]) -> list[str]:
        return [file.uri for file in files if split_name(file.uri)[1] in self.suffixes]

    def find_media(self, name: str) -> list[str]:
        """Return the media files that have the name of a path or id, in any folder."""
        name = posixpath.basename(clean_name(name))
        return self.media_by_name.get(name) or self.media_by_stem.get(name, [])

    def is_file_name(self, text: str) -> bool:
        """Return whether a text looks like the name of a media file, or is the id of one."""
        return split_name(clean_name(text))[1] in self.suffixes or bool(self.find_media(text))

    @cached_property
    def sidecars(self) -> dict[str, list[File]]:
        """The text and JSON files, by their path without the extension."""
        return group_sidecars(self.source, self.files)

    @cached_property
    def _candidates(self) -> list[File]:
        """The files that may be tables, starting with those for training. Sidecars are left out."""
        files = [
            file
            for file in self.files
            if table_kind(file.uri)
            and not is_documentation(file.uri)
            and file not in self._own_sidecars
        ]
        if not self.has_edits:
            files = [file for file in files if table_kind(file.uri) != "webdataset"]
        files.sort(key=lambda file: (-split_rank(file.uri), -file.size_bytes, file.uri))

        num_shards: Counter[str] = Counter()
        chosen = []
        for file in files:
            num_shards[shard_pattern(file.uri)] += 1
            if file.size_bytes and num_shards[shard_pattern(file.uri)] <= MAX_SHARDS:
                chosen.append(file)
        return chosen[:MAX_TABLES]

    @cached_property
    def _own_sidecars(self) -> set[File]:
        """The text and JSON files that are named after a media file, such as 01_score.json."""
        found: set[File] = set()
        for stem, files in self.sidecars.items() if self.has_own_media else ():
            name = posixpath.basename(stem)
            prefixes = [name[: border.start()] for border in re.finditer(r"(?<=\d)[-_.]", name)]
            if any(map(self.find_media, (name, *prefixes))):
                found.update(files)
        return found

    @cached_property
    def not_tables(self) -> set[str]:
        """The text and JSON files that are known to have no rows."""
        uris = {file.uri for file in (*self._candidates, *self._own_sidecars)}
        uris -= {table.uri for table in self.tables}
        return {uri for uri in uris if table_suffix(uri) in SIDECARS}

    @cached_property
    def tables(self) -> list[TableHead]:
        """The readable tables. A JSON object may give several."""
        tables = []
        for file in self._candidates:
            with suppress(OSError, ValueError):  # The run reports a damaged file if it needs it.
                tables += self._read_heads(file)
        tables = [table for table in tables if table.records]
        is_flat = self.has_own_media and self.modality.has_captions and not self.has_edits
        if is_flat and not any(map(self._names_present_files, tables)):
            return self._search_later_rows(tables)
        return tables

    def _names_present_files(self, table: TableHead) -> bool:
        return any(self._has_present_file(record, table.names) for record in table.records)

    def _has_present_file(self, record: Record, columns: Sequence[str]) -> bool:
        names = (record.values.get(column) for column in columns)
        return any(type(name) in (str, int) and self.find_media(str(name)) for name in names)

    def _search_later_rows(self, tables: list[TableHead]) -> list[TableHead]:
        """Replace the first table that names some present files by these rows.

        Someone who has downloaded a part of a dataset still has the tables of the whole.
        """
        for number, table in enumerate(tables):
            columns = [name for name in table.names if has_word(name, FILE_WORDS)]
            rows = itertools.islice(self._read_shards(table), MAX_SEARCHED_ROWS if columns else 0)
            found = (record for record in rows if self._has_present_file(record, columns))
            records = list(itertools.islice(found, min(MAX_ROWS, len(self.media))))
            if records:
                tables[number] = replace(table, records=records, is_partial=True)
                break
        return tables

    def _shards(self, table: TableHead) -> list[File]:
        return [file for file in self.files if shard_pattern(file.uri) == shard_pattern(table.uri)]

    def has_shards(self, table: TableHead) -> bool:
        """Return whether other files differ from a table only in the numbers in their paths."""
        return len(self._shards(table)) > 1

    def _read_shards(self, table: TableHead) -> Iterator[Record]:
        for file in self._shards(table):
            with suppress(OSError, ValueError):
                yield from read_table(self._reader(table.options), file)

    def _reader(self, options: Settings) -> Source:
        # Any encoding reveals the structure. The proof reports if the texts need a setting.
        return table_reader(self.source, build(TableOptions, options | {"encoding": "latin-1"}))

    def _read(self, file: File, **options: Any) -> TableHead:
        """Read the first rows of a table. There are none if the options do not fit."""
        reader = self._reader(options)
        records = []
        with suppress(ValueError):
            records = list(itertools.islice(read_table(reader, file), MAX_ROWS))
        return TableHead(file.uri, options, [record for record in records if not record.error])

    def _read_heads(self, file: File) -> list[TableHead]:
        """Return the ways in which a file can be read as a table."""
        if table_suffix(file.uri) == "json":
            return self._read_json(file)
        kind = table_kind(file.uri)
        if kind not in ("csv", "list"):
            return [self._read(file)]
        with self.source.storage.open(file.uri) as stream:
            head = stream.read(_HEAD_BYTES)
        lines = list(itertools.islice(read_lines(io.BytesIO(head)), MAX_TITLE_LINES))
        if problem := explain_r_layout(lines):
            return self._note_unreadable(file, head, problem)
        return [self._read_csv(file, head, lines) if kind == "csv" else self._read_list(file)]

    def _read_csv(self, file: File, head: bytes, lines: list[str]) -> TableHead:
        """Read a CSV or TSV file, given its start. It may have a title, or no header."""
        header = next(read_cells(io.BytesIO(head), file.uri, TableOptions())).cells
        names = [cell for cell in header if re.search(_EXTENSION, cell, re.IGNORECASE)]
        if any(map(self.is_file_name, names)) or any(map(is_web_address, header)):
            return self._read(file, column_names=self._name_columns(header))
        if names:  # The delimiter is unusual.
            return self._read_list(file)

        table = self._read(file)
        header_line = guess_header_line(lines)
        if header_line == 1:
            return table
        # The texts of a single column may look like a header with its rows.
        titled = self._read(file, header_line=header_line)
        has_known_name = any(has_only_words(name, COLUMN_WORDS) for name in titled.names)
        return titled if has_known_name or (len(header) > 1 and not table.records) else table

    def _read_json(self, file: File) -> list[TableHead]:
        """Read a JSON array, JSON Lines, or each collection in an object."""
        with self.source.storage.open(file.uri) as stream:
            head = stream.read(_HEAD_BYTES)
            if re.match(rb"\s*\[\s*\[", head):
                return self._note_orient(file, head, "values")
            if ARRAY.match(head) or re.search(rb"\}\r?\n\{", head):
                return [self._read(file)]
            members = [name for name, _ in itertools.islice(list_collections(stream), MAX_MEMBERS)]

        whole = self._read(file, records=WHOLE_OBJECT)
        if any(self.is_file_name(str(key)) for key in whole.fields.get("key", ())):
            return [whole]
        tables = [self._read(file, records=name) for name in members]
        rows = {table.options["records"]: table.records for table in tables}
        if orient := find_orient(rows, self.is_file_name):
            return self._note_orient(file, head, orient)
        if members == ["schema", "data"]:  # pandas writes this with `orient="table"`.
            return tables[1:]
        has_uniform_rows = len({tuple(record.values) for record in whole.records}) == 1
        return [whole, *tables] if has_uniform_rows and "value" not in whole.names else tables

    def _note_orient(self, file: File, head: bytes, orient: str) -> list[TableHead]:
        problem = f'it has the layout of `orient="{orient}"`: {ORIENT_ADVICE}'
        return self._note_unreadable(file, head, problem)

    def _note_unreadable(self, file: File, head: bytes, problem: str) -> list[TableHead]:
        """Add a file that starts with ``head`` to `unreadable`, and return no tables."""
        start = decode_or_escape(head)
        strings = re.findall(r'"((?:[^"\\]|\\.)*+)"?', start) or re.split("[\t\n]", start)
        has_sentences = any(is_sentence(text) or "\\u" in text for text in strings)
        self.unreadable[f"{file.uri} cannot be read, because {problem}"] = has_sentences
        return []

    def _read_list(self, file: File) -> TableHead:
        """Read a text file whose lines have file names, captions or both."""
        texts = self._read(file, column_names=["caption"], delimiter="\n")
        lines = texts.fields.get("caption", [""])
        line = lines[0]
        match = _DELIMITER_AFTER_FILE.search(line)
        if not match and any(map(_DELIMITER_AFTER_FILE.search, lines[1:2])):
            return self._read(file)  # The first line is a header.

        delimiter = "\t" if "\t" in line else (match[1] if match else "")
        delimiter = delimiter or max(re.findall(r"\|+", line), default="")
        cells = [cell.strip() for cell in line.split(delimiter or None)]
        if delimiter in ("", ",", ";", ":"):  # Captions contain these, so they end the line.
            num_files = len(list(itertools.takewhile(self.is_file_name, cells)))
            cells = [cell.strip() for cell in line.split(delimiter or None, num_files)]
        # A sentence may start with the name of a file by chance, but then the others do not.
        first_cells = [line.split(delimiter or None)[0] for line in lines if line]
        if not match and not all(map(self.is_file_name, first_cells[:MAX_MEMBERS])):
            return replace(texts, options={"column_names": ["caption"]})
        options = {"delimiter": delimiter} if delimiter else {}
        return self._read(file, column_names=self._name_columns(cells), **options)

    def _name_columns(self, cells: list[str]) -> list[str]:
        """Name the columns of a table without a header after the content of its first row."""
        names = [f"column_{number + 1}" for number in range(len(cells))]
        files = [number for number, cell in enumerate(cells) if self.is_file_name(cell)]
        urls = [number for number, cell in enumerate(cells) if is_web_address(cell)]
        texts = [number for number, cell in enumerate(cells) if is_sentence(cell)]
        if urls and not texts:  # The first caption of a crawl may be a single word.
            texts = [n for n, cell in enumerate(cells) if n not in urls and not cell.isdecimal()]
        if texts:
            names[max(texts, key=lambda number: len(cells[number]))] = "caption"
        if files and not self.has_edits:
            names[files[0]] = getattr(Source, self.modality.file_option)
        elif urls and not self.has_edits:
            names[urls[0]] = getattr(Source, self.modality.file_option)
        return names


def shard_pattern(uri: str) -> str:
    """Return a glob pattern for all files whose paths only differ from this path in numbers."""
    return re.sub(r"\d+", "*", glob.escape(uri))
