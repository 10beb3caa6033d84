"""Read the documents of one part as examples: rows of texts and values, with their files.

For the original images, the operator of the documents runs again without reducing them. Texts,
crops of bars and blurred boxes are therefore those of the documents, for every modality.
"""

import hashlib
import itertools
import json
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from nextscale.infra.errors import StorageError
from nextscale.infra.schema import CHOICES, digest
from nextscale.infra.store.storage import Storage
from nextscale.operators.metadata_fields import parse_metadata
from nextscale.operators.video.clip_probe import ClipProbe
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.export.messages import MESSAGES, to_messages
from nextscale.pipelines.sources.formats.metadata import SEVERAL, WEIGHTS
from nextscale.pipelines.sources.look_up import CREDIT_KEYS, LICENCE_KEYS
from nextscale.pipelines.sources.source import Source

ALL_FIELDS = ("all",)
# Users of a dataset need them to credit its authors. Others may contain names or locations.
DEFAULT_FIELDS = (*LICENCE_KEYS, "licensename", "licenseurl", *CREDIT_KEYS, "url")
# A user with a password, and the query of a signed URL
_URL_SECRETS = re.compile(r"(?<=://)[^/?#]*@|\?(?=.*(sig|token|credential|key)\w*=).*", re.I)
# A key with a URL or an absolute path may contain secrets, or names that `fields` leaves out.
_PRIVATE_KEY = re.compile(r":/|(^|\s)/")
_READ_ROWS = 64  # documents in memory at the same time

_SIZE = [("width", pa.int32()), ("height", pa.int32())]
_CAPTION = [("caption", pa.string()), *_SIZE]
COLUMNS = {
    "image": [*_CAPTION, (SEVERAL, pa.list_(pa.string())), (WEIGHTS, pa.list_(pa.float64()))],
    "edit": [*_CAPTION, ("group", pa.string()), ("turn", pa.int32())],
    "clip": [*_CAPTION, ("transitions", pa.list_(pa.string()))],
    "messages": [("messages", MESSAGES)],
}
"""The columns of each `Modality.example`, besides those that all have."""

Row = dict[str, Any]


@dataclass(frozen=True)
class Settings:
    """What an export contains."""

    dataset: str
    example: str  # a key of `COLUMNS`
    format: str
    images: str  # original or level
    by_size: bool
    one_caption: bool
    scores: tuple[str, ...]
    fields: tuple[str, ...]  # of the metadata
    seed: int


@dataclass(frozen=True)
class Inputs:
    """What all shards of an export are made from."""

    storage: Storage
    settings: Settings
    schema: pa.Schema  # of the rows
    phase: PhaseSpec  # of the documents
    probe: ClipProbe | None  # for clips
    held_out: tuple[str, ...]  # files
    not_kept: frozenset[str]  # samples with a document whose tokens have failed


@dataclass(frozen=True)
class ExportJob:
    """The files of the workspace from which a shard is made."""

    number: int  # of the shard, and of the part of the documents
    version: str  # of these files and the settings
    source: Source
    documents: str
    samples: str
    decisions: str
    scores: tuple[str, ...]

    @property
    def list_name(self) -> str:
        return f"{self.number:06d}-{self.version[:12]}.parquet"


class Example(NamedTuple):
    """A captioned image or clip, one turn of an edit, or a conversation or page."""

    doc_id: str
    task: str
    row: Row
    files: list[bytes]  # in the order of the document: the inputs of an edit come first
    split: str  # train or validation
    repeats: int


def row_schema(settings: Settings, scores: Iterable[pa.Field]) -> pa.Schema:
    """Return the columns of the rows. ``scores`` are the fields of ``settings.scores``."""
    texts = [(name, pa.string()) for name in ("source", "key", "metadata")]
    values = [(field.name, field.type) for field in scores]
    return pa.schema([("sample_id", pa.string()), *COLUMNS[settings.example], *texts, *values])


