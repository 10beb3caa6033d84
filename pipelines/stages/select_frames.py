"""The stage `select_frames`: RAFT's optical flow chooses the frames of each clip (paper, 5.4).

`operators.video.frame_selection` drops static frames and those with only camera motion.
"""

from typing import NamedTuple, Protocol

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import FRAMES
from nextscale.infra.sequence.schedules import Size
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.operator import Operator
from nextscale.operators.video.clip_probe import ClipProbe
from nextscale.operators.video.frame_selection import FrameSelection
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.recipes.sections import LevelDocuments
from nextscale.pipelines.recipes.videos import Frames
from nextscale.pipelines.sources.parts import DatasetPart, dataset_parts, sample_tables
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.stages.context import Curated, Run
from nextscale.pipelines.stages.inputs import KeptInput
from nextscale.pipelines.stages.settings import StageSettings


class FrameSettings(StageSettings, Protocol):
    """The settings of `select_frames`. The frames are stored at the size of the documents."""

    @property
    def sources(self) -> tuple[Source, ...]: ...
    @property
    def samples_per_part(self) -> int: ...
    @property
    def frames(self) -> Frames: ...
    @property
    def documents(self) -> LevelDocuments: ...
    @property
    def image_sizes(self) -> tuple[Size, ...]: ...

    def candidate_probe(self, short_side: int, partner_short_side: int) -> ClipProbe: ...


class SelectedFrames(NamedTuple):
    """The tables of a dataset of clips up to their frames."""

    curated: Curated
    parts: tuple[DatasetPart, ...]  # The slices into which frames and documents are divided.
    frames: TableRecord


def select_frames(run: Run[FrameSettings], kept: Curated) -> SelectedFrames:
    """Select the frames of the kept clips."""
    recipe = run.recipe
    parts = dataset_parts(recipe.sources, kept.samples, recipe.samples_per_part)
    return SelectedFrames(kept, parts, run.update(frame_phase(recipe, parts, kept.decisions)))


def frame_operators(recipe: FrameSettings) -> tuple[Operator, ...]:
    """Return the operators that decode candidate frames of a clip and select some of them.

    Raises ConfigError for settings that contradict each other.
    """
    section = recipe.frames
    documents = recipe.documents
    # Frames are decoded at 1.5 times the final size, so that resizing averages true areas.
    probe = recipe.candidate_probe(documents.level * 3 // 2, section.flow.short_side)
    try:
        selection = FrameSelection(
            level=documents.level,
            max_frames=section.max_frames,
            min_frames=section.min_frames,
            min_change=section.min_new_content,
            across_cuts=section.across_cuts,
            flow=section.flow,
            dis_first=section.dis_first,
            rule=section.rule,
            jpeg_quality=documents.jpeg_quality,
            max_cropped=documents.max_cropped,
            sizes=recipe.image_sizes,
        )
    except ValueError as error:
        raise ConfigError(f"`frames`: {error}") from None
    return probe, selection


def frame_phase(
    recipe: FrameSettings, parts: tuple[DatasetPart, ...], decisions: TableRecord
) -> Phase:
    """Return the phase that selects frames from the kept clips.

    Its table stores the motion of all candidate frames, and the images of the selected ones.
    """
    section = recipe.frames
    level = recipe.documents.level
    return Phase(
        table=Tables.FRAMES.of(f"{recipe.dataset}-{level}"),
        key="sample_id",
        schema=FRAMES,
        input=KeptInput(parts, decisions),
        num_parts=len(parts),
        operators=frame_operators(recipe),
        pool=section.pool,
        inputs=(*sample_tables(parts), decisions),
        metadata={"level": level, "dataset": recipe.dataset},
    )
