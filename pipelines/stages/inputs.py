"""The inputs of phases: all samples, or kept samples.

Each input implements `engine.phase_spec.Input`. Its method ``part`` returns the versions on which a
part depends, ``rows`` cheaply lists the part's rows, and ``load`` adds the large data for a batch.
The column FILE_VERSION changes with these data, so unchanged rows are reused without loading them.

The parts of a dataset are the parts of its sources, in the recipe's order. Tables with images split
each part into slices (see `sources.parts`).
"""

from dataclasses import dataclass, field
from functools import cached_property, lru_cache

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from numpy.typing import NDArray

from nextscale.infra.draws import Purpose, uniform
from nextscale.infra.schema import (
    AMENDMENTS,
    CAPTIONS,
    CONTENT_HASHES,
    IMAGE_HASHES,
    OVERRIDE,
    SAMPLES,
    SIGNATURES,
    doc_id,
)
from nextscale.infra.sql.queries import connect_in_memory
from nextscale.infra.sql.results import score_names
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten
from nextscale.infra.tables.records import TableRecord, group_by_source
from nextscale.pipelines.decisions.values import columns_of, value_sql
from nextscale.pipelines.engine.phase_spec import InputPart
from nextscale.pipelines.engine.pool import is_left_out
from nextscale.pipelines.engine.row_inputs import FILE_VERSION, row_versions, text_digests
from nextscale.pipelines.sources.contents import identify_contents
from nextscale.pipelines.sources.parts import DatasetPart, slices_of
from nextscale.pipelines.sources.read import load_order, read_media
from nextscale.pipelines.sources.source import Source

_LARGE = (CONTENT_HASHES.name, IMAGE_HASHES, *SIGNATURES)  # Gates do not read these score columns.
_HASH_MULTIPLIER = np.uint64(31)  # Combines several row versions into one polynomial hash.


@dataclass(frozen=True)
class SampleInput:
    """The samples of a source with their content, optionally filtered by an SQL condition (gate).

    Scores are NULL for samples that a group did not process, and such samples do not pass a gate
    that uses these scores.
    """

    source: Source
    samples: TableRecord
    earlier: tuple[TableRecord, ...] = ()  # The earlier score tables, which the gate may use.
    gate: str | None = None
    # Whether `load` adds the content hashes, and rejects the content that a takedown has removed.
    hashes_contents: bool = False
    scores: tuple[str, ...] = ()  # The columns of `earlier` that the rows get too.
    num_rereads: int = 0  # The result of `forgotten.count_all_rereads`, with `hashes_contents`.

    @property
    def columns(self) -> tuple[str, ...]:
        loaded = self.source.modality.loaded.names
        names = (*SAMPLES.names, OVERRIDE, FILE_VERSION, *loaded, *self.scores)
        return (*names, CONTENT_HASHES.name) if self.hashes_contents else names

    @property
    def is_remote(self) -> bool:
        return self.source.is_remote

    @property
    def _locations_version(self) -> str:
        """A string that changes if paths may resolve to other files, so that rows are reread."""
        return "|".join(self.source.allowed_folders)

    def part(self, number: int) -> InputPart:
        """Return a part's stable name, and the versions of its samples and earlier scores."""
        part = self.samples.parts[number]
        versions = [part.version]
        versions += [record.parts[number].version for record in self.earlier]
        if self._locations_version:
            versions.append(self._locations_version)
        if self.num_rereads:
            versions.append(f"{self.num_rereads} rereads")
        return InputPart(part.origin, tuple(versions))

    def rows(self, storage: Storage, part: int) -> pa.Table:
        """Return a part's samples that pass the gate, without content, in reading order."""
        # Operators score the final `caption`, and only gates need another of the amendments.
        unused = [name for name in AMENDMENTS.names if name != OVERRIDE]
        rows = read_samples(storage, self.samples, part).drop_columns(unused)
        if self.hashes_contents:  # A subset is the gate of the first table of scores.
            rows = rows.filter(pc.invert(is_left_out(rows)))
        # A row must be recomputed if its path may now resolve to another file.
        rows = _add_to_versions(rows, self._locations_version)
        if self.hashes_contents and self.source.modality.image_names_in:
            rows = _outdate_held(storage, rows)
        # Even without a gate, samples that failed in an earlier score table are dropped.
        if self.earlier or self.gate:
            passed = self._apply_gate(storage, part, rows)["sample_id"].combine_chunks()
            rows = rows.filter(pc.is_in(rows["sample_id"], passed))
        for name in self.scores:
            record = next(item for item in self.earlier if name in score_names(item))
            stored = storage.read_table(record.path(part), ["sample_id", name])
            positions = pc.index_in(rows["sample_id"], stored["sample_id"].combine_chunks())
            rows = rows.append_column(name, stored[name].take(positions))
        return load_order(rows)

    def _apply_gate(self, storage: Storage, part: int, samples: pa.Table) -> pa.Table:
        """Return the ids of the samples to score.

        These have no error in any earlier score table, and satisfy the SQL condition ``gate``.
        """
        con = connect_in_memory()
        con.register("s", samples)
        groups = []
        joins = ""
        for i, record in enumerate(self.earlier):
            view = f"g{i}"
            with storage.open(record.path(part)) as file:
                stored_names = pq.read_schema(file).names
            names = [name for name in stored_names if name not in _LARGE]
            con.register(view, storage.read_table(record.path(part), names))
            groups.append(view)
            joins += f" LEFT JOIN {view} USING (sample_id)"

        no_errors = " AND ".join(f"{name}.error IS NULL" for name in ("s", *groups))
        # `rules.check_expression` has validated the gate's SQL before the run.
        condition = value_sql(self.gate or "true")
        return con.sql(
            f"SELECT sample_id FROM (SELECT * EXCLUDE (error) FROM s {joins} WHERE {no_errors}) "
            f"WHERE {condition}"
        ).to_arrow_table()

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        """Append the content of the samples, and its hashes if `hashes_contents` is set."""
        rows = self._read_content(rows)
        return identify_contents(storage, self.source, rows) if self.hashes_contents else rows

    def _read_content(self, rows: pa.Table) -> pa.Table:
        return read_media(self.source, rows)


