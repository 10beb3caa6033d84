"""The stage `recaption` for clips: a model describes what happens between frames (paper, 5.4).

    frames/<dataset>-<level> -> captions/<dataset> (text, transitions) -> documents/<dataset>

A clip is one row in every table. The captions use the dataset's whole parts, so that they align
with its decisions. Frames and documents contain images, and therefore use smaller slices.
"""

from dataclasses import dataclass, replace
from typing import NamedTuple, Protocol

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import AMENDMENTS, CAPTIONS, FRAMES, SAMPLES, doc_id
from nextscale.infra.store.part_files import without_media
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.columns import without_pack_limits
from nextscale.operators.video.clip_document import TASK
from nextscale.operators.vlm.transitions import TRANSITIONS
from nextscale.pipelines.asking.asking_phase import AskingPhase
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.phase_spec import InputPart
from nextscale.pipelines.engine.row_inputs import FILE_VERSION, row_versions
from nextscale.pipelines.recipes.videos import Clips, TransitionTexts
from nextscale.pipelines.sources.parts import DatasetPart, sample_tables
from nextscale.pipelines.stages.context import Run
from nextscale.pipelines.stages.filter_and_resample import filter_captions
from nextscale.pipelines.stages.inputs import ScoreColumns, read_kept_ids, read_sample_rows
from nextscale.pipelines.stages.recaption.shown_parts import with_shown_videos
from nextscale.pipelines.stages.select_frames import SelectedFrames
from nextscale.pipelines.stages.settings import FilterSettings

CLIP_CAPTIONS = CAPTIONS.insert(CAPTIONS.get_field_index("error"), TRANSITIONS)
"""The columns of ``captions/<dataset>`` for clips."""


class TransitionSettings(FilterSettings, Protocol):
    """The settings of `recaption` for clips."""

    @property
    def transitions(self) -> TransitionTexts: ...
    @property
    def clips(self) -> Clips: ...


class CaptionedClips(NamedTuple):
    """The tables from which the documents of clips are built."""

    parts: tuple[DatasetPart, ...]  # The slices into which frames and documents are divided.
    frames: TableRecord
    captions: TableRecord
    decisions: TableRecord | None  # The decisions of the caption rules, if there are such rules.
    kept: TableRecord  # The decisions of the main rules.


def recaption(run: Run[TransitionSettings], selected: SelectedFrames) -> CaptionedClips:
    """Caption the clips and their transitions, and apply the rules for these texts."""
    curated, parts, frames = selected
    phase = transition_phase(run.recipe, parts, frames, curated.contents)
    captions = run.update(phase)
    decisions = filter_captions(run, curated, captions)
    return CaptionedClips(parts, frames, captions, decisions, curated.decisions)


