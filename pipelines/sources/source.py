"""The settings of a source, and the interface that every modality implements.

A source is a folder, bucket or table with raw data. Two independent choices describe it:

- Its ``kind`` selects a container in `sources.formats`, which finds files or a table's `Record`s.
- Its ``media`` selects a `Modality` (see `features`), which maps the fields of a record to
  rows of the table `samples`, and later reads the content of these rows.
"""

import math
import os
import pkgutil
import posixpath
import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar, Literal, Protocol

import pyarrow as pa

from nextscale.infra.config import check_range, derived
from nextscale.infra.errors import ConfigError
from nextscale.infra.recipe_paths import FilePath
from nextscale.infra.schema import Content
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.infra.text import check_encoding
from nextscale.infra.video.process import VideoProcess
from nextscale.pipelines.sources.compressed import MAX_EXPANSION, SourceStorage
from nextscale.pipelines.sources.limits import MAX_FILE_BYTES
from nextscale.pipelines.sources.paths import Place, real_path, split_paths
from nextscale.pipelines.sources.records import (
    Columns,
    Errors,
    File,
    FileLayout,
    Glimpse,
    Record,
    Row,
    SourceEntry,
)
from nextscale.pipelines.sources.registry import (
    DEFAULT_MODALITY,
    KINDS,
    MODALITIES,
    ColumnLayout,
)
from nextscale.pipelines.sources.table_options import PARSING_OPTIONS, Annotations, TableOptions

_HUGGING_FACE_SNAPSHOT = re.compile(r"(.*/datasets--[^/]+)/snapshots/")