def passes_gate(gate: str, batch: pa.Table) -> pa.ChunkedArray:
    """Return which rows pass a validated gate, for a batch that has all columns of the gate."""
    needed = {"sample_id", *columns_of(gate)}
    names = [name for name in batch.column_names if name.lower() in needed]
    with connect_in_memory() as con:
        con.register("batch", batch.select(names))
        passed = con.sql(f"SELECT sample_id FROM batch WHERE {value_sql(gate)}").to_arrow_table()
    return pc.is_in(batch["sample_id"], passed["sample_id"].combine_chunks())


@dataclass(frozen=True)
class StoredInput(SampleInput):
    """Samples with stored score columns, such as embeddings, instead of their content."""

    reads: frozenset[str] = frozenset()  # The columns that the operators need.

    @cached_property
    def _needed_tables(self) -> list[tuple[TableRecord, list[str]]]:
        """The earlier score tables that have needed columns, each with the column names."""
        tables = []
        for record in self.earlier:
            # The record describes each column as [name, type, unit, meaning].
            names = [name for name, *_ in record.metadata.get("columns", ()) if name in self.reads]
            if names:
                tables.append((record, names))
        return tables

    @property
    def columns(self) -> tuple[str, ...]:
        stored_names = [name for _, names in self._needed_tables for name in names]
        return (*SAMPLES.names, FILE_VERSION, *stored_names)

    @property
    def is_remote(self) -> bool:
        return False

    def rows(self, storage: Storage, part: int) -> pa.Table:
        """Return a part's samples that pass the SQL filter, with their positions in score tables.

        The column ``_row_N`` is the position in the N-th needed table, from which `load` reads.
        The column FILE_VERSION is a hash that changes whenever one of these score rows changes.
        """
        rows = read_sample_rows(storage, self.samples, part)
        passed = self._apply_gate(storage, part, rows)["sample_id"].combine_chunks()
        needed = {"sample_id", "key", "error", *self.reads}
        rows = rows.select([name for name in SAMPLES.names if name in needed])
        # The rows stay sorted by id, like the score tables.
        rows = rows.filter(pc.is_in(rows["sample_id"], passed))

        versions = np.zeros(len(rows), np.uint64)
        for number, (record, _) in enumerate(self._needed_tables):
            ids = storage.read_table(record.path(part), ["sample_id"])["sample_id"].combine_chunks()
            # The position is null if this score table has no row for the sample.
            positions = pc.index_in(rows["sample_id"], ids)
            score_versions = row_versions(storage, record, part).take(positions).fill_null(0)
            versions = versions * _HASH_MULTIPLIER + score_versions.to_numpy()
            rows = rows.append_column(f"_row_{number}", positions)

        rows = rows.append_column("_part", pa.repeat(pa.scalar(part), len(rows)))
        return rows.append_column(FILE_VERSION, pa.array(versions))

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        """Append the needed score columns, which are null for samples that were not scored.

        The method `rows` has added ``_part``, which is equal within a batch, and ``_row_N``, each
        sample's position in the N-th needed score table.
        """
        for number, (record, names) in enumerate(self._needed_tables):
            path = record.path(rows["_part"][0].as_py())
            positions = rows[f"_row_{number}"]
            valid_positions = positions.drop_null()
            stored = storage.read_rows(path, valid_positions.to_numpy(), names)
            if positions.null_count:  # Null rows are inserted to align the scores with `rows`.
                stored = stored.take(pc.index_in(positions, valid_positions, skip_nulls=True))
            for name in names:
                rows = rows.append_column(name, stored[name])
        return rows


