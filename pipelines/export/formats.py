"""Write the examples of a shard in the formats that other trainers read.

A writer gets an iterator, and yields an `ExportedRow` for each row that it has written.
"""

import io
import itertools
import json
import pickle
import tarfile
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, BinaryIO, NamedTuple

import pyarrow as pa
import pyarrow.parquet as pq

from nextscale.infra.schema import digest
from nextscale.infra.store.storage import Storage
from nextscale.packing.choices import choice_of
from nextscale.pipelines.export.examples import Example, Row, Settings
from nextscale.pipelines.export.messages import as_page, with_marks, without_marks
from nextscale.pipelines.sources.formats.metadata import SEVERAL, WEIGHTS

ROWS_PER_GROUP = 100  # of Parquet files, as Hugging Face recommends for images
SPLIT_FOLDERS = {"train": "data", "validation": "validation"}  # of all formats but `folder`
IMAGE = pa.struct([("bytes", pa.binary()), ("path", pa.string())])  # as `datasets` stores it
_SUFFIXES = {b"\xff\xd8": "jpg", b"\x89P": "png", b"RI": "webp"}  # by the first bytes


class ExportedRow(NamedTuple):
    """A row of the export, as the list of its shard contains it."""

    split: str
    stem: str  # the tar or Parquet file without extension, or the folder, that contains it
    sample_id: str
    files: list[str]  # The shard is only complete if these files exist.
    line: str | None = None  # JSON for a file that lists the rows of all shards


@dataclass(frozen=True)
class Shard:
    """Where examples are written."""

    export: Storage
    settings: Settings
    schema: pa.Schema  # of the rows
    number: int
    has_gaps: bool  # whether scores or captions may be missing in all rows

    def stem(self, example: Example) -> str:
        size = "{width}x{height}/".format_map(example.row) if self.settings.by_size else ""
        return f"{SPLIT_FOLDERS[example.split]}/{size}{self.number:06d}"


Copy = tuple[Example, int]  # and its number


def _webdataset(shard: Shard, examples: Iterable[Example]) -> Iterator[ExportedRow]:
    """All images are called .jpg, because readers need equal names and recognise the content."""
    # An empty tar keeps the numbers consecutive, for patterns such as {000000..000009}.tar.
    always = () if shard.settings.by_size else (f"data/{shard.number:06d}",)
    for stem, repeats in _shuffle(shard, examples, always):
        with shard.export.writing(f"{stem}.tar") as file, tarfile.open(None, "w|", file) as tar:
            for number, (example, repeat) in enumerate(repeats):
                members = {
                    "jpg": example.files[0],
                    "txt": _caption_of(example, repeat).encode(),
                    "json": json.dumps(example.row).encode(),
                }
                for suffix, content in members.items():
                    member = tarfile.TarInfo(f"{example.row['sample_id']}-{number}.{suffix}")
                    member.size = len(content)
                    tar.addfile(member, io.BytesIO(content))
                yield ExportedRow(example.split, stem, example.row["sample_id"], [f"{stem}.tar"])


def file_columns(example: str) -> list[pa.Field]:
    """Return the columns of a Parquet file that contain the images of a `Modality.example`."""
    image, images = pa.field("image", IMAGE), pa.list_(IMAGE)
    by_example = {
        "image": [image],
        "edit": [image, pa.field("inputs", images)],
        "messages": [pa.field("images", images)],
    }
    return by_example[example]


def _parquet(shard: Shard, examples: Iterable[Example]) -> Iterator[ExportedRow]:
    columns, image = file_columns(shard.settings.example), {"_type": "Image"}
    features = {field.name: image if field.type == IMAGE else [image] for field in columns}
    metadata = {"huggingface": json.dumps({"info": {"features": features}})}
    schema = pa.schema([*columns, *shard.schema], metadata)

    def to_row(example: Example) -> Row:
        cells = [{"bytes": data} for data in example.files]
        if shard.settings.example == "messages":
            messages = without_marks(example.row["messages"])
            return example.row | {"messages": messages, "images": cells}
        return example.row | {"image": cells[-1], "inputs": cells[:-1]}

    for stem, repeats in _shuffle(shard, examples):
        with shard.export.writing(f"{stem}.parquet") as file, pq.ParquetWriter(file, schema) as out:
            while group := [example for example, _ in itertools.islice(repeats, ROWS_PER_GROUP)]:
                out.write_table(pa.Table.from_pylist([*map(to_row, group)], schema))
                for example in group:
                    yield ExportedRow(
                        example.split, stem, example.row["sample_id"], [f"{stem}.parquet"]
                    )


def _imagefolder(shard: Shard, examples: Iterable[Example]) -> Iterator[ExportedRow]:
    for stem, repeats in _shuffle(shard, _write_images(shard, examples)):
        some = [example for example, _ in repeats]
        rows = [example.row for example in some]
        # `datasets` 5.2 takes the types of an image folder from one file, and not from the card.
        if shard.has_gaps:
            schema = shard.schema.insert(0, pa.field("file_name", pa.string()))
            path = f"{stem}/metadata.parquet"
            shard.export.write_rows(path, pa.Table.from_pylist(rows, schema))
        else:
            lines = "".join(json.dumps(row) + "\n" for row in rows)
            path = f"{stem}/metadata.jsonl"
            shard.export.write(path, lines.encode())
        for example in some:
            files = [path, f"{stem}/{example.row['file_name']}"]
            yield ExportedRow(example.split, stem, example.row["sample_id"], files)


