"""The shards of an export: one for each part of the documents, with a list of its samples.

    data/000003.tar                   or data/304x208/000003.tar, or a folder of images
    _shards/000003-<hash>.parquet     the stem and the sample of each row; written last

The hash covers everything that the shard is made from, so only changed shards are written again.
"""

import re
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import StorageError
from nextscale.infra.image.pixels import decode, encode_jpeg
from nextscale.infra.schema import digest
from nextscale.infra.store.storage import TEMPORARY, Storage
from nextscale.operators.image.borders import Bars
from nextscale.pipelines.sources.formats.folder import IMAGES
from nextscale.pipelines.sources.read import load_order, read_media
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.workspace.export.formats import WRITERS, Shard

EXPORTS, LISTS = "exports", "_shards"
MARKER = "_export.json"  # written first; other folders are not ours
_FILE = ("format", "width", "height", "orientation", "crop")  # columns of `Probe`
# Other files are the user's, such as the latents that a trainer stores next to the images.
_SHARD = re.compile(
    r"data/(?:\d+x\d+/)?(\d{6,})(?:\.tar|\.parquet|/metadata\.jsonl|/lines\.txt"
    rf"|/[0-9a-f]{{32}}\.(?:{'|'.join(sorted(IMAGES))}))"
)
_SUMMARY = re.compile(r"data/(\d+x\d+/)?sizes\.json|\d\.\d{3}_\d+\.jsonl|README\.md")
_READ_ROWS = 64


@dataclass(frozen=True)
class Settings:
    """What an export contains."""

    format: str
    images: str  # original or level
    by_size: bool
    scores: tuple[str, ...]
    seed: int


@dataclass(frozen=True)
class ExportJob:
    """The files of the workspace from which a shard is made."""

    number: int
    version: str  # of these files and the settings
    source: Source
    documents: str
    samples: str
    decisions: str
    scores: tuple[str, ...]
    held_out: tuple[str, ...]
    not_kept: tuple[str, ...] = ()  # ids of samples with a document whose tokens have failed

    @property
    def list_name(self) -> str:
        return f"{self.number:06d}-{self.version[:12]}.parquet"


def write_shard(storage: Storage, export: Storage, settings: Settings, job: ExportJob) -> None:
    """Write a shard and its list. Raises StorageError if an original cannot be read any more."""
    rows, images = _read_documents(storage, job)
    samples = _rows_of(storage.read_table(job.samples), rows)
    for name in "source", "key", "metadata":
        rows = rows.append_column(name, samples[name])
    scores: dict[str, Any] = {}
    for path in job.scores:
        table = _rows_of(storage.read_table(path, ["sample_id", *_FILE, *settings.scores]), rows)
        scores |= zip(table.column_names, table.columns, strict=True)
    for name in settings.scores:
        rows = rows.append_column(name, scores[name])
    if settings.images == "original":
        images = _read_originals(job.source, samples, pa.table({n: scores[n] for n in _FILE}))
        for name in "width", "height":
            rows = rows.set_column(rows.column_names.index(name), name, scores[name])
    copies = _rows_of(storage.read_table(job.decisions, ["sample_id", "copies"]), rows)["copies"]
    ids = rows["sample_id"].to_pylist()
    order = sorted(
        (digest(ids[row], str(copy), str(settings.seed)), row)
        for row, count in enumerate(copies.to_pylist())
        for copy in range(count)
    )
    rows = rows.take(pa.array([row for _, row in order], pa.int64()))
    sizes = zip(rows["width"].to_pylist(), rows["height"].to_pylist(), strict=True)
    stem = f"{job.number:06d}"
    stems = [f"data/{w}x{h}/{stem}" if settings.by_size else f"data/{stem}" for w, h in sizes]
    # An empty tar keeps the numbers consecutive, for patterns such as {000000..000009}.tar.
    empty = [f"data/{stem}"] if settings.format == "webdataset" and not settings.by_size else []
    for stem in dict.fromkeys(stems or empty):
        some = rows.filter(pa.array([other == stem for other in stems], pa.bool_()))
        for path, content in WRITERS[settings.format](Shard(stem, some, images), export.root):
            export.write(path, content)
    listed = pa.table({"stem": pa.array(stems, pa.string()), "sample_id": rows["sample_id"]})
    export.write_rows(f"{LISTS}/{job.list_name}", listed)