def _add_to_versions(rows: pa.Table, text: str) -> pa.Table:
    """Hash a non-empty ``text`` into each row's version, so that a new text invalidates it."""
    if not text:
        return rows
    versions = text_digests(f"{version}|{text}" for version in rows[FILE_VERSION].to_pylist())
    return rows.set_column(rows.column_names.index(FILE_VERSION), FILE_VERSION, versions)


def _outdate_held(storage: Storage, rows: pa.Table) -> pa.Table:
    """Change the versions of the rows that a takedown may hold, and of those that `keep` admits.

    They are read again, but their operators only run if their error changes.
    """
    if not forgotten.list_images(storage).images:
        return rows
    ids = rows["sample_id"].to_pylist()
    counts = np.array(forgotten.count_rereads(storage, ids), np.uint64)
    is_kept = pc.equal(rows[OVERRIDE], "keep").fill_null(False).to_numpy()
    versions = rows[FILE_VERSION].to_numpy() ^ (2 * counts + is_kept)
    return rows.set_column(rows.column_names.index(FILE_VERSION), FILE_VERSION, pa.array(versions))


def read_sample_rows(storage: Storage, samples: TableRecord, part: int) -> pa.Table:
    """Return a part of `samples`, with nulls for the `AMENDMENTS` if it has none."""
    rows = storage.read_table(samples.path(part))
    for column in () if samples.row_filter.amended_for else AMENDMENTS:
        rows = rows.append_column(column.name, pa.nulls(len(rows), column.type))
    return rows


def read_samples(storage: Storage, samples: TableRecord, part: int) -> pa.Table:
    """Return `read_sample_rows` with the versions of the files that the rows refer to."""
    rows = read_sample_rows(storage, samples, part)
    return rows.append_column(FILE_VERSION, row_versions(storage, samples, part))


@dataclass(frozen=True)
class _StoredPart:
    """A part of a table, as the key of a cache."""

    storage: Storage
    path: str
    version: str
    record: TableRecord = field(compare=False)
    number: int = field(compare=False)

    @classmethod
    def of(cls, storage: Storage, record: TableRecord, number: int) -> "_StoredPart":
        return cls(storage, record.path(number), record.parts[number].version, record, number)


@lru_cache(maxsize=1)
def _read_sliced_samples(part: _StoredPart, num_slices: int) -> tuple[pa.Table, NDArray[np.int64]]:
    """Return `read_samples` and the slice of each row, once for all slices of the part."""
    rows = read_samples(part.storage, part.record, part.number)
    return rows, slices_of(rows, num_slices)


@lru_cache(maxsize=8)  # A slice needs decisions, texts, variants, and some groups of scores.
def _read_cached(part: _StoredPart, columns: tuple[str, ...]) -> pa.Table:
    return part.storage.read_table(part.path, list(columns))


def read_for_slice(
    storage: Storage, dataset_part: DatasetPart, record: TableRecord, number: int, *columns: str
) -> pa.Table:
    """Read columns of a table's part ``number``, which all slices of ``dataset_part`` need."""
    if dataset_part.slices == 1:
        return storage.read_table(record.path(number), list(columns))
    return _read_cached(_StoredPart.of(storage, record, number), columns)


