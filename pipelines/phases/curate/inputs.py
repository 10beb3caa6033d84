"""What phases read: samples, kept samples, or documents, part by part.

The parts of a dataset are the parts of its sources, in the recipe's order. Tables with images split
each part by a hash of the id (`DatasetPart.slice`). Files stay small, and a row stays in its file
if the rules change.
"""

from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from nextscale.infra.schema import CAPTIONS, DOCUMENTS, SAMPLES, TOKENS, doc_id, uniform
from nextscale.infra.sql.queries import connect_in_memory
from nextscale.infra.store.part_files import without_media
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import parse_table
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.decisions.columns import EMBEDDING
from nextscale.pipelines.decisions.values import value_sql
from nextscale.pipelines.engine.phase_spec import InputPart
from nextscale.pipelines.engine.row_inputs import FILE_VERSION, row_versions, text_digests
from nextscale.pipelines.sources.parts import DatasetPart, slice_of
from nextscale.pipelines.sources.read import load_order, read_media, reject_forgotten
from nextscale.pipelines.sources.source import Source
from nextscale.tokenize_offline.extract_codes import KNOWN_IMAGES

_LARGE = (EMBEDDING, "embeddings", "tiny_thumbnail")  # scores that gates do not need


@dataclass(frozen=True)
class SampleInput:
    """Samples of a source with their media, or only those that pass the gate.

    Scores are NULL for samples that a group did not process, and such samples do not pass a gate
    that uses these scores.
    """

    source: Source
    samples: TableRecord
    earlier: tuple[TableRecord, ...] = ()  # score groups that the gate may use
    gate: str | None = None
    rejects_forgotten: bool = False  # Whether the media are compared with forgotten content.

    @property
    def columns(self) -> tuple[str, ...]:
        return (*SAMPLES.names, FILE_VERSION, *self.source.modality.loaded.names)

    @property
    def is_remote(self) -> bool:
        return self.source.is_remote

    @property
    def _places(self) -> str:
        """Changes if other files may be found. The rows are then read again."""
        return "|".join(self.source.allowed_folders)

    def part(self, number: int) -> InputPart:
        part = self.samples.parts[number]
        versions = (part.version, *(r.parts[number].version for r in self.earlier))
        return InputPart(part.origin, (*versions, self._places) if self._places else versions)

    def rows(self, storage: Storage, part: int) -> pa.Table:
        rows = _add_to_versions(read_samples(storage, self.samples, part), self._places)
        if self.earlier or self.gate:
            passed = self._passed(storage, part, rows)["sample_id"].combine_chunks()
            rows = rows.filter(pc.is_in(rows["sample_id"], passed))
        return load_order(rows)

    def _passed(self, storage: Storage, part: int, samples: pa.Table) -> pa.Table:
        """Return the ids of samples that did not fail in an earlier group and pass the gate."""
        con = connect_in_memory()
        con.register("s", samples)
        groups = []
        for i, record in enumerate(self.earlier):
            groups.append(f"g{i}")
            with storage.open(record.path(part)) as file:
                names = [name for name in pq.read_schema(file).names if name not in _LARGE]
            con.register(groups[-1], storage.read_table(record.path(part), names))
        joins = " ".join(f"LEFT JOIN {name} USING (sample_id)" for name in groups)
        no_errors = " AND ".join(f"{name}.error IS NULL" for name in ("s", *groups))
        # The gate was checked before the start (rules.check_expression).
        return con.sql(
            f"SELECT sample_id FROM (SELECT * EXCLUDE (error) FROM s {joins} WHERE {no_errors}) "
            f"WHERE {value_sql(self.gate or 'true')}"
        ).to_arrow_table()

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        rows = read_media(self.source, rows)
        return reject_forgotten(storage, self.source, rows) if self.rejects_forgotten else rows


@dataclass(frozen=True)
class StoredInput(SampleInput):
    """Samples with the columns of earlier score groups instead of their media."""

    reads: frozenset[str] = frozenset()  # the columns that the operators need

    @cached_property
    def _stored(self) -> list[tuple[TableRecord, list[str]]]:
        """The groups that are read, each with these columns."""
        columns = (
            [name for name, *_ in record.metadata.get("columns", ()) if name in self.reads]
            for record in self.earlier
        )
        return [pair for pair in zip(self.earlier, columns, strict=True) if pair[1]]

    @property
    def columns(self) -> tuple[str, ...]:
        return (
            *SAMPLES.names,
            FILE_VERSION,
            *(name for _, names in self._stored for name in names),
        )

    @property
    def is_remote(self) -> bool:
        return False

    def rows(self, storage: Storage, part: int) -> pa.Table:
        rows = storage.read_table(self.samples.path(part))
        passed = self._passed(storage, part, rows)["sample_id"].combine_chunks()
        needed = [n for n in SAMPLES.names if n in {"sample_id", "key", "error", *self.reads}]
        # They stay in the order of their ids, which is that of the stored scores.
        rows = rows.select(needed).filter(pc.is_in(rows["sample_id"], passed))
        versions = np.zeros(len(rows), np.uint64)
        for number, (record, _) in enumerate(self._stored):
            ids = storage.read_table(record.path(part), ["sample_id"])["sample_id"].combine_chunks()
            row = pc.index_in(rows["sample_id"], ids)  # null outside of the group's gate
            of_group = row_versions(storage, record, part).take(row).fill_null(0).to_numpy()
            versions = versions * np.uint64(31) + of_group
            rows = rows.append_column(f"_row_{number}", row)
        rows = rows.append_column("_part", pa.repeat(pa.scalar(part), len(rows)))
        return rows.append_column(FILE_VERSION, pa.array(versions))

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        for number, (record, names) in enumerate(self._stored):
            row, path = rows[f"_row_{number}"], record.path(rows["_part"][0].as_py())
            stored = storage.read_rows(path, row.drop_null().to_numpy(), names)
            if row.null_count:
                stored = stored.take(pc.index_in(row, row.drop_null(), skip_nulls=True))
            for name in names:
                rows = rows.append_column(name, stored[name])
        return rows


