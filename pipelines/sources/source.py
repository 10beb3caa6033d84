"""The settings of a source, what is known about its files, and how its modality is read."""

import hashlib
import math
import os
import pkgutil
import posixpath
import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar, Literal, NamedTuple

import pyarrow as pa

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels
from nextscale.infra.recipe_paths import FilePath, as_written
from nextscale.infra.schema import digest, sample_id
from nextscale.infra.store.storage import Storage
from nextscale.infra.video.process import VideoProcess
from nextscale.pipelines.sources.compressed import MAX_EXPANSION, SourceStorage
from nextscale.pipelines.sources.pair_columns import PRESETS, PairColumns
from nextscale.pipelines.sources.paths import Place, real_path, split_paths

# The `Modality` of each value of `media`. Its module is imported when it is first used.
MODALITIES = {
    "image": "nextscale.pipelines.sources.modalities.images:Images",
    "video": "nextscale.pipelines.sources.modalities.videos:Videos",
    "text": "nextscale.pipelines.sources.modalities.texts:Texts",
    "web": "nextscale.pipelines.sources.modalities.web:WebDocuments",
    "conversation": "nextscale.pipelines.sources.modalities.conversations:Conversations",
    "pair": "nextscale.pipelines.sources.modalities.pairs:Pairs",
}
DEFAULT_MODALITY = "image"
# The built-in kinds of sources, and what they contain unless `media` is set.
KINDS = {
    "folder": "image",
    "webdataset": "image",
    "parquet": "image",
    "jsonl": "text",
    "csv": "video",
    "pairs": "pair",
}

Row = dict[str, Any]  # of `samples`
Errors = list[dict[str, str] | None]  # of each row
_SNAPSHOT = re.compile(r"(.*/datasets--[^/]+)/snapshots/")


class SourceEntry(NamedTuple):
    """A file that contains media, or a piece of a file of lines."""

    uri: str
    sidecars: tuple[str, ...] | None  # files with captions and metadata, in order of preference
    size_bytes: int  # of the file
    version: str  # changes if the content of the file or of a sidecar does
    start: int = 0  # first byte of the piece
    is_large: bool = False  # whether it forms a part of its own


class File(NamedTuple):
    """A file as the storage lists it."""

    uri: str
    size_bytes: int
    version: str


class Columns(NamedTuple):
    """The columns of a table by their use."""

    media: list[str]
    caption: str | None
    metadata: list[str]  # without the media, other files, and embeddings
    has_uris: bool = False  # of images, or base64


class Glimpse(NamedTuple):
    """What a page shows of a sample: the start of these texts, and these images in a row."""

    texts: Sequence[str] = ()
    images: Sequence[Pixels] = ()