def _read_slice(storage: Storage, dataset_part: DatasetPart) -> pa.Table:
    """Return the rows of `read_samples` that belong to a slice."""
    if dataset_part.slices == 1:
        return read_samples(storage, dataset_part.samples, dataset_part.part)
    part = _StoredPart.of(storage, dataset_part.samples, dataset_part.part)
    rows, slices = _read_sliced_samples(part, dataset_part.slices)
    return rows.filter(slices == dataset_part.slice)


def read_kept_ids(storage: Storage, decisions: TableRecord, dataset_part: DatasetPart) -> pa.Array:
    """Return the ids of the samples that a table of decisions keeps, in all slices of a part."""
    index = dataset_part.index
    rows = read_for_slice(storage, dataset_part, decisions, index, "sample_id", "status")
    return rows.filter(pc.equal(rows["status"], "kept"))["sample_id"].combine_chunks()


@dataclass(frozen=True)
class ScoreColumns:
    """Score columns that a later phase reads."""

    names: tuple[str, ...] = ()
    groups: tuple[TableRecord, ...] = ()  # The score tables with these columns, for all sources.

    def of(self, source: Source) -> tuple[TableRecord, ...]:
        """Return the score tables that belong to the given source."""
        return tuple(self._groups_by_source.get(source.name, ()))

    def versions(self, dataset_part: DatasetPart) -> list[str]:
        """Return the versions of the score tables' parts that belong to a part of the dataset."""
        return [scores.parts[dataset_part.part].version for scores in self.of(dataset_part.source)]

    def read(
        self, storage: Storage, dataset_part: DatasetPart, name: str, samples: pa.ChunkedArray
    ) -> pa.ChunkedArray:
        """Read the score ``name`` for the given sample ids. A sample without it gets null."""
        for record in self.of(dataset_part.source):
            # With all names, one cached read serves each of them.
            columns = dict.fromkeys(("sample_id", *self.names, name))
            table = read_for_slice(storage, dataset_part, record, dataset_part.part, *columns)
            if name in table.column_names:
                positions = pc.index_in(samples, table["sample_id"].combine_chunks())
                return table[name].take(positions)
        raise KeyError(f"no score group of {dataset_part.source.name} has a column {name}")

    @cached_property
    def _groups_by_source(self) -> dict[str, list[TableRecord]]:
        return group_by_source(self.groups)


def as_texts(values: pa.ChunkedArray) -> pa.ChunkedArray:
    """Return a score as prompts and templates get it. Lists stay as they are."""
    return values if pa.types.is_list(values.type) else values.cast(pa.string())


def allow_missing_captions(errors: pa.ChunkedArray) -> pa.ChunkedArray:
    """Clear the errors for a missing caption, for documents that get their text from elsewhere."""
    lacks_caption = pc.equal(pc.struct_field(errors, "type"), "no_caption").fill_null(False)
    return pc.if_else(lacks_caption, pa.scalar(None, errors.type), errors)


@dataclass(frozen=True)
class DocumentTasks:
    """Decides the task and the id of each sample's document, by its id and a seed."""

    dataset: str
    task: str
    # The fraction of text-to-image (t2i) documents that become image-to-text (i2t). A document's id
    # includes its task, so changing the fraction only affects the documents that switch.
    inversion: float = 0.0
    inversion_seed: int = 0
    has_other_text: bool = False  # Whether a document has text even without a caption.

    @property
    def identity(self) -> str:
        """A text that changes with the settings that assign the tasks."""
        return (
            f"{self.task}|{self.inversion}|{self.inversion_seed}" if self.inversion else self.task
        )

    def append_to(self, rows: pa.Table) -> pa.Table:
        """Append the columns ``task`` and ``doc_id``."""
        samples = rows["sample_id"].fill_null("").to_pylist()
        tasks = [self.task] * len(samples)
        if self.task == "t2i" and self.inversion:
            draws = (uniform(Purpose.INVERSION, id_, self.inversion_seed) for id_ in samples)
            tasks = ["i2t" if draw < self.inversion else self.task for draw in draws]
            if "text" in rows.column_names and not self.has_other_text:
                # An image that is kept without a caption has nothing to predict as i2t.
                has_no_caption = pc.and_(rows["text"].is_null(), rows["error"].is_null())
                tasks = pc.if_else(has_no_caption, "t2i", pa.array(tasks, pa.string())).to_pylist()

        pairs = zip(tasks, samples, strict=True)
        ids = [doc_id(self.dataset, task, [sample]) for task, sample in pairs]
        rows = rows.append_column("task", pa.array(tasks, pa.string()))
        return rows.append_column("doc_id", pa.array(ids, pa.string()))