def _add_to_versions(rows: pa.Table, text: str) -> pa.Table:
    """Return rows whose versions also depend on a text, unless it is empty."""
    if not text:
        return rows
    versions = text_digests(f"{version}|{text}" for version in rows[FILE_VERSION].to_pylist())
    return rows.set_column(rows.column_names.index(FILE_VERSION), FILE_VERSION, versions)


def read_samples(storage: Storage, samples: TableRecord, part: int) -> pa.Table:
    """Return a part of `samples` with the versions of the files that its rows refer to."""
    rows = storage.read_table(samples.path(part))
    return rows.append_column(FILE_VERSION, row_versions(storage, samples, part))


@dataclass(frozen=True)
class ScoreColumns:
    """Score columns that a later phase reads as text, null for samples without a score."""

    names: tuple[str, ...] = ()
    groups: tuple[TableRecord, ...] = ()  # the tables of all sources that contain them

    def of(self, source: Source) -> tuple[TableRecord, ...]:
        """Return the tables of one source."""
        return tuple(r for r in self.groups if parse_table(r.table).name == source.name)


@dataclass(frozen=True)
class KeptInput:
    """Samples that the decisions keep, optionally with media, captions, scores and document ids."""

    parts: tuple[DatasetPart, ...]
    decisions: TableRecord
    captions: TableRecord | None = None
    media: bool = True
    document: tuple[str, str] | None = None  # dataset and task, if each row becomes a document
    # A t2i document becomes i2t if u(sample_id, inversion_seed) < inversion. Its id contains the
    # task, so that another share only changes the documents that it converts.
    inversion: float = 0.0
    inversion_seed: int = 0
    scores: ScoreColumns = field(default_factory=ScoreColumns)
    has_other_text: bool = False  # so that a missing caption is not an error

    @property
    def columns(self) -> tuple[str, ...]:
        added = [
            ("text", self.captions is not None),
            ("task", self.document is not None),
            ("doc_id", self.document is not None),
        ]
        names = (name for name, is_added in added if is_added)
        media = self.parts[0].source.modality.loaded.names if self.parts else ["bytes"]
        return (*SAMPLES.names, FILE_VERSION, *names, *(media * self.media), *self.scores.names)

    @cached_property
    def is_remote(self) -> bool:
        return any(part.source.is_remote for part in self.parts)

    def part(self, number: int) -> InputPart:
        place = self.parts[number]
        read = [place.samples.parts[place.part], self.decisions.parts[place.index]]
        if self.captions is not None:
            read.append(self.captions.parts[place.index])
        read += [scores.parts[place.part] for scores in self.scores.of(place.source)]
        versions = (*(part.version for part in read), *place.source.allowed_folders)
        return InputPart(place.origin, versions)

    def rows(self, storage: Storage, part: int) -> pa.Table:
        place = self.parts[part]
        rows = read_samples(storage, place.samples, place.part)
        rows = _add_to_versions(rows, "|".join(place.source.allowed_folders))
        kept = storage.read_table(self.decisions.path(place.index), ["sample_id", "status"])
        kept = kept.filter(pc.equal(kept["status"], "kept"))["sample_id"].combine_chunks()
        rows = rows.filter(pc.is_in(rows["sample_id"], kept))
        if place.slices > 1:
            # All turns of a conversation are in one slice.
            ids = pc.coalesce(rows["group"], rows["sample_id"]).to_pylist()
            in_slice = [slice_of(id_, place.slices) == place.slice for id_ in ids]
            rows = rows.filter(pa.array(in_slice, pa.bool_()))
        if self.captions is not None:
            rows = self._with_captions(storage, place.index, rows)
        for name in self.scores.names:
            rows = rows.append_column(name, self._score(storage, place, name, rows["sample_id"]))
        if self.document is not None:
            rows = self._as_documents(*self.document, rows)
        # `load` needs the part, because each part has its own source.
        rows = rows.append_column("_part", pa.repeat(pa.scalar(part), len(rows)))
        return load_order(rows)

    def _with_captions(self, storage: Storage, index: int, rows: pa.Table) -> pa.Table:
        assert self.captions is not None
        captions = storage.read_table(self.captions.path(index), ["sample_id", "text", "error"])
        indices = pc.index_in(rows["sample_id"], captions["sample_id"].combine_chunks())
        captions = captions.take(indices)
        rows = rows.append_column(CAPTIONS.field("text").remove_metadata(), captions["text"])
        errors = captions["error"]
        if self.has_other_text:
            without = pc.equal(pc.struct_field(errors, "type"), "no_caption")
            errors = pc.if_else(pc.fill_null(without, False), pa.scalar(None, errors.type), errors)
        return rows.set_column(rows.column_names.index("error"), "error", errors)

    def _as_documents(self, dataset: str, task: str, rows: pa.Table) -> pa.Table:
        samples = rows["sample_id"].to_pylist()
        tasks = [task] * len(samples)
        if task == "t2i":
            u = (uniform(sample, self.inversion_seed) for sample in samples)
            tasks = ["i2t" if number < self.inversion else task for number in u]
            if "text" in rows.column_names and not self.has_other_text:
                # An image that is kept without a caption has nothing to predict as i2t.
                is_bare = pc.and_(rows["text"].is_null(), rows["error"].is_null())
                tasks = pc.if_else(is_bare, task, pa.array(tasks, pa.string())).to_pylist()
        ids = [doc_id(dataset, task, [s]) for task, s in zip(tasks, samples, strict=True)]
        rows = rows.append_column("task", pa.array(tasks, pa.string()))
        return rows.append_column("doc_id", pa.array(ids, pa.string()))

    def _score(
        self, storage: Storage, place: DatasetPart, name: str, samples: pa.ChunkedArray
    ) -> pa.ChunkedArray:
        """Return a score of these samples as text."""
        for record in self.scores.of(place.source):
            table = storage.read_table(record.path(place.part), ["sample_id", name])
            if name in table.column_names:
                row = pc.index_in(samples, table["sample_id"].combine_chunks())
                return table[name].take(row).cast(pa.string())
        raise KeyError(f"no score group of {place.source.name} has a column {name}")

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        if not len(rows) or not self.media:
            return rows.drop_columns(["_part"])
        source = self.parts[rows["_part"][0].as_py()].source
        return read_media(source, rows.drop_columns(["_part"]))