@dataclass(frozen=True, kw_only=True)
class Source:
    """A source of a recipe.

    A text is a chat in ``messages_column`` (a list of {role, content} or {from, value}), else
    ``prompt_column`` with ``response_column``, else ``text_column``. A table of videos names a file
    in each row, and optionally a span of it in seconds or H:MM:SS.mmm. A web document consists of
    two lists of equal length, each position with a text or the name of an image. A
    conversation is a chat with images (see `formats.messages`). All other columns are metadata.
    """

    version: ClassVar[int] = 7  # of the results of the built-in readers

    name: str  # part of every sample's id
    kind: str  # folder, webdataset, parquet, jsonl, csv, pairs, or the import path of a class
    # A folder, a file, a pattern such as data/*.tar, or a list; local or a URL such as s3://bucket.
    # The key of a file is its path below the folder that contains all of them.
    path: FilePath | tuple[FilePath, ...] = ""
    exclude: tuple[str, ...] = ()  # patterns of files and folders that are not read
    split: Literal["train", "all"] = "train"  # all: also read files for validation and tests
    max_expansion: float = MAX_EXPANSION  # compressed files that expand more often are refused
    # image, video, text, web, conversation or pair. Recipes set it for all of their sources.
    # Default: text for jsonl, video for csv, else image.
    media: str | None = None
    options: dict[str, Any] = field(default_factory=dict, hash=False)  # parameters of a class
    # A column of tables, or a field in the JSON of tars, that identifies each sample even if its
    # media are replaced. By default, the URL, path or content of the media identifies it.
    key_column: str = ""
    image_column: str = "image"  # Parquet: a file or its URI; tars: NAME in 1.NAME.jpg; "": none
    caption_column: str = "caption"  # tars: NAME in 1.NAME.txt; optional, unless renamed
    # Whether each line of the text file of an image is a caption. auto: unless they look like
    # paragraphs, a list or wrapped lines.
    caption_lines: Literal["auto", "separate", "together"] = "auto"
    text_column: str = "text"
    messages_column: str = "messages"
    prompt_column: str = "prompt"
    response_column: str = "response"
    input_column: str = "input"  # follows the prompt in a new line, as in Stanford Alpaca
    video_column: str = "video"  # tables of videos: a file, relative to `path`
    start_column: str = "start"  # may be the same column as the end: [start, end]
    end_column: str = "end"
    video_stream: int = 0  # index in the file; 0: its default or largest video stream
    texts_column: str = "texts"  # web documents
    images_column: str = "images"  # web documents and conversations
    # To which their images are relative. Default: the folder of each table, or else of the source.
    image_folder: str = ""
    # Other folders whose files the tables and pages may name, written like `path`. By default,
    # only those of `path` and `image_folder`. Symbolic links count where they lead.
    allowed_folders: tuple[FilePath, ...] = ()
    format: str | None = None  # pairs: a published dataset, see `pair_columns.PRESETS`
    columns: PairColumns | None = None  # pairs: the columns of any other dataset
    workspace: str = ""  # contains downloaded images, and is not searched; recipes set it
    part_rows: int = 100_000  # files per part of a folder
    # Tars, tables or pieces of JSONL per part. Default: 16, or more if they are small.
    part_files: int | None = None

    def __post_init__(self) -> None:
        self._set_paths(os.fspath)  # they may be of the type Path
        folders = tuple(Storage(os.fspath(folder)).root for folder in self.allowed_folders)
        object.__setattr__(self, "allowed_folders", folders)
        check_range(self, ("max_expansion",), 1)
        check_name("source name", self.name)
        if self.video_stream < 0:
            raise ConfigError(f"video_stream is {self.video_stream}: the first stream is 0")
        if self.part_rows < 1 or (self.part_files is not None and self.part_files < 1):
            raise ConfigError("part_rows and part_files must be at least 1")
        if self.media is None:
            object.__setattr__(self, "media", KINDS.get(self.kind, DEFAULT_MODALITY))
        if self.key_column and (self.is_custom or self.kind == "folder"):
            raise ConfigError(
                f"source `{self.name}`: `key_column` is for tables and tars, and the samples of "
                f"kind `{self.kind}` already have keys: remove it"
            )
        if not self.is_custom:
            self._check_kind()
            # Workers may have another current folder.
            self._set_paths(lambda path: Storage(path).root)
        elif self.modality.custom_type is not None:
            self._set_paths(as_written)  # the class may build the ids of its samples from it
        else:
            provided = " or ".join(
                modality.plural for modality in all_modalities() if modality.custom_type
            )
            raise ConfigError(
                f"source `{self.name}`: a class provides {provided}, not media "
                f"`{self.media}`: use one of the kinds {', '.join(self.modality.kinds)}"
            )

    def _set_paths(self, convert: Callable[[Any], str]) -> None:
        is_list = isinstance(self.path, list | tuple)
        path = tuple(map(convert, self.path)) if is_list else convert(self.path)
        object.__setattr__(self, "path", path)

    def _check_kind(self) -> None:
        if self.kind not in KINDS:
            raise ConfigError(
                f"kind is {self.kind!r}: choose one of {', '.join(KINDS)}, or `module:Class`"
            )
        if self.kind not in (kinds := self.modality.kinds):
            raise ConfigError(
                f"kind `{self.kind}` cannot contain media `{self.media}`: use {' or '.join(kinds)}"
            )
        if not self.path:
            raise ConfigError(f"source `{self.name}` has no `path`: add it")
        if self.options:
            raise ConfigError(f"source `{self.name}`: `options` are for classes only: remove them")
        if self.kind == "pairs":
            _ = self.pair_columns
        elif self.format or self.columns:
            raise ConfigError(
                f"source `{self.name}`: `format` and `columns` are for kind `pairs`: remove them"
            )

    @cached_property
    def modality(self) -> "Modality":
        return find_modality(str(self.media))

    @property
    def pair_columns(self) -> PairColumns:
        """The columns of a source of pairs. Raises ConfigError."""
        if self.format is None or self.columns is not None:
            if self.columns is not None and self.format is None:
                return self.columns
            raise ConfigError(
                f"source `{self.name}`: set either `format` to one of {', '.join(PRESETS)}, or "
                "`columns` to {images: [INPUT, OUTPUT], instruction: TEXT}"
            )
        if self.format not in PRESETS:
            raise ConfigError(f"format is {self.format!r}: choose one of {', '.join(PRESETS)}")
        return PRESETS[self.format]

    @property
    def is_custom(self) -> bool:
        """Whether ``kind`` is the import path of a class."""
        return ":" in self.kind

    @property
    def is_remote(self) -> bool:
        """Whether reading waits for a network."""
        return self.is_custom or not self.storage.is_local

    @property
    def identity(self) -> dict[str, Any]:
        """The settings that determine the samples."""
        if self.is_custom:
            return {name: getattr(self, name) for name in ("name", "kind", "media", "options")}
        return self.modality.identity(self) | {"key_column": self.key_column}

    @property
    def lists_media(self) -> bool:
        """Whether the media are found in folders or tars, and not through rows that name them."""
        return self.kind in ("folder", "webdataset")

    @property
    def may_repeat_keys(self) -> bool:
        """Whether several rows can have one key, which paths in folders and tars cannot."""
        is_table = not (self.is_custom or self.lists_media)
        return is_table or bool(self.key_column)

    @property
    def storage(self) -> SourceStorage:
        """The folder that contains all paths."""
        return SourceStorage(self._root_and_places[0], self.max_expansion)

    @property
    def places(self) -> tuple[Place, ...]:
        return self._root_and_places[1]

    @cached_property
    def _root_and_places(self) -> tuple[str, tuple[Place, ...]]:
        return split_paths([self.path] if isinstance(self.path, str) else self.path)

    @cached_property
    def readable_folders(self) -> tuple[str, ...]:
        """The folders whose files a table may name, without links and with a final slash."""
        roots = self.pair_columns.roots if self.kind == "pairs" else ()
        roots = tuple(root for root in roots if not self._is_link(root))
        names = (*(place.folder for place in self.places), *roots, self.image_folder or None)
        paths = [
            name if "://" in name else posixpath.join(self.storage.root, name)
            for name in names
            if name is not None
        ]
        folders = [real_path(path) for path in (*paths, *self.allowed_folders)]
        # In the cache of Hugging Face, the files of a snapshot are links to `blobs`.
        folders += [f"{match[1]}/blobs" for match in map(_SNAPSHOT.match, folders) if match]
        return tuple(f"{folder.rstrip('/')}/" for folder in folders)

    def _is_link(self, root: str) -> bool:
        """Return whether a folder is reached by a link, which a dataset may have brought along."""
        path = posixpath.normpath(posixpath.join(real_path(self.storage.root), root))
        return self.storage.is_local and root[:1] != "/" and real_path(path) != path

    @property
    def names_images(self) -> bool:
        """Whether samples have several images, which may be in archives next to the tables."""
        return self.modality.image_names_in in ("files", "bytes")

    @property
    def reads_zips(self) -> bool:
        """Whether the members of ZIP archives are files of the source."""
        return self.kind not in ("webdataset", "pairs") and not self.modality.is_streamed

    @property
    def text_columns(self) -> tuple[str, ...]:
        """The columns that may contain a sample's text. All others are metadata."""
        return (self.messages_column, self.prompt_column, self.response_column, self.text_column)

    @property
    def files_per_part(self) -> int:
        return self.part_rows if self.kind == "folder" else self.part_files or 16


