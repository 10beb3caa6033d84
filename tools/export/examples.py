"""Read the documents of one part as examples: rows of texts and values, with their files.

To export images at full size, the operator that built the documents runs again with ``originals``.
Texts, cropped bars and blurred boxes therefore match the documents, for every modality. The images
become *portable* files, which have no metadata and which plain Pillow decodes as we do (see
`infra.image.portable`).
"""

import itertools
import json
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import compress
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from nextscale.infra.cards import URL_SECRETS
from nextscale.infra.errors import StorageError
from nextscale.infra.schema import CHOICES, UNCERTAIN_COPY, digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.columns import without_pack_limits
from nextscale.operators.metadata_fields import parse_metadata
from nextscale.operators.video.clip_probe import ClipProbe
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.sources.document_pixels import require_pixels
from nextscale.pipelines.sources.formats.metadata import SEVERAL, WEIGHTS
from nextscale.pipelines.sources.look_up import CREDIT_KEYS, LICENCE_KEYS
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.stages.build_documents.images import ScoredFilesInput
from nextscale.tools.export.messages import MESSAGES, has_masked_answer, to_messages

ALL_FIELDS = ("all",)
# These metadata fields are needed to credit authors. Other fields may reveal names or locations.
DEFAULT_FIELDS = (*LICENCE_KEYS, "licensename", "licenseurl", *CREDIT_KEYS, "url")
# A key with a URL or an absolute path may contain secrets, or names that `fields` leaves out.
PRIVATE_KEY = re.compile(r":/|(^|\s)/")
USES_TYPE = np.int16
VALIDATION_USES = -1
CONVERSATION = "conversation"  # The task of a conversation's document.
_READ_ROWS = 64  # The number of documents that are in memory at a time.

_SIZE = [("width", pa.int32()), ("height", pa.int32())]
_CAPTION = [("caption", pa.string()), *_SIZE]
COLUMNS = {
    "image": [*_CAPTION, (SEVERAL, pa.list_(pa.string())), (WEIGHTS, pa.list_(pa.float64()))],
    "edit": [*_CAPTION, ("group", pa.string()), ("turn", pa.int32())],
    "clip": [*_CAPTION, ("transitions", pa.list_(pa.string()))],
    "messages": [("messages", MESSAGES)],
}
"""The columns that are specific to each kind of example (`Modality.example`)."""

Row = dict[str, Any]


@dataclass(frozen=True)
class Settings:
    """The options of an export, which `export_dataset` documents."""

    dataset: str
    example: str  # The kind of example, which is a key of `COLUMNS`.
    format: str
    images: str  # Either "original" or "level".
    by_size: bool
    one_caption: bool
    scores: tuple[str, ...]
    fields: tuple[str, ...]  # The metadata fields to export.
    seed: int


@dataclass(frozen=True)
class Inputs:
    """The inputs that all shards of an export have in common."""

    storage: Storage
    settings: Settings
    schema: pa.Schema  # The schema of the exported rows.
    phase: PhaseSpec  # The phase that computes the documents.
    documents: TableRecord  # The table that it has computed.
    probe: ClipProbe | None  # The video decoder's settings, if clips are exported.
    held_out: tuple[str, ...]  # The files that list the held-out samples.


@dataclass(frozen=True)
class ExportJob:
    """The Parquet files of the workspace from which one shard is written."""

    number: int  # The shard's number, which equals the part number of its documents.
    version: str  # A hash of the input files and the export's settings.
    source: Source
    documents: str
    samples: str
    decisions: str
    scores: tuple[str, ...]
    names: Mapping[str, str]  # The original file names by sample id (see `file_names`).
    # In the export of a mixture, this has a `USES_TYPE` for each row of the documents: how often it
    # is packed for training, or `VALIDATION_USES`. It replaces the decisions and the split.
    uses: bytes | None = None

    @property
    def list_name(self) -> str:
        """The name of the file that lists the shard's rows. It changes with the shard's inputs."""
        return f"{self.number:06d}-{self.version[:12]}.parquet"


class Example(NamedTuple):
    """A captioned image or clip, one turn of an edit, or a conversation or page."""

    doc_id: str
    task: str
    row: Row
    files: list[bytes]  # The encoded media in document order, so an edit's inputs come first.
    split: str  # Either "train" or "validation".
    repeats: int
    is_masked: bool = False  # Whether it is a conversation in which an answer has no loss.


def row_schema(example: str, scores: Iterable[pa.Field]) -> pa.Schema:
    """Return the schema of the rows for a key of `COLUMNS`, with score columns at the end."""
    texts = [(name, pa.string()) for name in ("source", "key", "metadata")]
    values = [(field.name, field.type) for field in scores]
    return pa.schema([("sample_id", pa.string()), *COLUMNS[example], *texts, *values])