def read_examples(inputs: Inputs, job: ExportJob) -> Iterator[Example]:
    """Yield the examples in the order of their files. Raises StorageError if one has changed."""
    settings, samples = inputs.settings, _read_samples(inputs, job)
    if settings.example == "clip":
        documents = _clip_documents(inputs, job, samples)
    elif settings.images == "original":
        documents = _original_documents(inputs, job, samples)
    else:
        documents = _stored_documents(inputs.storage, job, None)
    for document in documents:
        for id_, turn in itertools.groupby(document["segments"], lambda s: s["sample_id"]):
            if (sample := samples.get(id_)) is None:
                continue
            segments = list(turn)
            values = sample | _content(settings.example, document["task"], segments)
            values["metadata"] = _select_fields(sample["metadata"], settings.fields)
            if _PRIVATE_KEY.search(sample["key"]):
                values["key"] = digest(sample["key"])
            row = {name: values.get(name) for name in inputs.schema.names}  # a gate omits scores
            files = [segment["image"] for segment in segments if segment["kind"] == "image"]
            doc_id, task = document["doc_id"], document["task"]
            yield Example(doc_id, task, row, files, sample["split"], sample["repeats"])


def _read_samples(inputs: Inputs, job: ExportJob) -> dict[str, Row]:
    """Return the values, the split and the repeats of the samples to export, by their ids."""
    storage = inputs.storage
    documents = storage.read_table(job.documents, ["sample_ids", "error"])
    ids = pc.list_flatten(documents.filter(documents["error"].is_null())["sample_ids"])
    ids = pc.unique(ids)

    def read(path: str, *names: str) -> dict[str, Row]:
        table = storage.read_table(path, ["sample_id", *names])
        rows = table.filter(pc.is_in(table["sample_id"], ids)).to_pylist()
        return {row["sample_id"]: row for row in rows}

    samples = read(job.samples, "source", "key", "metadata", "group", "turn")
    # A source notices changes of its own files, but not of those that its tables name.
    hashes = () if job.source.lists_media else ("sha256", "input_hashes")
    names = (*inputs.settings.scores, *hashes)
    scores = (read(path, *dict.fromkeys(names)) for path in job.scores if names)
    for values in read(job.decisions, "repeats"), *scores:
        for id_, row in values.items():
            samples[id_] |= row
    roles = {id_: row["role"] for p in inputs.held_out for id_, row in read(p, "role").items()}
    return {
        id_: sample
        | ({"split": "validation", "repeats": 1} if id_ in roles else {"split": "train"})
        for id_, sample in samples.items()
        if id_ not in inputs.not_kept and roles.get(id_) != "related"
    }


def _stored_documents(storage: Storage, job: ExportJob, columns: list[str] | None) -> Iterator[Row]:
    with storage.open(job.documents) as file:
        for batch in pq.ParquetFile(file).iter_batches(_READ_ROWS, columns=columns):
            yield from (document for document in batch.to_pylist() if not document["error"])


def _original_documents(inputs: Inputs, job: ExportJob, samples: dict[str, Row]) -> Iterator[Row]:
    storage, phase = inputs.storage, inputs.phase
    stored = storage.read_table(job.documents, ["doc_id", "sample_ids"]).to_pylist()
    wanted = [row["doc_id"] for row in stored if not samples.keys().isdisjoint(row["sample_ids"])]
    rows = phase.input.rows(storage, job.number)
    rows = rows.filter(pc.is_in(rows["doc_id"], pa.array(wanted, pa.string())))
    # The operators of pages compare the hashes themselves.
    is_checked = job.source.modality.is_image and any("sha256" in row for row in samples.values())
    operator: Any = phase.operators[0]
    operator = replace(operator, originals=True)
    for start in range(0, len(rows), _READ_ROWS):
        batch = phase.input.load(storage, rows.slice(start, _READ_ROWS))
        if is_checked:
            _require_scored(batch, samples)
        batch = operator(batch)
        for document in batch.select(["doc_id", "task", "segments", "error"]).to_pylist():
            if document["error"]:
                message = document["error"]["message"]
                raise StorageError(f"{message}: restore the file, or run `nextscale curate` again")
            yield document


