"""The files and settings that a user edits, as plain values. Does not import nextscale.

The media of a row is a number, its *content*. The contents 2n and 2n + 1 form a *family*: they are
near-duplicates of each other, and differ from all other contents. Contents and captions are the
*markers* that `scanner` finds.
"""

from dataclasses import dataclass, field, replace
from posixpath import basename
from typing import NamedTuple

NUM_QUALITIES = 5
JUNK = "Click here for pattern"  # Each published caption has a second one that starts like this.
FIRST_INPUT = 2048  # The input images of edits have contents from this number on.


class Layout(NamedTuple):
    """How a source stores its rows."""

    media: str
    kind: str
    has_key_column: bool = False

    @property
    def has_paths(self) -> bool:
        """Whether each table has its own folder, with images that are called 0.png and so on."""
        return (self.media, self.kind) == ("image", "jsonl")

    @property
    def has_named_files(self) -> bool:
        """Whether each row consists of files with its name, in a folder or in a tar."""
        return self.kind in ("folder", "webdataset")


LAYOUTS = {
    "image_folder": Layout("image", "folder"),
    "image_parquet": Layout("image", "parquet"),
    "image_parquet_keys": Layout("image", "parquet", has_key_column=True),
    "text_jsonl": Layout("text", "jsonl"),
    "text_jsonl_keys": Layout("text", "jsonl", has_key_column=True),
    "text_parquet": Layout("text", "parquet"),
    "text_parquet_keys": Layout("text", "parquet", has_key_column=True),
    "edit_parquet": Layout("pair", "pairs"),
    "edit_parquet_keys": Layout("pair", "pairs", has_key_column=True),
    "image_paths": Layout("image", "jsonl"),
    "image_paths_keys": Layout("image", "jsonl", has_key_column=True),
    "image_tars": Layout("image", "webdataset"),
}


class Row(NamedTuple):
    """A row of a table, or an image of a folder with its caption and metadata."""

    name: str | None  # This is the key column, or the name of the image's file.
    content: int
    caption: str
    topic: str


class Item(NamedTuple):
    """A sample of another dataset in the same workspace. Each modality has one such dataset."""

    media: str  # This is "conversation", "web" or "video".
    caption: str
    contents: tuple[int, ...]  # Its images, or its one video.


@dataclass(frozen=True)
class Settings:
    """The parts of a recipe that histories change."""

    quality_offset: int = 0  # This parameter of the operator changes all scores.
    min_quality: int = 1
    finds_near_duplicates: bool = True
    rejects_duplicates: bool = True
    balance: str | None = None  # "cap" removes rows, and "target" repeats them.
    holds_out: bool = False
    has_gate: bool = True  # Whether the second score group skips the rows with a low quality.
    joins_captions: bool = False  # Whether the published captions replace those of the rows.
    has_subset: bool = False
    stores_pixels: bool = False  # Otherwise, documents refer to the images that are in files.
    publishes_in_delta: bool = False  # If so, the table of captions keeps its earlier versions.
    model: str | None = None  # If this is set, a server captions the images, or judges the edits.
    prompt: str = "Be brief."  # It may contain the sample's {caption} as a hint.


def family_of(content: int) -> int:
    return content // 2


def input_of(content: int) -> int:
    """Return the content of an edit's input image, given that of its output."""
    return FIRST_INPUT + 2 * family_of(content)


def quality_of(content: int, offset: int) -> int:
    return (family_of(content) + offset) % NUM_QUALITIES


@dataclass
class Inputs:
    """A source and its recipe. A *file* is a table, a tar, or a subfolder with images."""

    layout: Layout
    files: dict[str, list[Row]] = field(default_factory=dict)
    settings: Settings = field(default_factory=Settings)
    earlier_settings: list[Settings] = field(default_factory=list)
    items: list[Item] = field(default_factory=list)
    # Other tables refer to rows by their names.
    published: dict[str, str] = field(default_factory=dict)  # These are new captions.
    left_out: set[str] = field(default_factory=set)  # The subset lists all other names.
    references: list[int] = field(default_factory=list)  # The contents of a second source.
    num_created: int = 0

    def key_of(self, file: str, row: Row) -> str | int | None:
        """Return a value that is equal for rows with equal keys."""
        if self.layout.has_named_files:
            return f"{file}/{row.name}"
        if self.layout.has_key_column:
            return row.name
        return f"{file}/{row.content}" if self.layout.has_paths else row.content

    def create_caption(self) -> str:
        return self._create_row().caption

    def add_item(self, media: str, shared: int | None) -> None:
        """Add a video, or a document with a new image. Both may have the content ``shared``."""
        row = self._create_row()
        contents = (row.content,)
        if shared is not None:
            contents = (shared,) if media == "video" else (shared, row.content)
        self.items.append(Item(media, row.caption, contents))

    def _create_row(self) -> Row:
        self.num_created += 1
        number = self.num_created
        topic = "common" if number % 3 else "rare"
        return Row(f"row-{number:03d}", 2 * number, f"A pattern with number {number}.", topic)

    def add_file(self, file: str, num_rows: int) -> None:
        """Write new rows to a file, which may replace an existing one."""
        self.files[file] = [self._create_row() for _ in range(num_rows)]

    replace_file = add_file

    def rename_file(self, file: str, new_name: str) -> None:
        self.files[new_name] = self.files.pop(file)

    def move_to_subfolder(self, folder: str) -> None:
        self.files = {f"{folder}/{basename(file)}": rows for file, rows in self.files.items()}

    def reshard(self, new_files: list[str]) -> None:
        """Replace all files, and deal their rows out to the new ones in turn."""
        rows = [row for rows in self.files.values() for row in rows]
        step = len(new_files)
        self.files = {file: rows[start::step] for start, file in enumerate(new_files)}

    def delete_file(self, file: str) -> None:
        del self.files[file]

    def reorder_rows(self, file: str) -> None:
        self.files[file].reverse()

    def add_row(self, file: str, index: int, values: dict) -> None:
        """Insert a row whose fields are new, except for the given ``values``."""
        self.files[file].insert(index, self._create_row()._replace(**values))

    def repeat_row(self, file: str, index: int, target: str) -> None:
        self.files[target].insert(0, self.files[file][index])

    def move_row(self, file: str, index: int, target: str) -> None:
        self.files.setdefault(target, []).append(self.files[file][index])
        self.delete_row(file, index)

    def edit_row(self, file: str, index: int, column: str) -> None:
        row = self.files[file][index]
        other_topic = "rare" if row.topic == "common" else "common"
        other = self._create_row()._replace(topic=other_topic)
        self.files[file][index] = row._replace(**{column: getattr(other, column)})

    def delete_row(self, file: str, index: int) -> None:
        del self.files[file][index]
        if not self.files[file]:
            self.delete_file(file)

    def publish_caption(self, name: str) -> None:
        self.published[name] = self.create_caption()

    def toggle_in_subset(self, name: str) -> None:
        self.left_out ^= {name}

    def add_reference(self, content: int) -> None:
        self.references.append(content)

    def joined_caption(self, row: Row) -> str | None:
        return self.published.get(row.name) if self.settings.joins_captions else None

    def is_left_out(self, row: Row) -> bool:
        return self.settings.has_subset and row.name in self.left_out

    def change_setting(self, name: str, value: object) -> None:
        self.earlier_settings.append(self.settings)
        self.settings = replace(self.settings, **{name: value})

    def undo_setting(self) -> None:
        self.settings = self.earlier_settings.pop()