def read_examples(inputs: Inputs, job: ExportJob) -> Iterator[Example]:
    """Yield the examples of one shard, in the order in which their media are stored.

    Raises StorageError if a source file has changed or can no longer be read.
    """
    settings = inputs.settings
    samples = _read_samples(inputs, job)
    if settings.example == "clip":
        documents = _clip_documents(inputs, job, samples)
    elif settings.images == "original":
        documents = _original_documents(inputs, job, samples)
    else:
        documents = _stored_documents(inputs, job, samples)

    for document in documents:
        # A multi-turn edit is one document with several samples. Each becomes its own example.
        turns = itertools.groupby(document["segments"], key=lambda segment: segment["sample_id"])
        for sample_id, turn in turns:
            sample = samples.get(sample_id)
            if sample is None:
                continue

            segments = list(turn)
            values = sample | _content(settings.example, document["task"], segments)
            values["metadata"] = _select_fields(sample["metadata"], settings.fields)
            # A key with a URL or an absolute path may contain secrets, so it is hashed.
            if PRIVATE_KEY.search(sample["key"]):
                values["key"] = digest(sample["key"])
            # A score is missing if the sample did not pass the gate of its score group.
            row = {name: values.get(name) for name in inputs.schema.names}
            files = [segment["image"] for segment in segments if segment["kind"] == "image"]
            yield Example(
                doc_id=document["doc_id"],
                task=document["task"],
                row=row,
                files=files,
                split=sample["split"],
                repeats=sample["repeats"],
                is_masked=document["task"] == CONVERSATION and has_masked_answer(segments),
            )


def _read_samples(inputs: Inputs, job: ExportJob) -> dict[str, Row]:
    """Return the values, the split and the repeats of the samples to export, by their ids."""
    storage = inputs.storage
    documents = storage.read_table(job.documents, ["sample_ids", "error"])
    is_exported = without_pack_limits(documents["error"]).is_null()
    ids = pc.unique(pc.list_flatten(documents.filter(is_exported)["sample_ids"]))

    def read(path: str, *names: str) -> dict[str, Row]:
        table = storage.read_table(path, ["sample_id", *names])
        rows = table.filter(pc.is_in(table["sample_id"], ids)).to_pylist()
        return {row["sample_id"]: row for row in rows}

    samples = read(job.samples, "source", "key", "metadata", "group", "turn")
    for sample_id, decision in read(job.decisions, "repeats").items():
        samples[sample_id] |= decision

    for path in job.scores if inputs.settings.scores else ():
        for sample_id, scores in read(path, *inputs.settings.scores).items():
            samples[sample_id] |= scores

    if job.uses is not None:
        return _select_packed(samples, documents["sample_ids"], job.uses)

    held_out_roles = {}
    for path in inputs.held_out:
        for sample_id, row in read(path, "role").items():
            held_out_roles[sample_id] = row["role"]

    # A tag's decisions do not show that a later takedown holds a sample.
    if inputs.storage.as_of:
        counts = forgotten.count_rereads(inputs.storage, samples)
        held_out_roles |= dict.fromkeys(compress(samples, counts), UNCERTAIN_COPY)

    exported = {}
    for sample_id, sample in samples.items():
        # Relatives of held-out samples, such as their duplicates, belong to neither split.
        if held_out_roles.get(sample_id, "validation") != "validation":
            continue
        if not sample["repeats"]:  # Only packs need this sample.
            continue
        if sample_id in held_out_roles:
            exported[sample_id] = sample | {"split": "validation", "repeats": 1}
        else:
            exported[sample_id] = sample | {"split": "train"}
    return exported


def _select_packed(
    samples: dict[str, Row], sample_ids: pa.ChunkedArray, uses: bytes
) -> dict[str, Row]:
    """Return the packed samples with their split and repeats, given the ids of each document."""
    packed = {}
    counts = np.frombuffer(uses, USES_TYPE).tolist()
    for ids, count in zip(sample_ids.to_pylist(), counts, strict=True):
        split = "validation" if count == VALIDATION_USES else "train"
        for sample_id in ids if count else ():
            packed[sample_id] = samples[sample_id] | {"split": split, "repeats": max(count, 1)}
    return packed


def _stored_documents(inputs: Inputs, job: ExportJob, samples: dict[str, Row]) -> Iterator[Row]:
    """Yield the stored documents of a shard that have an exported sample and did not fail."""
    with inputs.storage.open(job.documents) as file:
        for batch in pq.ParquetFile(file).iter_batches(_READ_ROWS):
            ids = batch["sample_ids"].to_pylist()
            is_exported = [any(id_ in samples for id_ in row_ids) for row_ids in ids]
            rows = pa.table(batch).filter(pc.and_(pa.array(is_exported), batch["error"].is_null()))
            yield from require_pixels(inputs.storage, inputs.documents, rows).to_pylist()