@dataclass(frozen=True)
class KeptInput:
    """Samples that the decisions keep, optionally with media, captions, scores and document ids."""

    parts: tuple[DatasetPart, ...]
    decisions: TableRecord
    captions: TableRecord | None = None  # If given, its column `text` and its errors are added.
    media: bool = True  # Whether `load` reads the content of the samples.
    document: DocumentTasks | None = None  # If given, each row becomes a document.
    scores: ScoreColumns = field(default_factory=ScoreColumns)  # They are read as texts or lists.
    typed: tuple[str, ...] = ()  # The `scores` that keep their type instead, for transforms.

    @property
    def columns(self) -> tuple[str, ...]:
        """The names of the columns that `load` returns."""
        names = [*SAMPLES.names, *AMENDMENTS.names, FILE_VERSION]
        if self.captions is not None:
            names.append("text")
        if self.document is not None:
            names += ["task", "doc_id"]
        if self.media:
            names += self.parts[0].source.modality.loaded.names if self.parts else ["bytes"]
        return (*names, *self.scores.names)

    @cached_property
    def is_remote(self) -> bool:
        return any(part.source.is_remote for part in self.parts)

    def part(self, number: int) -> InputPart:
        """Return a part's stable name, and the versions of everything that it is computed from."""
        dataset_part = self.parts[number]
        # Samples and scores number their parts per source (`part`), while decisions and captions
        # number them across the dataset (`index`).
        inputs = [
            dataset_part.samples.parts[dataset_part.part],
            self.decisions.parts[dataset_part.index],
        ]
        if self.captions is not None:
            inputs.append(self.captions.parts[dataset_part.index])
        versions = [part.version for part in inputs]
        versions += self.scores.versions(dataset_part)
        return InputPart(dataset_part.origin, (*versions, *dataset_part.source.allowed_folders))

    def rows(self, storage: Storage, part: int) -> pa.Table:
        """Return a part's kept samples with all columns except their content, in reading order."""
        dataset_part = self.parts[part]
        rows = _read_slice(storage, dataset_part)
        # `allowed_folders` decides which files can be read, so changing it must outdate the rows.
        rows = _add_to_versions(rows, "|".join(dataset_part.source.allowed_folders))

        kept_ids = read_kept_ids(storage, self.decisions, dataset_part)
        rows = rows.filter(pc.is_in(rows["sample_id"], kept_ids))

        if self.captions is not None:
            rows = self._with_captions(storage, dataset_part, rows)
        for name in self.scores.names:
            values = self.scores.read(storage, dataset_part, name, rows["sample_id"])
            rows = rows.append_column(name, values if name in self.typed else as_texts(values))
        if self.document is not None:
            rows = self.document.append_to(rows)

        # `load` needs the part, because each part has its own source.
        rows = rows.append_column("_part", pa.repeat(pa.scalar(part), len(rows)))
        return load_order(rows)

    def _with_captions(self, storage: Storage, part: DatasetPart, rows: pa.Table) -> pa.Table:
        """Join a part's samples with the ``text`` and ``error`` of their captions."""
        assert self.captions is not None
        columns = ("sample_id", "text", "error")
        captions = read_for_slice(storage, part, self.captions, part.index, *columns)
        indices = pc.index_in(rows["sample_id"], captions["sample_id"].combine_chunks())
        captions = captions.take(indices)
        rows = rows.append_column(CAPTIONS.field("text").remove_metadata(), captions["text"])

        errors = captions["error"]
        if self.document and self.document.has_other_text:
            errors = allow_missing_captions(errors)
        return rows.set_column(rows.column_names.index("error"), "error", errors)

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        """Append the content of the samples, which are from one source, unless `media` is false."""
        if not len(rows) or not self.media:
            return rows.drop_columns(["_part"])
        source = self.parts[rows["_part"][0].as_py()].source
        return read_media(source, rows.drop_columns(["_part"]))