@dataclass(frozen=True)
class DocumentInput:
    """Documents in stored order."""

    documents: TableRecord
    columns = tuple(DOCUMENTS.names)
    is_remote = False  # documents are in the workspace

    def part(self, number: int) -> InputPart:
        part = self.documents.parts[number]
        return InputPart(part.origin, (part.version,))

    def rows(self, storage: Storage, part: int) -> pa.Table:
        rows = storage.read_table(without_media(self.documents.path(part)), ["doc_id", "error"])
        rows = rows.append_column("_row", pa.array(range(len(rows)), pa.int32()))
        rows = rows.append_column("_part", pa.repeat(pa.scalar(part), len(rows)))
        return rows.append_column(FILE_VERSION, row_versions(storage, self.documents, part))

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        if not len(rows):
            bare = pa.schema([field.remove_metadata() for field in DOCUMENTS])
            return bare.empty_table()
        tables = []
        for part in pc.unique(rows["_part"]).to_pylist():
            numbers = rows.filter(pc.equal(rows["_part"], part))["_row"].to_pylist()
            tables.append(storage.read_rows(self.documents.path(part), numbers))
        return pa.concat_tables(tables)


@dataclass(frozen=True)
class KnownCodesInput(DocumentInput):
    """Documents with the codes of their images, if other documents have the same images."""

    known: tuple[tuple[TableRecord, TableRecord], ...]  # documents of the same sources, and tokens

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        loaded = super().load(storage, rows)
        if not (self.known and len(rows)):
            return loaded
        part, samples = rows["_part"][0].as_py(), {*map(tuple, loaded["sample_ids"].to_pylist())}
        codes: dict[tuple[Any, ...], list[dict[str, Any]]] = {}
        for documents, tokens in self.known:
            ids = storage.read_table(without_media(documents.path(part)), ["sample_ids"])
            numbers = [n for n, row in enumerate(ids[0].to_pylist()) if tuple(row) in samples]
            # Both tables are sorted by the id of the document.
            stored, coded = (
                storage.read_rows(record.path(part), numbers)["segments"].to_pylist()
                for record in (documents, tokens)
            )
            codes |= {_key(s): _images(c) for s, c in zip(stored, coded, strict=True) if c}
        known = [codes.get(_key(segments)) for segments in loaded["segments"].to_pylist()]
        return loaded.append_column(KNOWN_IMAGES, pa.array(known, TOKENS.field("segments").type))


def _images(segments: list[dict[str, Any]] | None) -> list[dict[str, Any]]:
    return [segment for segment in segments or () if segment["kind"] == "image"]


def _key(segments: list[dict[str, Any]] | None) -> tuple[Any, ...]:
    return tuple(tuple(image.values()) for image in _images(segments))
