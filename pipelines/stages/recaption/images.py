"""The stage `recaption` for images: a vision-language model rewrites the captions (paper, 5.2).

`operators.vlm.caption` asks the model, or passes the given captions on, and checks each text.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple, Protocol, Self

import pyarrow as pa

from nextscale.infra.schema import CAPTIONS, ROUTED_STYLE, SHOWN_PART, SOURCE_TEXT_SCORES
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.embeddings.missing_features import MissingFeatures
from nextscale.operators.encoders import encoders_of
from nextscale.operators.image.image_document import ImageText
from nextscale.operators.image.probe import Probe
from nextscale.operators.media_columns import is_transient
from nextscale.operators.operator import Operator
from nextscale.operators.vlm.caption import Caption
from nextscale.operators.vlm.changed_images import ImageChanges
from nextscale.pipelines.decisions.columns import (
    EMBEDDING,
    SAMPLE_COLUMNS,
    duplicates_in,
    rule_columns,
)
from nextscale.pipelines.decisions.values import columns_of
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.phase_spec import Input
from nextscale.pipelines.recipes.images import Captions, ImageDocuments
from nextscale.pipelines.recipes.score_schemas import ScoreGroups, score_schemas
from nextscale.pipelines.recipes.sections import ScoreGroup
from nextscale.pipelines.sources.parts import dataset_parts
from nextscale.pipelines.stages.context import Curated, Run, score_columns
from nextscale.pipelines.stages.filter_and_resample import filter_captions
from nextscale.pipelines.stages.inputs import KeptInput, ScoreColumns
from nextscale.pipelines.stages.recaption.choices import GivenChoicesInput, conditions_on_texts
from nextscale.pipelines.stages.recaption.embedded_input import EmbeddedInput
from nextscale.pipelines.stages.recaption.repeated_rows import name_duplicate_rules
from nextscale.pipelines.stages.recaption.untouched import CaptionPhase
from nextscale.pipelines.stages.settings import FilterSettings
from nextscale.pipelines.stages.transform_trial import try_transforms


class CaptionSettings(FilterSettings, ScoreGroups, Protocol):
    """The settings of `recaption` for images. A model sees each image as its document has it."""

    @property
    def captions(self) -> Captions: ...
    @property
    def documents(self) -> ImageDocuments: ...
    @property
    def probe(self) -> Probe: ...
    @property
    def image_changes(self) -> ImageChanges | None: ...

    def stored_features(self, group: ScoreGroup) -> set[str]: ...
    def without_faces(self) -> Self: ...


class CaptionedImages(NamedTuple):
    """The tables of a dataset of images up to their captions."""

    curated: Curated
    captions: TableRecord
    decisions: TableRecord  # The decisions of the caption rules, or else of the main rules.


def recaption(run: Run[CaptionSettings], kept: Curated) -> CaptionedImages:
    """Caption the kept images, and apply the rules for captions."""
    captions = run.update(caption_phase(run.recipe, kept))
    decisions = filter_captions(run, kept, captions) or kept.decisions
    return CaptionedImages(kept, captions, decisions)


def caption_operator(recipe: CaptionSettings) -> Caption:
    """Return the recipe's captioner, with what follows from its other sections."""
    caption = recipe.captions.operator
    documents = recipe.documents
    # If documents need no caption, an image without one must not fail and be excluded.
    if documents.allow_no_text or (documents.has_other_text and not caption.asks_model):
        caption = replace(caption, optional=True)
    if not caption.asks_model:
        return caption
    return replace(
        caption,
        keep_given=caption.keep_given or bool(recipe.captions.keep_given_if),
        probe=replace(recipe.probe, full_size=False),
        changes=recipe.image_changes,
    )