@dataclass(frozen=True, kw_only=True)
class Source(TableOptions):
    """A folder, bucket or table from which a recipe reads its samples.

    The columns that are read depend on the modality. All other columns become metadata.

    - A text is read from the first of these that exists: a chat in ``messages_column``, the
      columns ``prompt_column`` and ``response_column``, or ``text_column``.
    - A table of videos names one file in each row, and optionally a time span within it.
    - A web document consists of two lists of equal length. Each position holds either a text or
      the name of an image.
    - A conversation is a chat with images (see `texts.messages`).
    """

    # Increase this number when the built-in readers produce different samples.
    version: ClassVar[int] = 10

    # The name of the source. Sample ids are derived from it, so renaming it changes all of them.
    name: str
    # The container: folder, webdataset, parquet, jsonl (also for JSON), csv, or list for plain text
    # with a row per line. `pairs` reads edits from any mix of tables.
    kind: str
    # The location of the data: a folder, a file, a pattern such as data/*.tar, or a list of them.
    # It can be local or a URL such as s3://bucket. A file is identified by its path relative to
    # the deepest folder that contains all given paths.
    path: FilePath | tuple[FilePath, ...] = ""
    # Glob patterns for files and folders to skip. A pattern without a slash applies at any depth.
    exclude: tuple[str, ...] = ()
    # Names or glob patterns of the tables or tars to read, relative to `path`. By default, all
    # files with an extension of the `kind` are read.
    tables: str | tuple[str, ...] = ()
    # Which dataset splits to read. `train` leaves out a validation or test split that the name of a
    # file or folder, a field `split` or a list such as test.txt defines, unless the source has
    # nothing else. `all` reads every sample. `auto` is `train`, but stops the run if only names
    # suggest a split and nothing is called train.
    split: Literal["auto", "train", "all"] = "auto"
    # The highest allowed ratio of unpacked size to compressed size. Files above it are refused,
    # which protects against decompression bombs.
    max_expansion: float = MAX_EXPANSION
    # The modality of the samples: image, video, text, web, conversation or pair. A recipe sets it
    # for all of its sources. The default is text for jsonl, video for csv, pair for pairs, and
    # otherwise image.
    media: str | None = None
    # A table column, or a JSON field in tars, with a unique key for each sample. The sample then
    # keeps its id even if its content is replaced. By default, samples are identified by their
    # URL, path or content.
    key_column: str = ""
    # The table column that holds each image, as bytes, a path or a URL. In tars, it selects the
    # member NAME in 1.NAME.jpg. Set it to "" if the table has no images.
    image_column: str = "image"
    # The table column that holds the captions. In tars, it selects the member NAME in 1.NAME.txt.
    # The default column may be missing, but a column with another name must exist.
    caption_column: str = "caption"
    # For `kind: folder`, where the caption files are if they are not beside their media, such as
    # captions/* or */prompt. The star is the name of the sample, and the extension is left out.
    caption_files: str = ""
    # Further tables with captions and metadata, which are joined in this order. A sample keeps the
    # metadata fields that it already has.
    annotations: tuple[Annotations, ...] = ()
    # The licence of the samples that state none, such as CC-BY-4.0. It becomes their metadata.
    licence: str = ""
    # How to read an image's text file if it has several lines. `separate` treats each line as a
    # caption, and `together` treats the file as one caption. `auto` keeps tags, paragraphs, lists
    # and wrapped text together, and asks for this setting if each line could be a caption.
    caption_lines: Literal["auto", "separate", "together"] = "auto"
    # The column that holds plain text. It is used for rows that do not contain a chat.
    text_column: str = "text"
    # The column that holds a chat, as a list of {role, content} or {from, value}.
    messages_column: str = "messages"
    # The column that holds the user's prompt in an instruction dataset.
    prompt_column: str = "prompt"
    # The column that holds the assistant's response in an instruction dataset.
    response_column: str = "response"
    # An optional column whose text is appended to the prompt on a new line, as in Stanford Alpaca.
    input_column: str = "input"
    # The table column that holds the path of each video file, relative to `path`.
    video_column: str = "video"
    # The column with the time at which a clip starts in its video, in seconds or as H:MM:SS.mmm.
    # If one column holds [start, end], give its name here and in `end_column`.
    start_column: str = "start"
    # The column with the time at which a clip ends in its video, in seconds or as H:MM:SS.mmm.
    end_column: str = "end"
    # The index of the stream to decode in each video file. 0 selects the file's default or
    # largest video stream.
    video_stream: int = 0
    # The column with a web document's list of texts, which is null where the document has an image.
    texts_column: str = "texts"
    # The column that lists the images of a web document or a conversation.
    images_column: str = "images"
    # The folder at which the paths of images and videos in tables start, relative to `path`. By
    # default, the folder of each table is tried first, and then the source's folder.
    image_folder: str = ""
    # A prefix to remove from the paths in tables, such as a folder on the owner's machine.
    remove_prefix: str = ""
    # A suffix to append to the paths in tables, such as .jpg if they are only ids.
    add_suffix: str = ""
    # Additional folders whose files the tables and web documents may refer to, written like
    # `path`. By default, only files below `path` and `image_folder` are read. For a symbolic link,
    # the target must be in an allowed folder.
    allowed_folders: tuple[FilePath, ...] = ()
    # For edits, the name of a published dataset whose column layout is built in, such as
    # magicbrush. `edits.columns.PRESETS` lists the names.
    format: str | None = None
    # For edits, the column layout of a dataset that has no built-in `format`.
    columns: ColumnLayout = None
    # Set automatically to the recipe's workspace, which stores downloaded images. If the workspace
    # lies inside `path`, its files are not listed as samples.
    workspace: str = ""
    # The embeddings that the recipe takes from the data (`given`).
    vector_columns: tuple[str, ...] = derived(())
    # Whether the source is only compared with. Its samples are never kept, but their duplicates in
    # other sources are flagged.
    reference: bool = False
    # For `kind: folder`, the maximum number of files in one part (one Parquet file) of the table
    # `samples`.
    part_rows: int = 100_000
    # The number of tars, tables or JSONL pieces that form one part (one Parquet file) of the table
    # `samples`. The default is 4 for images and otherwise 16, or more if the files are small.
    part_files: int | None = None

    def __post_init__(self) -> None:
        self._convert_paths(os.fspath)  # Callers may pass `Path` objects.
        folders = tuple(Storage(os.fspath(folder)).root for folder in self.allowed_folders)
        object.__setattr__(self, "allowed_folders", folders)

        check_range(self, ("max_expansion",), 1)
        check_name("source name", self.name)
        for options in (self, *self.annotations):
            check_encoding(options.encoding)
        if self.video_stream < 0:
            raise ConfigError(f"video_stream is {self.video_stream}: the first stream is 0")
        if self.part_rows < 1 or (self.part_files is not None and self.part_files < 1):
            raise ConfigError("part_rows and part_files must be at least 1")
        if self.media is None:
            object.__setattr__(self, "media", KINDS.get(self.kind, DEFAULT_MODALITY))
        if self.key_column and self.kind == "folder":
            raise ConfigError(
                f"source `{self.name}`: `key_column` is for tables and tars, and the samples of "
                f"kind `{self.kind}` already have keys: remove it"
            )

        self._check_kind()
        # The paths must be absolute, because workers may have another working directory.
        self._convert_paths(lambda path: Storage(path).root)

    def _convert_paths(self, convert: Callable[[Any], str]) -> None:
        """Apply ``convert`` to ``self.path``, or to each of its items if it is a list."""
        is_list = isinstance(self.path, list | tuple)
        path = tuple(map(convert, self.path)) if is_list else convert(self.path)
        object.__setattr__(self, "path", path)

    def _check_kind(self) -> None:
        """Raise ConfigError if the ``kind`` is unknown or contradicts other settings."""
        if self.kind == "img2dataset":
            raise ConfigError("kind is 'img2dataset': use `webdataset` for its tars, or `parquet`")
        if self.kind not in KINDS:
            raise ConfigError(
                f"kind is {self.kind!r}: choose one of {', '.join(KINDS)}. For another format, "
                "see docs/guides/ray-data.md"
            )
        kinds = self.modality.kinds
        if self.kind not in kinds:
            raise ConfigError(
                f"kind `{self.kind}` cannot contain media `{self.media}`: use {' or '.join(kinds)}"
            )
        if not self.path:
            raise ConfigError(f"source `{self.name}` has no `path`: add it")
        if self.caption_files and (self.kind != "folder" or "*" not in self.caption_files):
            raise ConfigError(
                f"caption_files is {self.caption_files!r}: use it with `kind: folder`, and with "
                "a star, as in captions/*"
            )
        self.modality.check_source(self)

    @cached_property
    def modality(self) -> "Modality":
        return find_modality(str(self.media))

    @property
    def file_layout(self) -> FileLayout:
        return self.modality.file_layout(self)

    @property
    def table_patterns(self) -> tuple[str, ...]:
        """The patterns of ``tables``, or of the published dataset. They may be empty."""
        tables = self.tables or self.file_layout.tables or ()
        return (tables,) if isinstance(tables, str) else tables

    @property
    def is_remote(self) -> bool:
        """Whether reading may wait for the network."""
        return not self.storage.is_local

    @property
    def identity(self) -> dict[str, Any]:
        """The settings that determine the samples. If they change, the source is reindexed."""
        names = [item.name for item in fields(TableOptions) if item.name not in PARSING_OPTIONS]
        names += ["key_column", "caption_files", "vector_columns"]
        names += [name for name in ("reference", "licence") if getattr(self, name)]
        settings = {name: getattr(self, name) for name in names}
        if self.modality.image_names_in != "bytes":  # Documents resolve their paths on loading.
            settings["paths"] = (self.image_folder, self.remove_prefix, self.add_suffix)
        return self.modality.identity(self) | settings

    @property
    def lists_media(self) -> bool:
        """Whether media files are found by listing folders or tars, rather than through a table."""
        return self.kind in ("folder", "webdataset")

    @property
    def skips_other_splits(self) -> bool:
        """Whether validation and test splits stay out. A reference must be compared as a whole."""
        return self.split != "all" and not self.reference

    @property
    def may_repeat_keys(self) -> bool:
        """Whether several rows can have the same key. Paths in folders and tars are unique."""
        return not self.lists_media or bool(self.key_column)

    @property
    def storage(self) -> SourceStorage:
        """The storage for the source's root: the deepest folder that contains all of its paths."""
        root, _ = self._root_and_places
        return SourceStorage(root, max_expansion=self.max_expansion, encoding=self.encoding)

    @property
    def places(self) -> tuple[Place, ...]:
        """The entries of ``path``, relative to the source's root."""
        return self._root_and_places[1]

    @cached_property
    def _root_and_places(self) -> tuple[str, tuple[Place, ...]]:
        return split_paths([self.path] if isinstance(self.path, str) else self.path)

    @cached_property
    def readable_folders(self) -> tuple[str, ...]:
        """The folders whose files a table may refer to, as real paths with a trailing slash.

        Tables are untrusted input, so they must not be able to read arbitrary files.
        """
        names = [place.folder for place in self.places]  # One for each entry of `path`.
        # Also allow a published dataset's image folders, except links, which could lead anywhere.
        names += [root for root in self.file_layout.roots if not self._is_link(root)]
        if self.image_folder:
            names.append(self.image_folder)

        paths = [
            name if "://" in name else posixpath.join(self.storage.root, name) for name in names
        ]
        folders = [real_path(path) for path in (*paths, *self.allowed_folders)]

        # In the Hugging Face cache, the files of a snapshot are links into the folder `blobs`.
        snapshots = [_HUGGING_FACE_SNAPSHOT.match(folder) for folder in folders]
        folders += [f"{snapshot[1]}/blobs" for snapshot in snapshots if snapshot]
        return tuple(f"{folder.rstrip('/')}/" for folder in folders)

    def _is_link(self, folder: str) -> bool:
        """Return whether a relative folder of a local source is reached through a symbolic link."""
        path = posixpath.normpath(posixpath.join(real_path(self.storage.root), folder))
        return self.storage.is_local and not folder.startswith("/") and real_path(path) != path

    @property
    def names_images(self) -> bool:
        """Whether a sample refers to several images, which may be in archives beside the tables."""
        return self.modality.image_names_in in ("files", "bytes")

    @property
    def reads_zips(self) -> bool:
        """Whether the members of ZIP archives are listed as if they were ordinary files."""
        return self.modality.reads_zips(self)

    @property
    def text_columns(self) -> tuple[str, ...]:
        """The columns that may contain a sample's text. All others are metadata."""
        return (self.messages_column, self.prompt_column, self.response_column, self.text_column)

    @cached_property
    def expressions(self) -> tuple[str, ...]:
        """The image, video and caption columns that are expressions (see `sources.fields`)."""
        names = (self.image_column, self.video_column, self.caption_column)
        return tuple(name for name in names if "." in name or "|" in name)

    @property
    def files_per_part(self) -> int:
        """The target number of input files for one part of the table `samples`."""
        if self.kind == "folder":
            return self.part_rows
        return self.part_files or self.modality.files_per_part


