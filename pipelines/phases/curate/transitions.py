"""Transition texts and documents of clips whose frames have been selected.

    frames/<dataset>-<level> -> captions/<dataset> (text, transitions) -> documents/<dataset>

A clip is one row in every table. Captions have the parts of the dataset, so that they are aligned
with its decisions. Documents have the parts of the frames, which are smaller.
"""

from dataclasses import dataclass, replace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import CAPTIONS, DOCUMENTS, FRAMES, SAMPLES, doc_id
from nextscale.infra.store.part_files import without_media
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.video.clip_document import TASK, ClipDocument
from nextscale.operators.vlm.transitions import TRANSITIONS
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.phase_spec import InputPart
from nextscale.pipelines.engine.row_inputs import FILE_VERSION, row_versions
from nextscale.pipelines.recipes.videos import VideoRecipe
from nextscale.pipelines.sources.parts import DatasetPart

CLIP_CAPTIONS = CAPTIONS.insert(CAPTIONS.get_field_index("error"), TRANSITIONS)
"""The columns of ``captions/<dataset>`` for clips."""


@dataclass(frozen=True)
class FramesInput:
    """Clips with the errors of their frames, optionally with images, captions and document ids.

    Rows have the order of the table of frames.
    """

    parts: tuple[DatasetPart, ...]  # of the frames
    frames: TableRecord
    captions: TableRecord | None = None  # adds ``text``, ``transitions`` and their errors
    decisions: TableRecord | None = None  # of the rules for captions
    documents_of: str | None = None  # the dataset, if each row becomes a document
    images: bool = True  # adds ``candidates``, which are read row by row
    whole: bool = False  # output parts are those of the dataset instead of those of the frames
    is_remote = False  # frames are in the workspace

    @property
    def columns(self) -> tuple[str, ...]:
        added = [
            ("text", self.captions is not None),
            ("transitions", self.captions is not None),
            ("candidates", self.images),
            ("task", self.documents_of is not None),
            ("doc_id", self.documents_of is not None),
        ]
        return (*SAMPLES.names, FILE_VERSION, *(name for name, is_added in added if is_added))

    @property
    def num_parts(self) -> int:
        return self.parts[-1].index + 1 if self.whole and self.parts else len(self.parts)

    def _numbers(self, part: int) -> list[int]:
        """Return the parts of the frames that an output part contains."""
        if not self.whole:
            return [part]
        return [number for number, place in enumerate(self.parts) if place.index == part]

    def part(self, number: int) -> InputPart:
        numbers = self._numbers(number)
        place = self.parts[numbers[0]]
        read = [place.samples.parts[place.part], *(self.frames.parts[n] for n in numbers)]
        if self.captions is not None:
            read.append(self.captions.parts[place.index])
        if self.decisions is not None:
            read.append(self.decisions.parts[place.index])
        origin = replace(place, slices=1).origin if self.whole else place.origin
        return InputPart(origin, tuple(part.version for part in read))

    def rows(self, storage: Storage, part: int) -> pa.Table:
        numbers = self._numbers(part)
        place = self.parts[numbers[0]]
        samples = storage.read_table(place.samples.path(place.part))
        rows = pa.concat_tables([self._clips(storage, number, samples) for number in numbers])
        if self.captions is not None:
            rows = _with_captions(rows, storage.read_table(self.captions.path(place.index)))
        if self.decisions is not None:
            path = self.decisions.path(place.index)
            judged = storage.read_table(path, ["sample_id", "status"])
            kept = judged.filter(pc.equal(judged["status"], "kept"))["sample_id"]
            rows = rows.filter(pc.is_in(rows["sample_id"], kept.combine_chunks()))
        if self.documents_of is not None:
            ids = [doc_id(self.documents_of, TASK, [s]) for s in rows["sample_id"].to_pylist()]
            rows = rows.append_column("task", pa.repeat(pa.scalar(TASK), len(rows)))
            rows = rows.append_column("doc_id", pa.array(ids, pa.string()))
        return rows

    def _clips(self, storage: Storage, number: int, samples: pa.Table) -> pa.Table:
        """Return the clips of a part of the frames, with the part and row of their frames."""
        frames = storage.read_table(without_media(self.frames.path(number)), ["sample_id", "error"])
        rows = _rows_of_clips(samples, frames)
        rows = rows.set_column(rows.column_names.index("error"), "error", frames["error"])
        rows = rows.append_column(FILE_VERSION, row_versions(storage, self.frames, number))
        rows = rows.append_column("_row", pa.array(range(len(rows)), pa.int64()))
        return rows.append_column("_part", pa.repeat(pa.scalar(number), len(rows)))

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        clips = rows.drop_columns(["_row", "_part"])
        if not self.images:
            return clips
        type_ = FRAMES.field("candidates").type
        columns = [pa.chunked_array([], type_)]
        parts = rows["_part"].to_numpy()
        for part in np.unique(parts):  # rows are in the order of the parts
            numbers = rows["_row"].to_numpy()[parts == part].tolist()
            table = storage.read_rows(self.frames.path(int(part)), numbers)
            columns.append(table["candidates"].cast(type_))
        chunks = [chunk for column in columns for chunk in column.chunks]
        return clips.append_column("candidates", pa.chunked_array(chunks, type_))


def _rows_of_clips(table: pa.Table, clips: pa.Table) -> pa.Table:
    """Return the table's row for each clip, in the order of the clips."""
    indices = pc.index_in(clips["sample_id"], table["sample_id"].combine_chunks())
    assert not indices.null_count, "the tables contain different clips"
    return table.take(indices)


def _with_captions(rows: pa.Table, captions: pa.Table) -> pa.Table:
    captions = _rows_of_clips(captions, rows)
    for name in ("text", "transitions"):
        rows = rows.append_column(name, captions[name])
    return rows.set_column(rows.column_names.index("error"), "error", captions["error"])


def transition_phase(
    recipe: VideoRecipe, parts: tuple[DatasetPart, ...], frames: TableRecord
) -> Phase:
    """Captions of the clips and texts between their kept frames, whose ``parts`` are given."""
    section = recipe.transitions
    clips = FramesInput(parts, frames, images="candidates" in section.operator.reads, whole=True)
    return Phase(
        table=Tables.CAPTIONS.of(recipe.dataset),
        key="sample_id",
        schema=CLIP_CAPTIONS,
        input=clips,
        num_parts=clips.num_parts,
        operators=(section.operator,),
        pool=section.pool,
        inputs=(*_samples(parts), frames),
    )


def clip_document_phase(
    recipe: VideoRecipe,
    parts: tuple[DatasetPart, ...],
    frames: TableRecord,
    captions: TableRecord,
    decisions: TableRecord | None,
) -> Phase:
    """Documents of the clips. ``decisions`` are those of the rules for captions, if any."""
    pool = recipe.documents.pool
    clips = FramesInput(parts, frames, captions, decisions, documents_of=recipe.dataset)
    return Phase(
        table=Tables.DOCUMENTS.of(recipe.dataset),
        key="doc_id",
        schema=DOCUMENTS,
        input=clips,
        num_parts=clips.num_parts,
        operators=(ClipDocument(),),
        pool=pool,
        inputs=(*_samples(parts), frames, captions, *([decisions] if decisions else [])),
        spec={"dataset": recipe.dataset},
        metadata={"level": recipe.documents.level, "dataset": recipe.dataset},
    )


def _samples(parts: tuple[DatasetPart, ...]) -> tuple[TableRecord, ...]:
    return tuple({part.samples.table: part.samples for part in parts}.values())