def caption_phase(recipe: CaptionSettings, curated: Curated) -> Phase:
    """Return the phase that captions the kept samples and scores the resulting texts.

    Images are decoded only if an operator needs them.
    """
    recipe = recipe if curated.has_faces else recipe.without_faces()
    section = recipe.captions
    caption = caption_operator(recipe)
    scorers = caption_scorers(recipe)
    has_model = caption.asks_model
    # Without a model, the condition is a rule (see `ImageRecipe`).
    condition = section.keep_given_if if has_model else None
    needs_images = has_model or bool(scorers)
    probe = replace(recipe.probe, full_size=False)
    needs_crops = has_model and probe.crop_bars
    changed_by = caption.changes.columns if caption.changes else ()
    typed = tuple(name for name in changed_by if name not in SAMPLE_COLUMNS)
    scores = score_columns(recipe, curated, tuple(dict.fromkeys((*prompt_scores(recipe), *typed))))
    parts = dataset_parts(recipe.sources, curated.samples)
    caption_scores = find_caption_scores(recipe)
    text_columns = {"caption", "metadata", *map(str.lower, caption_scores)}
    rules = recipe.decide.rules
    text_conditions = conditions_on_texts(rules, curated.decisions, text_columns)
    text_conditions += (condition,) if condition else ()
    duplicates = curated.parts[0].duplicates if curated.parts else ()
    routes = tuple(style for style in caption.styles if style.when)
    all_conditions = (*text_conditions, *(style.when for style in routes))
    # A template would combine the caption of one row with the metadata of another.
    shares_captions = "metadata" not in recipe.documents.operator.text_columns
    kept = GivenChoicesInput(
        parts,
        curated.decisions,
        media=needs_images,
        scores=scores,
        typed=typed,
        condition=condition,
        text_conditions=text_conditions,
        first_conditions=tuple(rule.expression for rule in rules if rule.judges_caption),
        routes=routes,
        condition_scores=score_columns(recipe, curated, _scores_in(recipe, all_conditions)),
        caption_scores=caption_scores,
        duplicates=tuple(table for table in duplicates if duplicates_in(table, text_conditions)),
        duplicate_rules=name_duplicate_rules(rules) if shares_captions else (),
        crops=ScoreColumns(groups=curated.contents if needs_crops else ()),
    )
    score_tables = (*scores.groups, *kept.condition_scores.groups)

    phase = CaptionPhase(
        table=Tables.CAPTIONS.of(recipe.dataset),
        key="sample_id",
        schema=caption_schema(scorers),
        input=kept,
        num_parts=len(parts),
        operators=(*encoders_of([caption, *scorers]), caption, *scorers),
        pool=section.pool,
        inputs=(*curated.samples, *score_tables, *kept.duplicates, curated.decisions),
    )
    if caption.changes and caption.changes.transforms:
        # A mistake must show before its images are paid for. Any text serves for this trial.
        document = ImageText(text=("{key}",), originals=True, transforms=caption.changes.transforms)
        phase = replace(phase, prepare=partial(try_transforms, document))
    phase = _use_stored_embeddings(recipe, curated, phase, kept, probe)
    if not needs_images:
        return phase

    # The probe decides what the models see, also if they only call it for some rows.
    with_probe = (probe, *phase.operators)
    needs_all_pixels = any("image" in operator.reads for operator in phase.operators)
    operators = with_probe if needs_all_pixels else phase.operators
    phase = replace(phase, operators=operators, spec={"operators": with_probe})
    phase = phase.with_requests(caption)
    if not caption.asks_server or needs_all_pixels or caption.changes:
        return phase

    without_files: Input = replace(kept, media=False)
    required = [SHOWN_PART] if needs_crops else []
    if isinstance(phase.input, EmbeddedInput):
        without_files = replace(phase.input, kept=replace(kept, media=False))
        required.append(phase.input.column)
    return replace(phase, load_answered=partial(_load_without_files, without_files, required))


def _load_without_files(
    input_: Input, required: Sequence[str], storage: Storage, rows: pa.Table
) -> pa.Table | None:
    """Load rows with null ``bytes``, or return None if a ``required`` value needs their pixels."""
    loaded = input_.load(storage, rows)
    if any(name not in loaded.column_names or loaded[name].null_count for name in required):
        return None
    return loaded.append_column("bytes", pa.nulls(len(loaded), pa.large_binary()))


def find_caption_scores(recipe: CaptionSettings) -> frozenset[str]:
    """Return the score columns that are computed from a sample's caption, even indirectly."""
    names = {"caption"}
    for operator in recipe.listed_operators:
        if not names.isdisjoint(operator.reads):
            names.update(operator.writes.names)
    return frozenset(names - {"caption"})


def _scores_in(recipe: CaptionSettings, conditions: Sequence[str]) -> list[str]:
    """Return the score columns that SQL conditions read, with those of the further captions."""
    used_names = set().union(*map(columns_of, conditions)) - set(SAMPLE_COLUMNS)
    schemas = score_schemas(recipe)
    names = [name for name in rule_columns(*schemas).names if name.lower() in used_names]
    for schema in schemas:
        if SOURCE_TEXT_SCORES in schema.names and not used_names.isdisjoint(schema.names):
            names.append(SOURCE_TEXT_SCORES)
    return names


def _use_stored_embeddings(
    recipe: CaptionSettings, curated: Curated, phase: CaptionPhase, kept: KeptInput, probe: Probe
) -> CaptionPhase:
    """Let the caption phase read its encoder's features, if a score group has stored them."""
    stored_columns = {name for group in recipe.scores for name in recipe.stored_features(group)}
    encoders = encoders_of(phase.operators)
    encoder = next((encoder for encoder in encoders if encoder.column in stored_columns), None)
    if encoder is None:
        return phase

    embeddings = score_columns(recipe, curated, [EMBEDDING])
    operators = tuple(
        MissingFeatures(encoder, probe) if operator == encoder else operator
        for operator in phase.operators
    )
    return replace(
        phase,
        input=EmbeddedInput(kept, embeddings, encoder.column),
        operators=operators,
        inputs=(*embeddings.groups, *phase.inputs),
    )


def prompt_scores(recipe: CaptionSettings) -> tuple[str, ...]:
    """Return the score columns that the captioning prompts refer to."""
    reads = recipe.captions.operator.reads
    other_columns = (*SAMPLE_COLUMNS, ROUTED_STYLE)
    return tuple(name for name in reads if name not in other_columns and not is_transient(name))


def caption_scorers(recipe: CaptionSettings) -> tuple[Operator, ...]:
    """Return the operators that score image-text similarity for new captions, if it is enabled."""
    similarity = recipe.captions.similarity
    return () if similarity is None else (replace(similarity, of="text"),)


def caption_schema(scorers: Sequence[Operator] = ()) -> pa.Schema:
    """Return the schema of ``captions/<dataset>``, with the scorers' columns before ``error``."""
    error_index = CAPTIONS.get_field_index("error")
    fields = list(CAPTIONS)[:error_index]
    for scorer in scorers:
        fields += [field for field in scorer.writes if not is_transient(field.name)]
    fields.append(CAPTIONS.field(error_index))
    return pa.schema(fields)