class Format(Protocol):
    """The functions that the module of each built-in file format defines."""

    def list_entries(self, source: Source, files: list[File], /) -> list[SourceEntry]:
        """Select the files that contain samples. Raises ValueError if they cannot be read."""

    def index(self, source: Source, storage: Storage, entries: pa.Table, /) -> Iterable[Row]:
        """Yield the rows of `samples` for the files in ``entries``, a table like `LISTING`."""


class Modality(ABC):
    """Everything that differs between images, videos, texts and the other kinds of data.

    Other code uses the attributes and methods of this object, and never compares its name.
    CONTRIBUTING.md describes how to add a modality.
    """

    name: str  # The value of `media` in recipes and in the table `samples`.
    plural: str  # The name on the command line, as in `nextscale init images`.
    heading: str  # The heading above the samples in the report.
    recipe: str  # The import path of the `Recipe` class, which is in a higher layer.
    starter: Path  # The recipe that `nextscale init` fills in.

    kinds: tuple[str, ...]  # The kinds of sources that can contain this modality.
    settings: tuple[str, ...] = ()  # Fields of `Source`, besides columns, that affect the samples.
    # The line of a source that `nextscale init` asks the user to complete for an unknown table.
    columns_line = "messages_column: COLUMN  # Or set prompt_column and response_column."
    without_captions = ""  # Advice for the user on how to run a recipe without given captions.
    with_captioner = ""  # Advice for the user on how to let a model write the missing texts.
    files_per_part = 16  # The default number of tars or tables that form one part.
    max_parquet_bytes = math.inf  # The maximum total size of the Parquet files that form one part.

    # The next attributes concern folders and tars, which have one file per sample.
    suffixes: frozenset[str] = frozenset()  # File extensions, in lower case and without the dot.
    # Files without an extension are recognised by matching their first bytes with this pattern.
    signature: re.Pattern[bytes] | None = None
    file_option = "image_column"  # The field of `Source` that selects among a sample's files.
    # Whether decoders stream the files from storage instead of loading them into memory. Such
    # files can have any size, but cannot be inside compressed archives or table cells.
    is_streamed = False
    max_file_bytes = MAX_FILE_BYTES  # The limit for a file that is not streamed.

    loaded = pa.schema([("bytes", pa.large_binary())])  # The columns that `read` returns.
    is_crawled = False  # For data crawled from the web, `nextscale init` adds a safety rule.
    # What `nextscale export` writes for a sample: image, edit, clip or messages. It is empty if
    # the modality cannot be exported.
    example = ""
    is_image = False  # Whether the loaded column `bytes` holds an encoded image.
    # The column that contains the paths or URLs of a sample's images, if it has any.
    image_names_in: Literal["uri", "files", "bytes"] | None = None
    reads_first_rows = True  # Whether the check before a run reads the content of a table's rows.

    # An SQL expression over samples and scores that gives the split key. Samples with the same
    # split key are held out together, and the turns of a session get the key of the first.
    split_key_sql = "sha256"
    # An SQL expression that lists the hashes of a sample's files, in addition to `sha256`.
    files_sql = "[]"

    def copy_keys(self) -> dict[str, str]:
        """Return SQL for the value that a kind of deduplication compares, if it is not the default.

        The expressions may use the scores, ``caption`` and the `copy_columns`.
        """
        return {}

    def copy_columns(self, source: Source) -> dict[str, str]:
        """Return further columns for deduplication, as SQL over one part of the samples.

        Two names choose the copy to keep. The highest ``_priority`` outranks `duplicates.prefer`,
        and the lowest ``_tie_breaker`` wins if nothing else decides.
        """
        return {}

    @property
    def has_captions(self) -> bool:
        """Whether documents contain a sample's caption, which a person can therefore correct."""
        return self.example in ("image", "edit", "clip")

    @abstractmethod
    def columns(self, source: Source) -> tuple[str, ...]:
        """Return the table columns that may hold a sample's content. All others are metadata."""

    def content_columns(self, source: Source, names: Collection[str]) -> list[str]:
        """Return which of a record's column ``names`` hold the content."""
        wanted = self.columns(source)
        return [name for name in names if name in wanted]

    @abstractmethod
    def read(self, source: Source, rows: pa.Table, errors: Errors) -> Sequence[Sequence[Any]]:
        """Read the content of samples from their source.

        Args:
            source: The source that contains the samples.
            rows: Rows of the table `samples`.
            errors: One entry per row. Rows with an error are skipped, and new errors are stored.

        Returns:
            For each column of `loaded`, one value per row.
        """

    @abstractmethod
    def hash_contents(self, source: Source, rows: pa.Table) -> list[list[Content]]:
        """Return what each sample contains, without decoding its media.

        Args:
            source: The source that contains the samples.
            rows: Rows of `samples`, with the columns that `read` has loaded.

        Returns:
            For each row, the whole sample, followed by each of its files if it has several. The
            same file must have the same hash in all modalities (`schema.hash_file`). The list is
            empty if the sample cannot be read.
        """

    @abstractmethod
    def glimpse(self, source: Source, row: Row, short_side: int, videos: VideoProcess) -> Glimpse:
        """Decode a sample for a preview in a report.

        Args:
            source: The source that contains the sample.
            row: A row of `samples`, with the columns that `read` has loaded.
            short_side: Images may be downscaled until their shorter side has this many pixels.
            videos: The subprocess that decodes videos.

        Raises:
            DecodeError: If an image or video is damaged.
            TextError: If a text is malformed.
        """

    def identity(self, source: Source) -> dict[str, Any]:
        """Return the settings of a built-in source that require reindexing when they change."""
        names = ["name", "kind", "media", "image_column", "caption_column", "version"]
        names += self.settings
        if source.max_expansion != MAX_EXPANSION:  # The user has changed the decompression limit.
            names.append("max_expansion")
        return {name: getattr(source, name) for name in names} | {"columns": self.columns(source)}

    def sample_key(self, source: Source, value: str, row: Row) -> str:
        """Return the key of a row of `samples`, given its path or the value of its ``key_column``.

        If one table row yields several samples, a subclass appends what distinguishes them.
        """
        return value

    def check_source(self, source: Source) -> None:
        """Raise ConfigError if a source's ``format`` or ``columns`` does not suit the modality."""
        if source.format or source.columns:
            raise ConfigError(
                f"source `{source.name}`: `format` and `columns` are for media `pair`: remove them"
            )

    def file_layout(self, source: Source) -> FileLayout:
        """Return where the files are, if the source names a published dataset."""
        return FileLayout()

    def own_format(self, source: Source) -> Format | None:
        """Return the module that reads a source, unless it is the usual one of its ``kind``."""
        return None

    def reads_zips(self, source: Source) -> bool:
        """Return whether the members of ZIP archives are listed as if they were ordinary files."""
        return source.kind != "webdataset" and not self.is_streamed

    def reads_links(self, source: Source) -> bool:
        """Return whether downloading or generating a sample's images needs its content."""
        return False

    def locate_files(  # noqa: B027
        self, storage: Storage, source: Source, archives: TableRecord | None, rows: Sequence[Row]
    ) -> None:
        """Resolve the column ``files`` in place, also to members of the indexed ``archives``."""

    def main_file(self, source: Source, row: Row) -> str | None:
        """Return the path that annotations refer to, if a sample consists of several files."""
        return None

    def empty_caption_error(self, source: Source, row: Row, given: str) -> dict[str, str] | None:
        """Return the error of a sample if cleaning has left nothing of its ``given`` caption."""
        return None

    def list_image_files(self, source: Source, rows: pa.Table) -> list[list[bytes | None]]:
        """Return the encoded images of each loaded sample, with None for an unreadable one."""
        return [[data] for data in rows["bytes"].to_pylist()]

    def list_shown_images(self, source: Source, rows: pa.Table) -> list[list[bytes | None]]:
        """Return those of `list_image_files` that documents show, which masks are not."""
        return self.list_image_files(source, rows)

    def list_files_in_content(self, source: Source, rows: pa.Table) -> Iterator[tuple[int, str]]:
        """Yield a row's number and a path for each file that its content names."""
        return iter(())

    def names_files(self, content: bytes) -> bool:
        """Return whether the `content` of a table row refers to other files by their paths."""
        return False

    def identify(self, source: Source, rows: Sequence[Row]) -> None:  # noqa: B027
        """Set the keys of samples that are identified by their content (see `sources.keys`).

        This is a separate step because a `Record` does not have the large cells of Parquet files.
        """

    def image_names(self, source: Source, rows: pa.Table) -> Iterable[str | None]:
        """Return the paths or URLs of all images that the given samples refer to."""
        return list(rows["uri"].to_pylist())

    def describe_unused(self, source: Source, samples: list[Row]) -> str:
        """Return a warning if the samples may not be read as the user expects, or else "".

        For example, some of their fields may never reach the training documents.
        """
        return ""

    # A subclass implements the remaining methods only if it can be read from tables.

    def find_columns(self, source: Source, uri: str, schema: pa.Schema) -> Columns:
        """Sort the columns of the Parquet or CSV file ``uri`` into content, caption and metadata.

        Raises:
            WrongSchemaError: If a required column is missing or has the wrong type.
        """
        raise NotImplementedError

    def index_record(self, source: Source, record: Record) -> Iterator[Row]:
        """Yield the samples for one readable row of a table, whichever container it comes from."""
        raise NotImplementedError

    def content(self, source: Source, values: Mapping[str, Any]) -> Any:
        """Extract a sample's content, or the path of its file, from the cells of a table row.

        Raises:
            TextError: If the row has no valid content.
        """
        raise NotImplementedError


def find_modality(name: str) -> Modality:
    """Return the modality with this name, such as "image". Raises ConfigError if it is unknown."""
    if name not in MODALITIES:
        raise ConfigError(f"`media` is {name!r}: choose one of {', '.join(MODALITIES)}")
    modality: Modality = pkgutil.resolve_name(MODALITIES[name])()
    return modality


def all_modalities() -> list[Modality]:
    return [find_modality(name) for name in MODALITIES]


def check_name(kind: str, name: str) -> None:
    """Raise ConfigError if ``name`` is unsafe in file paths.

    ``kind`` describes the name in the error message, as in "source name".
    """
    if not re.fullmatch(r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,99}", name):
        raise ConfigError(f"{kind} {name!r}: use up to 100 letters, digits, `_.-`")
