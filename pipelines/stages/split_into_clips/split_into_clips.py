"""The stage `split_into_clips`: cut videos where the scene changes."""

from typing import Protocol

from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.recipes.videos import Clips
from nextscale.pipelines.stages.context import Run
from nextscale.pipelines.stages.index_sources.overrides import apply_overrides
from nextscale.pipelines.stages.settings import IndexSettings
from nextscale.pipelines.stages.split_into_clips.clip_samples import clip_phase
from nextscale.pipelines.stages.split_into_clips.shots import cut_phase, duration_phase, shot_phase


class ClipSettings(IndexSettings, Protocol):
    """The settings of `split_into_clips`."""

    @property
    def clips(self) -> Clips: ...


def split_into_clips(
    run: Run[ClipSettings], videos: tuple[TableRecord, ...]
) -> tuple[TableRecord, ...]:
    """Return each source's table of clips. Without `clips.shots`, each video is one clip."""
    shots = run.recipe.clips.shots
    if shots is None:
        return videos

    pool = run.recipe.clips.pool
    clips = []
    for source, record in zip(run.recipe.sources, videos, strict=True):
        durations = run.update(duration_phase(source, record, shots, pool))
        cuts = run.update(cut_phase(source, record, durations, shots, pool))
        spans = run.update(shot_phase(source, durations, cuts, shots))
        clips.append(run.update(clip_phase(source, record, spans)))
    return apply_overrides(run, tuple(clips))