class Modality(ABC):
    """Everything that differs between images, videos, texts and the other media.

    Code outside `sources.modalities` asks this object, and never compares its name. ARCHITECTURE.md
    describes how to add a modality.
    """

    name: str  # the value of `media` in recipes and in `samples`
    plural: str  # as in `nextscale init images`
    heading: str  # of its samples in the report
    # Import paths of its `Recipe` and `Pipeline`, which are in higher layers and slow to import.
    recipe: str
    pipeline: str

    kinds: tuple[str, ...]  # of the sources that can contain it
    custom_type: type | None = None  # of a sample from a user's class; None: not supported
    settings: tuple[str, ...] = ()  # fields of `Source` besides columns that change its samples
    # Tables that name its files, as (kind, columns by option). `init` prefers them to the files.
    layouts: tuple[tuple[str, dict[str, str]], ...] = ()
    without_captions = ""  # how a recipe can do without the captions of its sources
    with_captioner = ""  # how a recipe lets a model write the missing texts
    max_parquet_bytes = math.inf  # of the files of one part

    # For folders and tars, which have one file per sample:
    suffixes: frozenset[str] = frozenset()  # in lower case
    signature: re.Pattern[bytes] | None = None  # the first bytes, for files without an extension
    file_option = "image_column"  # the field of `Source` that selects among several files
    # Whether files are decoded in their place instead of being loaded. They may have any size, but
    # cannot be in compressed archives or in the cells of tables.
    is_streamed = False

    loaded = pa.schema([("bytes", pa.large_binary())])  # the columns that `read` returns
    is_crawled = False  # whether it comes from the web, so that `init` adds a rule for safety
    # What `export` writes for a sample: image, edit, clip or messages. "": it has no export.
    example = ""
    is_image = False  # whether `bytes` is an encoded image
    # The column that contains the paths or URLs of a sample's images, if it has any.
    image_names_in: Literal["uri", "files", "bytes"] | None = None

    # SQL over samples and scores: the origin by which samples are held out together, and the
    # hashes of a sample's files besides `sha256`.
    origin_sql = "sha256"
    files_sql = "[]"

    @property
    def starter(self) -> Path:
        """The commented recipe that `nextscale init` completes."""
        return Path(__file__).parents[1] / "recipes" / "starters" / f"{self.plural}.yaml"

    @abstractmethod
    def columns(self, source: Source) -> tuple[str, ...]:
        """Return the columns of tables that may contain the media. All others are metadata."""

    @abstractmethod
    def read(self, source: Source, rows: pa.Table, errors: Errors) -> Sequence[Sequence[Any]]:
        """Return the values of each column of `loaded` for rows of `samples`, or set ``errors``."""

    @abstractmethod
    def glimpse(self, source: Source, row: Row, short_side: int, videos: VideoProcess) -> Glimpse:
        """Decode a row with the columns of `loaded`. Raises DecodeError or TextError.

        Images may be reduced to ``short_side`` pixels.
        """

    def identity(self, source: Source) -> dict[str, Any]:
        """Return the settings that determine the samples of a source of a built-in kind."""
        names = ["name", "kind", "media", "image_column", "caption_column", "version"]
        names += self.settings
        if source.max_expansion != MAX_EXPANSION:
            names.append("max_expansion")
        return {name: getattr(source, name) for name in names} | {"columns": self.columns(source)}

    def sample_key(self, source: Source, value: str, row: Row) -> str:
        """Return the key of a row of `samples`, given the value of its ``key_column``.

        A modality that creates several samples from one row of a table adds what separates them.
        """
        return value

    def identify(self, source: Source, rows: Sequence[Row]) -> None:  # noqa: B027
        """Set the keys that depend on media which indexing has not read (see `sources.keys`)."""

    def sha256(self, row: Row) -> str | None:
        """Return the score ``sha256`` of a row with the columns of `loaded`, without decoding.

        Forgotten content is recognised by it. With None, only ``content_hash`` is compared.
        """
        return hashlib.sha256(row["bytes"]).hexdigest() if self.is_image else None

    def image_names(self, source: Source, rows: pa.Table) -> Iterable[str | None]:
        """Return the paths or URLs of the images of these rows of `samples`."""
        return list(rows["uri"].to_pylist())

    def describe_unused(self, source: Source, samples: list[Row]) -> str:
        """Return a note about the fields of these samples that do not reach the documents."""
        return ""

    # A modality needs the remaining methods only for the kinds of tables that can contain it.

    def find_columns(self, source: Source, uri: str, schema: pa.Schema) -> Columns:
        """Return the columns of a Parquet or CSV file. Raises WrongSchemaError."""
        raise NotImplementedError

    def index_row(
        self, source: Source, columns: Columns, uri: str, number: int, values: dict[str, Any]
    ) -> Iterator[Row]:
        """Yield the samples of a row of a Parquet or CSV file."""
        raise NotImplementedError

    def index_line(self, source: Source, uri: str, offset: int, line: bytes) -> Iterator[Row]:
        """Yield the samples of a line of JSON."""
        raise NotImplementedError

    def content(self, source: Source, values: Mapping[str, Any]) -> Any:
        """Return the media in a row of a table, or the path of their file. Raises TextError."""
        raise NotImplementedError