def _rows_of(table: pa.Table, wanted: pa.Table) -> pa.Table:
    return table.take(pc.index_in(wanted["sample_id"], table["sample_id"].combine_chunks()))


def _read_documents(
    storage: Storage, job: ExportJob
) -> tuple[pa.Table, dict[str, tuple[str, bytes]]]:
    """Return the captions and sizes of the documents for training, and their images."""
    lists = (storage.read_table(path, ["sample_id"])["sample_id"] for path in job.held_out)
    documents = storage.read_table(job.documents)
    documents = documents.filter(documents["error"].is_null())
    for left_out in (*lists, pa.chunked_array([job.not_kept], pa.string())):
        ids = pc.list_element(documents["sample_ids"], 0)
        documents = documents.filter(pc.invert(pc.is_in(ids, left_out.combine_chunks())))
    rows, images = [], {}
    for document in documents.to_pylist():
        [id_], segments = document["sample_ids"], document["segments"]
        [image] = (segment for segment in segments if segment["kind"] == "image")
        caption = segments[0 if document["task"] == "t2i" else -1]["text"] or ""
        rows.append({"sample_id": id_, "caption": caption} | image)
        images[id_] = "jpg", image["image"]
    texts = [(name, pa.string()) for name in ("sample_id", "caption")]
    schema = pa.schema([*texts, ("width", pa.int32()), ("height", pa.int32())])
    return pa.Table.from_pylist(rows, schema), images


def _read_originals(
    source: Source, samples: pa.Table, files: pa.Table
) -> dict[str, tuple[str, bytes]]:
    """Return extension and content by sample. ``files`` has the columns `_FILE` of each."""
    described = dict(zip(samples["sample_id"].to_pylist(), files.to_pylist(), strict=True))
    samples, images = load_order(samples), {}
    for start in range(0, len(samples), _READ_ROWS):
        for row in read_media(source, samples.slice(start, _READ_ROWS)).to_pylist():
            if row["error"]:
                message = row["error"]["message"]
                raise StorageError(f"{message}: restore the file, or run `nextscale curate` again")
            file, data = described[row["sample_id"]], row["bytes"]
            suffix = file["format"].lower().replace("jpeg2000", "jp2").replace("jpeg", "jpg")
            if file["orientation"] != 1 or file["crop"]:  # most trainers would not apply them
                suffix, data = "jpg", encode_jpeg(Bars.parse(file["crop"]).crop(decode(data).rgb))
            images[row["sample_id"]] = suffix, data
    return images


def files_except(export: Storage, list_names: Collection[str]) -> list[str]:
    """Return our files of the export, except those of the shards with these lists.

    Remove them in this order, because a shard is complete if its list exists.
    """
    names = export.names(LISTS)
    files = [f"{LISTS}/{name}" for name in names if name not in list_names]
    numbers = {name.partition("-")[0] for name in names if name in list_names}
    for path, _, _ in export.find():
        shard = _SHARD.fullmatch(path)
        if (
            _SUMMARY.fullmatch(path)
            or TEMPORARY.search(path)
            or (shard and shard[1] not in numbers)
        ):
            files.append(path)
    return files


def affected_exports(
    storage: Storage, sample_ids: Collection[str]
) -> Iterator[tuple[Storage, set[str]]]:
    """Yield each export of the workspace, and the lists of its shards that have these samples."""
    ids = pa.array(sorted(sample_ids), pa.string())
    for export in (Storage(storage.path(f"{EXPORTS}/{name}")) for name in storage.names(EXPORTS)):
        if export.exists(MARKER):
            names = export.names(LISTS)
            lists = ((name, export.read_table(f"{LISTS}/{name}", ["sample_id"])) for name in names)
            yield export, {name for name, rows in lists if pc.any(pc.is_in(rows[0], ids)).as_py()}


def outdated_files(export: Storage, affected: set[str]) -> list[str]:
    """Return the files to remove for the ``affected`` lists, and of an unfinished export."""
    if not affected and export.exists("README.md"):
        return []
    return files_except(export, {*export.names(LISTS)} - affected)