def _original_documents(inputs: Inputs, job: ExportJob, samples: dict[str, Row]) -> Iterator[Row]:
    """Rebuild the samples' documents from the source files, with their images at full size."""
    storage = inputs.storage
    phase = inputs.phase
    stored = storage.read_table(job.documents, ["doc_id", "sample_ids"]).to_pylist()
    doc_ids = [row["doc_id"] for row in stored if any(id_ in samples for id_ in row["sample_ids"])]
    # Originals need all files, also those to which documents only refer.
    kept = phase.input
    if isinstance(kept, ScoredFilesInput):
        kept = replace(kept, refers=False)
    rows = kept.rows(storage, job.number)
    rows = rows.filter(pc.is_in(rows["doc_id"], pa.array(doc_ids, pa.string())))

    operator: Any = phase.operators[0]
    operator = replace(operator, originals=True)

    for start in range(0, len(rows), _READ_ROWS):
        batch = kept.load(storage, rows.slice(start, _READ_ROWS))
        batch = operator(batch)
        names = {"doc_id", "sample_id", "task", "segments", "error"} & {*batch.column_names}
        for document in batch.select(sorted(names)).to_pylist():
            if document["error"]:
                message = document["error"]["message"]
                fix = "restore the file"
                fix += "" if inputs.storage.as_of else ", or run `nextscale curate` again"
                if document["error"]["type"] == "transform":
                    message = f"at the full size of {document['sample_id']}, {message}"
                    fix = "correct the transform, or export with `--images level`"
                is_changed = document["error"]["type"] == "changed"  # Its message has a fix.
                raise StorageError(message if is_changed else f"{message}: {fix}")
            yield document


def _clip_documents(inputs: Inputs, job: ExportJob, samples: dict[str, Row]) -> Iterator[Row]:
    """Yield a document for each clip: its caption if it has one, its video, and its transitions.

    The texts come from the captions, because a kept clip may have no stored document.
    """
    from nextscale.tools.export.clips import read_clips  # This needs the extra `video`.

    assert inputs.probe is not None
    texts = inputs.phase.input.rows(inputs.storage, job.number)
    texts = texts.select(["sample_id", "doc_id", "task", "text", "transitions"])
    clips = {clip["sample_id"]: clip for clip in texts.to_pylist()}
    rows = inputs.storage.read_table(job.samples)
    rows = rows.filter(pc.is_in(rows["sample_id"], pa.array(samples, pa.string())))

    for sample_id, data, width, height in read_clips(job.source, rows, inputs.probe):
        clip = clips[sample_id]
        segments: list[Row] = [{"kind": "text", "text": clip["text"]}] if clip["text"] else []
        # `read_examples` exports the files of "image" segments, so the video gets this kind.
        segments.append({"kind": "image", "image": data, "width": width, "height": height})
        for transition in clip["transitions"] or ():
            segments.append({"kind": "text", "text": transition["text"]})
        yield clip | {"segments": [segment | {"sample_id": sample_id} for segment in segments]}


def _content(example: str, task: str, segments: list[Row]) -> Row:
    """Convert a sample's document segments to exported columns, such as caption and image size.

    ``example`` is the kind of exported example, such as "messages" or "clip".
    """
    if example == "messages":
        return {"messages": to_messages(segments, is_conversation=task == CONVERSATION)}

    texts = [segment for segment in segments if segment["kind"] == "text"]
    images = [segment for segment in segments if segment["kind"] == "image"]
    output_image = images[-1]
    values = {"width": output_image["width"], "height": output_image["height"]}

    if example == "clip":
        # A text before the video is its caption. The others describe changes between its frames.
        transitions = [segment["text"] for segment in texts]
        has_caption = segments[0]["kind"] == "text"
        caption = transitions.pop(0) if has_caption else " ".join(filter(None, transitions))
        return values | {"caption": caption, "transitions": transitions}
    if not texts:
        return values | {"caption": "", SEVERAL: [], WEIGHTS: []}

    # In image-to-text, a question may precede the caption. Otherwise, reasoning may follow it.
    text = texts[-1] if task == "i2t" else texts[0]
    # A text may have several alternative captions, each with a sampling weight.
    choices = text.get(CHOICES) or [{"text": text["text"], "weight": 1.0}]
    total_weight = sum(choice["weight"] for choice in choices)
    return values | {
        "caption": text["text"],
        SEVERAL: [choice["text"] for choice in choices],
        WEIGHTS: [choice["weight"] / total_weight for choice in choices],
    }


def _select_fields(metadata: str | None, fields: tuple[str, ...]) -> str:
    """Return the chosen fields of a sample's metadata as a JSON object.

    Credentials are removed from the URL, unless all fields are requested. The result is never
    null, because readers could not infer a type for it.
    """
    values = parse_metadata(metadata) if metadata else None
    if not isinstance(values, dict):
        return "{}"

    # If the source is itself an export, the original fields are nested under `metadata`.
    nested_json = values.get("metadata")
    nested = parse_metadata(nested_json) if isinstance(nested_json, str) else None
    if isinstance(nested, dict):
        values = {name: value for name, value in values.items() if name != "metadata"} | nested

    if fields != ALL_FIELDS:
        values = {name: value for name, value in values.items() if name.lower() in fields}
        for name in values.keys() & {"url", "URL"}:
            if values[name]:
                values[name] = URL_SECRETS.sub("", str(values[name]))
    return json.dumps(values, ensure_ascii=False)