def _require_scored(batch: pa.Table, samples: dict[str, Row]) -> None:
    """Raise StorageError if an image or edit has other files than those that were scored."""
    if "turns" in batch.column_names:
        turns = itertools.chain.from_iterable(batch["turns"].to_pylist())
        files = [(turn["sample_id"], turn["images"]) for turn in turns]
    else:
        rows = batch.select(["sample_id", "bytes"]).to_pylist()
        files = [(row["sample_id"], [row["bytes"]]) for row in rows]
    for id_, images in files:
        sample = samples.get(id_, {})
        scored = [*(sample.get("input_hashes") or ()), sample.get("sha256")]
        if sample and all(images) and scored != [hashlib.sha256(i).hexdigest() for i in images]:
            raise StorageError(
                f"an image of {sample['key']} has changed since it was scored: restore it, or "
                "`touch` the table that names it and run `nextscale curate` again"
            )


def _clip_documents(inputs: Inputs, job: ExportJob, samples: dict[str, Row]) -> Iterator[Row]:
    """Yield documents that have the video of their clip in place of its frames."""
    from nextscale.pipelines.export.clips import read_clips  # needs the extra `video`

    assert inputs.probe is not None
    segments = [f"segments.list.element.{name}" for name in ("kind", "text", "sample_id")]
    stored = _stored_documents(inputs.storage, job, ["doc_id", "task", "error", *segments])
    documents = {document["segments"][0]["sample_id"]: document for document in stored}
    rows = inputs.storage.read_table(job.samples)
    rows = rows.filter(pc.is_in(rows["sample_id"], pa.array(samples, pa.string())))
    for id_, data, width, height in read_clips(job.source, rows, inputs.probe):
        first, *others = documents[id_]["segments"]
        video = {"kind": "image", "image": data, "width": width, "height": height, "sample_id": id_}
        caption = [first] if first["kind"] == "text" else []
        transitions = [segment for segment in others if segment["kind"] == "text"]
        yield documents[id_] | {"segments": [*caption, video, *transitions]}


def _content(example: str, task: str, segments: list[Row]) -> Row:
    """Return the values of `COLUMNS` that the segments of one sample contain."""
    if example == "messages":
        return {"messages": to_messages(segments, is_conversation=task == "conversation")}
    texts = [segment for segment in segments if segment["kind"] == "text"]
    *_, image = (segment for segment in segments if segment["kind"] == "image")
    values = {"width": image["width"], "height": image["height"]}
    if example == "clip":
        has_caption = segments[0]["kind"] == "text"
        transitions = [text["text"] for text in texts[has_caption:]]
        caption = texts[0]["text"] if has_caption else " ".join(transitions)
        return values | {"caption": caption, "transitions": transitions}
    # A prompt may be followed by reasoning, and a description preceded by a question.
    text: Row = texts[-1 if task == "i2t" else 0] if texts else {"text": ""}
    choices = text.get(CHOICES) or [{"text": text["text"], "weight": 1.0}] * bool(texts)
    total = sum(choice["weight"] for choice in choices)
    return values | {
        "caption": text["text"],
        SEVERAL: [choice["text"] for choice in choices],
        WEIGHTS: [choice["weight"] / total for choice in choices],
    }


def _select_fields(metadata: str | None, fields: tuple[str, ...]) -> str:
    """Return the chosen fields as JSON. It is never null, which readers could not give a type."""
    values = metadata and parse_metadata(metadata)
    if not isinstance(values, dict):
        return "{}"
    earlier = values.get("metadata")  # if the source is an export
    if isinstance(earlier, str) and isinstance(earlier := parse_metadata(earlier), dict):
        values = {name: value for name, value in values.items() if name != "metadata"} | earlier
    if fields != ALL_FIELDS:
        values = {name: value for name, value in values.items() if name.lower() in fields}
        for name in values.keys() & {"url", "URL"}:
            values[name] = values[name] and _URL_SECRETS.sub("", str(values[name]))
    return json.dumps(values, ensure_ascii=False)