def find_modality(name: str) -> Modality:
    """Return the modality of a value of `media`. Raises ConfigError."""
    if name not in MODALITIES:
        raise ConfigError(f"`media` is {name!r}: choose one of {', '.join(MODALITIES)}")
    modality: Modality = pkgutil.resolve_name(MODALITIES[name])()
    return modality


def all_modalities() -> list[Modality]:
    return [find_modality(name) for name in MODALITIES]


def sample_row(source: Source, key: str, uri: str, **values: Any) -> Row:
    """Return a row of `samples`. Columns that are not in ``values`` are null."""
    return {
        "sample_id": sample_id(source.name, key),
        "source": source.name,
        "key": key,
        "uri": uri,
        "media": source.media,
        **values,
    }


def listing_paths(table: str, parts: list[list[SourceEntry]]) -> list[str]:
    """Return the paths of the lists of files of each part of a table."""
    files = (((entry.uri, entry.version) for entry in part) for part in parts)
    return [listing_path(table, number, some) for number, some in enumerate(files)]


def listing_path(table: str, part: int, files: Iterable[tuple[str, str]]) -> str:
    """Return the path of the list of a part's files, given the uri and version of each file."""
    return f"{table}/_files/{part:05d}-{digest(*map('|'.join, files))}.parquet"


def failure(stage: str, type_: str, message: str) -> dict[str, str]:
    """Return the error of a row. Its message may quote half an emoji."""
    return {"stage": stage, "type": type_, "message": message.encode(errors="replace").decode()}


def check_name(kind: str, name: str) -> None:
    """Raise ConfigError if a name cannot be a part of paths."""
    if not re.fullmatch(r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,99}", name):
        raise ConfigError(f"{kind} {name!r}: use up to 100 letters, digits, `_.-`")