@dataclass(frozen=True)
class FramesInput:
    """A phase input with clips, and optionally their frames, captions and document ids.

    Rows follow the order of the frames table. A clip has an error if its frames have failed. The
    errors in `PACK_LIMITS` only apply to documents, because exported clips need captions too.
    """

    parts: tuple[DatasetPart, ...]  # The sliced parts of the frames table.
    frames: TableRecord
    captions: TableRecord | None = None  # If given, adds `text`, `transitions` and their errors.
    decisions: TableRecord | None = None  # If given, only clips that pass the caption rules remain.
    documents_of: str | None = None  # The dataset's name, if each row becomes a document.
    images: bool = True  # Whether `load` adds the column `candidates` with the frames.
    whole: bool = False  # Whether all slices of a dataset part form one output part.
    contents: ScoreColumns | None = None  # If given, it identifies the videos for a model.
    crop_bars: bool = False  # Whether the frames have lost their bars.
    is_remote = False  # Frames are in the workspace.

    @property
    def columns(self) -> tuple[str, ...]:
        """The names of the columns that `load` returns."""
        names = [*SAMPLES.names, *AMENDMENTS.names, FILE_VERSION]
        if self.captions is not None:
            names += ["text", "transitions"]
        if self.images:
            names.append("candidates")
        if self.documents_of is not None:
            names += ["task", "doc_id"]
        return tuple(names)

    @property
    def num_parts(self) -> int:
        """The number of output parts.

        ``parts`` lists slices, and the slices of one dataset part have the same ``index``. With
        `whole`, they form one output part. Otherwise, each slice is an output part.
        """
        if self.whole and self.parts:
            return self.parts[-1].index + 1
        return len(self.parts)

    def _frame_parts(self, part: int) -> list[int]:
        """Return the numbers of the frames table's parts that make up an output part."""
        if not self.whole:
            return [part]
        return [
            number for number, dataset_part in enumerate(self.parts) if dataset_part.index == part
        ]

    def part(self, number: int) -> InputPart:
        """Return a part's stable name, and the versions of everything that it is computed from."""
        frame_parts = self._frame_parts(number)
        dataset_part = self.parts[frame_parts[0]]
        inputs = [dataset_part.samples.parts[dataset_part.part]]
        inputs += [self.frames.parts[frame_part] for frame_part in frame_parts]
        if self.captions is not None:
            inputs.append(self.captions.parts[dataset_part.index])
        if self.decisions is not None:
            inputs.append(self.decisions.parts[dataset_part.index])
        # An output part that joins all slices is named after the unsliced part.
        origin = replace(dataset_part, slices=1).origin if self.whole else dataset_part.origin
        return InputPart(origin, tuple(part.version for part in inputs))

    def rows(self, storage: Storage, part: int) -> pa.Table:
        """Return the clips of an output part, with all columns except the frames themselves."""
        # One output part may combine several parts of the frames table, from one source part.
        numbers = self._frame_parts(part)
        dataset_part = self.parts[numbers[0]]
        samples = read_sample_rows(storage, dataset_part.samples, dataset_part.part)
        rows = pa.concat_tables([self._clips(storage, number, samples) for number in numbers])
        if self.contents is not None:
            rows = with_shown_videos(
                storage, self.contents, dataset_part, rows, crop_bars=self.crop_bars
            )

        if self.documents_of is None:
            errors = without_pack_limits(rows["error"])
            rows = rows.set_column(rows.column_names.index("error"), "error", errors)
        if self.captions is not None:
            rows = _with_captions(rows, storage.read_table(self.captions.path(dataset_part.index)))
        if self.decisions is not None:
            kept_ids = read_kept_ids(storage, self.decisions, dataset_part)
            rows = rows.filter(pc.is_in(rows["sample_id"], kept_ids))
        if self.documents_of is not None:
            ids = [doc_id(self.documents_of, TASK, [id_]) for id_ in rows["sample_id"].to_pylist()]
            rows = rows.append_column("task", pa.repeat(pa.scalar(TASK), len(rows)))
            rows = rows.append_column("doc_id", pa.array(ids, pa.string()))
        return rows

    def _clips(self, storage: Storage, number: int, samples: pa.Table) -> pa.Table:
        """Return the rows of ``samples`` for the clips in part ``number`` of the frames table.

        Each gets the error and version of its frames, and ``_part`` and ``_row`` to locate them.
        """
        frames = storage.read_table(without_media(self.frames.path(number)), ["sample_id", "error"])
        rows = _rows_of_clips(samples, frames)
        rows = rows.set_column(rows.column_names.index("error"), "error", frames["error"])
        rows = rows.append_column(FILE_VERSION, row_versions(storage, self.frames, number))
        rows = rows.append_column("_row", pa.array(range(len(rows)), pa.int64()))
        return rows.append_column("_part", pa.repeat(pa.scalar(number), len(rows)))

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        """Append each clip's frames as the column ``candidates``, unless `images` is false."""
        clips = rows.drop_columns(["_row", "_part"])
        if not self.images:
            return clips

        type_ = FRAMES.field("candidates").type
        chunks = []
        parts = rows["_part"].to_numpy()
        for part in np.unique(parts):  # The rows are sorted by part, so their order is preserved.
            positions = rows["_row"].to_numpy()[parts == part].tolist()
            table = storage.read_rows(self.frames.path(int(part)), positions)
            chunks += table["candidates"].cast(type_).chunks
        return clips.append_column("candidates", pa.chunked_array(chunks, type_))


def _rows_of_clips(table: pa.Table, clips: pa.Table) -> pa.Table:
    """Return the table's row for each clip, in the order of the clips."""
    indices = pc.index_in(clips["sample_id"], table["sample_id"].combine_chunks())
    assert not indices.null_count, "the tables contain different clips"
    return table.take(indices)


def _with_captions(rows: pa.Table, captions: pa.Table) -> pa.Table:
    """Join clips with the ``text``, ``transitions`` and ``error`` of their captions."""
    captions = _rows_of_clips(captions, rows)
    for name in ("text", "transitions"):
        rows = rows.append_column(name, captions[name])
    errors = pc.coalesce(captions["error"], rows["error"])
    return rows.set_column(rows.column_names.index("error"), "error", errors)


def transition_phase(
    recipe: TransitionSettings,
    parts: tuple[DatasetPart, ...],
    frames: TableRecord,
    contents: tuple[TableRecord, ...] = (),
) -> Phase:
    """Return the phase that captions each clip and the transitions between its selected frames.

    ``parts`` describes how the table ``frames`` is divided. ``contents`` is `Scored.contents`.
    """
    section = recipe.transitions
    identifies_videos = contents and section.operator.asks_model
    clips = FramesInput(
        parts,
        frames,
        images="candidates" in section.operator.reads,
        whole=True,
        contents=ScoreColumns(groups=contents) if identifies_videos else None,
        crop_bars=recipe.clips.probe.crop_bars,
    )
    return AskingPhase(
        table=Tables.CAPTIONS.of(recipe.dataset),
        key="sample_id",
        schema=CLIP_CAPTIONS,
        input=clips,
        num_parts=clips.num_parts,
        operators=(section.operator,),
        pool=section.pool,
        inputs=(*sample_tables(parts), frames),
    )
