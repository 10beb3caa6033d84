"""Check the model weights, the workspace and the first samples of each source."""

from collections.abc import Collection, Sequence
from functools import singledispatch

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.providers import provider_of
from nextscale.infra.tables.leases import check_lease_support
from nextscale.infra.tables.migrations.formats import read_workspace_format
from nextscale.operators.encoders import with_encoders
from nextscale.operators.image.blurred_boxes import require_corners
from nextscale.operators.image.image_document import ImageText
from nextscale.operators.operator import Operator
from nextscale.pipelines.engine.phase_spec import check_weights
from nextscale.pipelines.recipes.images import ImageRecipe
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.recipes.videos import VideoRecipe
from nextscale.pipelines.sources.annotations import first_notes
from nextscale.pipelines.sources.first_samples import (
    check_samples,
    list_fields,
    samples_to_check,
)
from nextscale.pipelines.sources.joined_values import ALT_TEXT, JOINED_CAPTION
from nextscale.pipelines.sources.listing import Listings, list_sources
from nextscale.pipelines.sources.records import SourceEntry
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.stages.index_sources.downloads import check_downloads
from nextscale.pipelines.stages.recaption.images import caption_scorers, find_caption_scores
from nextscale.pipelines.stages.select_frames import frame_operators


@singledispatch
def check_inputs(recipe: Recipe) -> Listings:
    """Check the model weights, workspace and sources, and return the files of each source.

    Raises:
        ConfigError: If the run could not succeed with these inputs.
    """
    return _check_workspace(recipe)


@check_inputs.register
def _check_image_inputs(recipe: ImageRecipe) -> Listings:
    listings = _check_workspace(
        recipe,
        with_encoders(caption_scorers(recipe)),
        needs_captions=reads_given_captions(recipe),
        box_field=recipe.documents.operator.blur_boxes,
    )
    _check_metadata_fields(recipe, listings)
    return listings


@check_inputs.register
def _check_video_inputs(recipe: VideoRecipe) -> Listings:
    needs_captions = recipe.transitions.operator.engine == "given"
    return _check_workspace(recipe, frame_operators(recipe), needs_captions=needs_captions)


def _check_workspace(
    recipe: Recipe,
    operators: Sequence[Operator] = (),
    *,
    needs_captions: bool = False,
    box_field: str | None = None,
) -> Listings:
    """Run the checks that all modalities share, and return the files of each source.

    Args:
        recipe: The dataset's recipe.
        operators: The operators that run in addition to the recipe's score operators.
        needs_captions: Whether documents or scores rely on captions from the sources.
        box_field: The field of the metadata whose boxes are blurred.

    Raises:
        ConfigError: If the run could not succeed with these inputs.
    """
    score_operators = [operator for group in recipe.scores for operator in group.operators]
    all_operators = [*score_operators, *operators]
    if recipe.blocklist:
        all_operators.append(recipe.blocklist)
    check_weights(tuple(all_operators))

    check_lease_support(recipe.storage)
    for source in recipe.sources:
        # Wrong credentials must not leave an empty workspace behind.
        if provider_of(source.storage.root):
            source.storage.check()
    recipe.storage.check(writable=True)
    read_workspace_format(recipe.storage)

    listings = list_sources(recipe.sources)
    for source in recipe.sources:
        check_samples(
            recipe.storage,
            source,
            listings[source.name],
            needs_captions=needs_captions and not source.reference,
            box_field=box_field,
        )
    check_downloads(recipe, listings)
    recipe.check_first_samples(listings)
    return listings


def _check_metadata_fields(recipe: ImageRecipe, listings: Listings) -> None:
    """Raise ConfigError if documents use a metadata field that no source's first samples have."""
    document = recipe.without_faces().documents.operator
    if not required_fields(document):
        return

    known = {
        name for source in recipe.sources for name in _field_names(source, listings[source.name])
    }
    for name in required_fields(document):
        problem = describe_missing_field(document, name, known)
        if problem:
            raise ConfigError(problem)
    if document.blur_boxes is None:
        return
    for source in recipe.sources:
        samples = samples_to_check(source, listings[source.name])
        require_corners([sample.get("metadata") for sample in samples], document.blur_boxes)


def required_fields(document: ImageText) -> list[str]:
    """Return the fields of the metadata that documents insert or blur."""
    # Text templates refer to metadata as `metadata.NAME`.
    names = {name.split(".")[1] for name in document.text_fields if "." in name}
    if document.blur_boxes:
        names.add(document.blur_boxes)
    return sorted(names)


def describe_missing_field(document: ImageText, name: str, known: Collection[str]) -> str | None:
    """Return a message with a fix unless a required field is among the ``known`` ones."""
    if name in known:
        return None
    place = "documents.blur_boxes" if name == document.blur_boxes else "documents"
    return (
        f"{place}: the first samples have no `metadata.{name}`: choose one of "
        f"{', '.join(sorted(known)) or '(they have no metadata)'}"
    )


def _field_names(source: Source, entries: list[SourceEntry]) -> set[str]:
    """Return the names of the metadata fields that a source's first samples and rows provide."""
    notes = list(first_notes(source, entries))
    names = list_fields(row.get("metadata") for row in (*samples_to_check(source, entries), *notes))
    for settings in source.annotations if any(note["caption"] for note in notes) else ():
        names.add(ALT_TEXT if settings.caption_column else JOINED_CAPTION)
    return names


def reads_given_captions(recipe: ImageRecipe) -> bool:
    """Return whether the recipe's documents or scores require captions from the sources."""
    if recipe.documents.allow_no_text:
        return False

    # The engine "given" copies the source's caption to the column `text`. With a captioning model,
    # only the column `caption` comes from the source.
    has_model = recipe.captions.operator.engine != "given"
    given_column = "caption" if has_model else "text"
    if given_column in recipe.documents.operator.text_columns:
        return True

    scores = {name.lower() for name in find_caption_scores(recipe)}
    if not has_model:
        return bool(scores)
    # A model describes the images without a caption, unless a rule needs their missing score.
    operator = recipe.captions.operator
    has_rule = any(scores & rule.columns for rule in recipe.decide.rules)
    return has_rule and not (operator.keep_given or recipe.captions.keep_given_if)