def _infinity(shard: Shard, examples: Iterable[Example]) -> Iterator[ExportedRow]:
    for stem, repeats in _shuffle(shard, _write_images(shard, examples)):
        for example, repeat in repeats:
            row = dict(example.row)
            path = f"{stem}/{row.pop('file_name')}"
            values = {
                "image_path": shard.export.path(path),
                "h_div_w": row["height"] / row["width"],
                "text": "",  # the short caption, without which its loader fails
                "long_caption": _caption_of(example, repeat),
                "long_caption_type": "nextscale",
            }
            yield ExportedRow(
                example.split, stem, row["sample_id"], [path], json.dumps(values | row)
            )


def _folder(shard: Shard, examples: Iterable[Example]) -> Iterator[ExportedRow]:
    """Each repeat has its own files, because these trainers use every file equally often."""
    has_messages = shard.settings.example == "messages"
    for example in examples:
        split, id_ = example.split, example.row["sample_id"]
        name = f"{shard.number:06d}_{id_}"
        if has_messages:
            line = _write_messages(shard, example, name)
            written = [(line, line["images"])] * example.repeats
        else:
            names = (f"{name}_{repeat}" if repeat else name for repeat in range(example.repeats))
            written = [_write_captioned(shard, example, *each) for each in enumerate(names)]
        yield from (
            ExportedRow(split, split, id_, files, json.dumps(line)) for line, files in written
        )


def _write_captioned(
    shard: Shard, example: Example, repeat: int, name: str
) -> tuple[Row, list[str]]:
    """Write an image, edit or clip with sidecars. Returns its line for musubi-tuner and paths."""
    export, row, stem = shard.export, example.row, f"{example.split}/{name}"
    *inputs, output = example.files
    is_clip = shard.settings.example == "clip"
    path = f"{stem}.{'mp4' if is_clip else _suffix(output)}"
    export.write_quickly(path, output)
    line = {
        "video_path" if is_clip else "image_path": path,
        "caption": _caption_of(example, repeat),
    }
    controls = []
    for number, data in enumerate(inputs):
        controls.append(f"{example.split}_control_{number + 1}/{name}.{_suffix(data)}")
        export.write_quickly(controls[-1], data)
        line[f"control_path_{number}"] = controls[-1]
    if inputs:
        line |= {"inputs": controls, "group": row["group"], "turn": row["turn"]}
    files = [path, *controls]
    captions = row.get(SEVERAL) or [row["caption"]]
    chosen = [line["caption"]] if shard.settings.one_caption else captions
    # Each line is a caption, and kohya's scripts stop at an empty file.
    if text := "\n".join(" ".join(caption.splitlines()) for caption in chosen):
        files.append(f"{stem}.txt")
        export.write_quickly(files[-1], text.encode())
    has_values = row["metadata"] != "{}" or shard.settings.scores or row.get("transitions")
    if has_values or captions != [text]:
        values = json.loads(row["metadata"]) | row
        del values["metadata"]
        files.append(f"{stem}.json")
        export.write_quickly(files[-1], json.dumps(values).encode())
    return line, files


def _write_messages(shard: Shard, example: Example, name: str) -> Row:
    """Write the images of a conversation or page, and return its line for LLaMA-Factory."""
    paths = [f"{example.split}/{name}_{n}.{_suffix(data)}" for n, data in enumerate(example.files)]
    for path, data in zip(paths, example.files, strict=True):
        shard.export.write_quickly(path, data)
    messages = example.row["messages"]
    line = example.row | {"messages": with_marks(messages), "images": paths}
    return line if example.task == "conversation" else line | as_page(messages, paths)


WRITERS: dict[str, Callable[[Shard, Iterable[Example]], Iterator[ExportedRow]]] = {
    "webdataset": _webdataset,
    "parquet": _parquet,
    "imagefolder": _imagefolder,
    "infinity": _infinity,
    "folder": _folder,
}
FORMATS = {
    "image": tuple(WRITERS),
    "edit": ("folder", "parquet"),
    "clip": ("folder",),
    "messages": ("folder", "parquet"),
}
"""The formats for each `Modality.example`. The first is the default."""


def _suffix(image: bytes) -> str:
    return _SUFFIXES[image[:2]]


def _caption_of(example: Example, repeat: int) -> Any:
    """Return the caption that this repeat also has in the packs."""
    weights = example.row.get(WEIGHTS, ())
    if len(weights) < 2:
        return example.row["caption"]
    return example.row[SEVERAL][choice_of(example.doc_id, repeat, tuple(weights))]


def _write_images(shard: Shard, examples: Iterable[Example]) -> Iterator[Example]:
    """Write each image once, and yield its example with a ``file_name`` instead."""
    for example in examples:
        [image] = example.files
        name = f"{example.row['sample_id']}.{_suffix(image)}"
        shard.export.write_quickly(f"{shard.stem(example)}/{name}", image)
        yield example._replace(row={"file_name": name} | example.row, files=[])


def _shuffle(
    shard: Shard, examples: Iterable[Example], always: Iterable[str] = ()
) -> Iterator[tuple[str, Iterator[Copy]]]:
    """Yield each stem, also those in ``always``, with the repeats of its examples in random order.

    Sources are only fast in their own order, so the examples wait in a temporary file.
    """
    places: dict[str, list[tuple[str, int, int]]] = defaultdict(list, {s: [] for s in always})
    with tempfile.TemporaryFile() as file:
        for example in examples:
            for repeat in range(example.repeats):
                order = digest(example.row["sample_id"], str(repeat), str(shard.settings.seed))
                places[shard.stem(example)].append((order, file.tell(), repeat))
            pickle.dump(example, file)
        for stem, some in places.items():
            yield stem, ((_load(file, offset), repeat) for _, offset, repeat in sorted(some))


def _load(file: BinaryIO, offset: int) -> Example:
    file.seek(offset)
    example: Example = pickle.load(file)
    return example
