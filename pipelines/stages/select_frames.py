"""The pipeline that `nextscale curate` runs for recipes with `media: video` (paper, section 5.4).

videos -> clips -> scores -> decisions -> frames -> transitions -> documents
"""

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import FRAMES
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.operator import Operator
from nextscale.operators.video.frame_selection import FrameSelection
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.table import TableAction, materialize
from nextscale.pipelines.recipes.videos import VideoRecipe
from nextscale.pipelines.sources.index import Listings, list_sources
from nextscale.pipelines.sources.joined_tables import index_and_join
from nextscale.pipelines.sources.parts import DatasetPart, dataset_parts
from nextscale.pipelines.stages.inputs import KeptInput
from nextscale.pipelines.stages.recaption import clips as transitions
from nextscale.pipelines.stages.score import score as flow
from nextscale.pipelines.stages.split_into_clips.clip_samples import clip_phase
from nextscale.pipelines.stages.split_into_clips.shots import cut_phase, duration_phase, shot_phase


def curate(
    recipe: VideoRecipe, run: TableAction = materialize, listings: Listings | None = None
) -> TableRecord:
    """Update all tables from the videos to the documents, and return the documents' record.

    Args:
        recipe: The dataset's recipe.
        run: The action to apply to each table. By default, it computes outdated tables.
        listings: The files of each source, if they have already been listed.
    """
    storage = recipe.storage
    samples = index_clips(recipe, run, listings)
    curated = flow.score_and_decide(recipe, samples, run)

    parts = dataset_parts(recipe.sources, samples, recipe.samples_per_part)
    frames = run(storage, frame_phase(recipe, parts, curated.decisions))
    captions = run(storage, transitions.transition_phase(recipe, parts, frames, curated.overrides))
    decisions = flow.decide_captions(recipe, curated, captions, run)
    return run(storage, transitions.clip_document_phase(recipe, parts, frames, captions, decisions))


def index_clips(
    recipe: VideoRecipe, run: TableAction, listings: Listings | None
) -> tuple[TableRecord, ...]:
    """Return each source's table of clips. Videos are cut into shots if the recipe asks for it."""
    shots = recipe.clips.shots
    storage = recipe.storage
    if shots is None:
        return flow.index_sources(recipe, run, listings)

    listings = listings or list_sources(recipe.sources)
    pool = recipe.clips.pool
    samples = []
    for source in recipe.sources:
        table = Tables.VIDEOS.of(source.name)
        videos = index_and_join(storage, source, listings[source.name], run, table)
        durations = run(storage, duration_phase(source, videos, shots, pool))
        cuts = run(storage, cut_phase(source, videos, durations, shots, pool))
        spans = run(storage, shot_phase(source, durations, cuts, shots))
        samples.append(run(storage, clip_phase(source, videos, spans)))
    return tuple(samples)


def check_inputs(recipe: VideoRecipe) -> Listings:
    """Check the model weights, workspace and sources, and return the files of each source.

    Raises:
        ConfigError: If any of them is unusable.
    """
    needs_captions = recipe.transitions.operator.engine == "given"
    return flow.check_workspace(recipe, frame_operators(recipe), needs_captions=needs_captions)


def check_rules(recipe: VideoRecipe) -> None:
    """Raise ConfigError if a gate or rule of the recipe refers to an unknown column."""
    columns = flow.check_scores(recipe)
    flow.check_caption_rules(recipe, columns, transitions.CLIP_CAPTIONS)


def frame_operators(recipe: VideoRecipe) -> tuple[Operator, ...]:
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
            min_change=section.min_change,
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
    recipe: VideoRecipe, parts: tuple[DatasetPart, ...], decisions: TableRecord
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
        inputs=(*transitions.sample_tables(parts), decisions),
        metadata={"level": level, "dataset": recipe.dataset},
    )


PIPELINE = flow.Pipeline[VideoRecipe](check_rules, check_inputs, curate)
