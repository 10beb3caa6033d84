"""The pipeline that `nextscale curate` runs for recipes with `media: image`.

images with texts -> samples -> scores -> decisions -> captions -> documents
"""

import json
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import CAPTIONS, DOCUMENTS
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.embeddings.missing_features import MissingFeatures
from nextscale.operators.operator import Operator, encoders_of, with_encoders
from nextscale.pipelines.decisions.columns import EMBEDDING, SAMPLE_COLUMNS, rule_columns
from nextscale.pipelines.decisions.rules import check_condition
from nextscale.pipelines.decisions.values import columns_of
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.phase_spec import PhaseSpec, is_transient
from nextscale.pipelines.engine.pool import Retry
from nextscale.pipelines.engine.table import TableAction, materialize
from nextscale.pipelines.recipes.images import ImageRecipe, Vllm
from nextscale.pipelines.recipes.recipe import score_schemas
from nextscale.pipelines.sources.first_samples import samples_to_check
from nextscale.pipelines.sources.index import Listings
from nextscale.pipelines.sources.parts import dataset_parts
from nextscale.pipelines.sources.selection import warn_once
from nextscale.pipelines.sources.source import Source, SourceEntry
from nextscale.pipelines.stages.inputs import KeptInput
from nextscale.pipelines.stages.recaption.choices import (
    GivenChoicesInput,
    UsableChoicesInput,
    variant_conditions,
)
from nextscale.pipelines.stages.recaption.embedded_input import EmbeddedInput
from nextscale.pipelines.stages.recaption.inherited_captions import inherit_captions
from nextscale.pipelines.stages.score import score as flow

# A caption operator gets these columns without reading a score table.
NOT_SCORES = (*SAMPLE_COLUMNS, "image", "bytes")


def curate(
    recipe: ImageRecipe, run: TableAction = materialize, listings: Listings | None = None
) -> TableRecord:
    """Update all tables from the samples to the documents, and return the documents' record.

    Args:
        recipe: The dataset's recipe.
        run: The action to apply to each table. By default, it computes outdated tables.
        listings: The files of each source, if they have already been listed.
    """
    samples = flow.index_sources(recipe, run, listings)
    curated = flow.score_and_decide(recipe, samples, run)
    curated = curated._replace(inherited=inherit_captions(recipe, curated, run))
    captions = run(recipe.storage, caption_phase(recipe, curated))
    decisions = flow.decide_captions(recipe, curated, captions, run) or curated.decisions
    return run(recipe.storage, document_phase(recipe, curated, captions, decisions))


def check_inputs(recipe: ImageRecipe) -> Listings:
    """Check the model weights, workspace and sources, and return the files of each source.

    Raises:
        ConfigError: If any of them is unusable.
    """
    listings = flow.check_workspace(
        recipe,
        caption_scorers(recipe),
        needs_captions=reads_given_captions(recipe),
        shows_faces=not recipe.documents.blur_boxes,
    )
    _check_metadata_fields(recipe, listings)
    return listings


def _check_metadata_fields(recipe: ImageRecipe, listings: Listings) -> None:
    """Raise ConfigError if documents use a metadata field that no source's first samples have.

    If only some sources lack the field with the boxes to blur, log a warning.
    """
    boxes = recipe.documents.blur_boxes
    # Text templates refer to metadata as `metadata.NAME`.
    required = {name.split(".")[1] for name in recipe.documents.operator.text_fields if "." in name}
    if boxes:
        required.add(boxes)
    # Only the run reads annotations, which may be large. They can add any field.
    if not required or any(source.annotations for source in recipe.sources):
        return

    fields_by_source = {
        source.name: _field_names(source, listings[source.name]) for source in recipe.sources
    }
    known = {name for fields in fields_by_source.values() for name in fields}
    missing = required - known
    if missing:
        name = min(missing)
        place = "documents.blur_boxes" if name == boxes else "documents"
        raise ConfigError(
            f"{place}: the first samples have no `metadata.{name}`: choose one of "
            f"{', '.join(sorted(known)) or '(they have no metadata)'}"
        )

    for source_name, fields in fields_by_source.items():
        if boxes and boxes not in fields:
            warn_once(f"  source `{source_name}`: the first samples have no `{boxes}` to blur")


def _field_names(source: Source, entries: list[SourceEntry]) -> set[str]:
    """Return the names of all metadata fields in a source's first samples."""
    names: set[str] = set()
    for sample in samples_to_check(source, entries):
        names.update(json.loads(sample.get("metadata") or "{}"))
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

    operators = [operator for group in recipe.scores for operator in group.operators]
    scores_captions = any("caption" in operator.reads for operator in operators)
    keeps_given = recipe.captions.operator.keep_given or recipe.captions.keep_given_if
    return scores_captions and not (has_model and keeps_given)


def check_rules(recipe: ImageRecipe) -> None:
    """Raise ConfigError if a gate, rule, prompt or text template refers to an unknown column."""
    if recipe.captions.keep_given_if:
        scores = rule_columns(*score_schemas(recipe))
        check_condition(recipe.captions.keep_given_if, scores, "captions.keep_given_if")
    columns = flow.check_scores(recipe)
    flow.check_caption_rules(recipe, columns, caption_schema(caption_scorers(recipe)))

    for place, names in (
        ("captions: a prompt", prompt_scores(recipe)),
        ("documents.text", text_scores(recipe)),
    ):
        for name in names:
            if name not in columns.names:
                raise ConfigError(
                    f"{place} names `{name}`, which no operator of `scores` writes: add its "
                    f"operator, write {{metadata.{name}}} for a column of the source, or "
                    f"choose one of {', '.join((*SAMPLE_COLUMNS, 'text'))}"
                )


def text_scores(recipe: ImageRecipe) -> tuple[str, ...]:
    """Return the score columns that the documents' text templates refer to."""
    names = recipe.documents.operator.text_columns
    return tuple(name for name in names if name not in (*SAMPLE_COLUMNS, "text"))


def document_phase(
    recipe: ImageRecipe, curated: flow.Curated, captions: TableRecord, decisions: TableRecord
) -> Phase:
    """Return the phase that combines each kept image with its captions into a training document.

    The images are cropped to the sizes of the tokenizer's schedules.

    Args:
        recipe: The dataset's recipe.
        curated: The dataset's samples and scores.
        captions: The dataset's table of captions.
        decisions: The decisions of the caption rules if there are any, or else of the main rules.
    """
    section = recipe.documents
    parts = dataset_parts(recipe.sources, curated.samples, recipe.samples_per_part)
    # Cropping an image's bars needs the score `crop`, which only exists if images are scored.
    crop_bars = recipe.probe.crop_bars and bool(recipe.scores)
    score_names = text_scores(recipe)
    if crop_bars:
        score_names += ("crop",)
    scores = flow.score_columns(recipe, curated, score_names)
    operator = replace(
        section.operator, crop_bars=crop_bars, level=section.level, sizes=recipe.image_sizes
    )

    return Phase(
        table=Tables.DOCUMENTS.of(recipe.dataset),
        key="doc_id",
        schema=DOCUMENTS,
        input=UsableChoicesInput(
            parts,
            decisions,
            captions,
            document=(recipe.dataset, section.task),
            inversion=section.inversion,
            inversion_seed=section.inversion_seed,
            conditions=variant_conditions(recipe.captions.rules),
            scores=scores,
            has_other_text=section.has_other_text,
            overrides=curated.overrides,
            inherited=curated.inherited,
        ),
        num_parts=len(parts),
        operators=(operator,),
        pool=section.pool,
        inputs=(*curated.samples, captions, *scores.groups, decisions),
        spec={"dataset": recipe.dataset},
        row_filter=section.tasks,
        metadata={"level": section.level, "dataset": recipe.dataset},
    )


def caption_phase(recipe: ImageRecipe, curated: flow.Curated) -> Phase:
    """Return the phase that captions the kept samples and scores the resulting texts.

    Images are decoded only if an operator needs them.
    """
    section = recipe.captions
    caption = section.operator
    scorers = caption_scorers(recipe)
    documents = recipe.documents
    has_model = caption.engine != "given"  # "given" copies the source's captions.
    # If documents need no caption, an image without one must not fail and be excluded.
    if documents.allow_no_text or (documents.has_other_text and not has_model):
        caption = replace(caption, optional=True)

    # Without a model, the condition is a rule (see `ImageRecipe`).
    condition = section.keep_given_if if has_model else None
    if condition:
        caption = replace(caption, keep_given=True)

    needs_images = has_model or bool(scorers)
    scores = flow.score_columns(recipe, curated, prompt_scores(recipe))
    parts = dataset_parts(recipe.sources, curated.samples)
    kept = GivenChoicesInput(
        parts,
        curated.decisions,
        media=needs_images,
        scores=scores,
        overrides=curated.overrides,
        inherited=curated.inherited,
        condition=condition,
        condition_scores=flow.score_columns(recipe, curated, _scores_in(recipe, condition)),
    )
    score_tables = (*scores.groups, *kept.condition_scores.groups)
    inherited = () if curated.inherited is None else (curated.inherited,)

    probe = (replace(recipe.probe, full_size=False),) if needs_images else ()
    phase = Phase(
        table=Tables.CAPTIONS.of(recipe.dataset),
        key="sample_id",
        schema=caption_schema(scorers),
        input=kept,
        num_parts=len(parts),
        operators=(*probe, caption, *scorers),
        pool=section.pool,
        inputs=(*curated.samples, *score_tables, *inherited, curated.decisions),
        prepare=partial(_fetch_answers, section.vllm) if caption.engine == "vllm" else None,
    )
    return _use_stored_embeddings(recipe, curated, phase, kept)


def _scores_in(recipe: ImageRecipe, condition: str | None) -> list[str]:
    """Return the score columns that an SQL condition reads."""
    used_names = columns_of(condition or "true")
    names = rule_columns(*score_schemas(recipe)).names
    return [name for name in names if name.lower() in used_names and name not in SAMPLE_COLUMNS]


def _use_stored_embeddings(
    recipe: ImageRecipe, curated: flow.Curated, phase: Phase, kept: KeptInput
) -> Phase:
    """Let the caption phase read its encoder's features, if a score group has stored them."""
    stored_columns = {name for group in recipe.scores for name in recipe.stored_features(group)}
    encoder = next(iter(encoders_of(phase.operators)), None)
    if encoder is None or encoder.column not in stored_columns:
        return phase

    embeddings = flow.score_columns(recipe, curated, [EMBEDDING])
    operators = tuple(
        MissingFeatures(encoder) if operator == encoder else operator
        for operator in phase.operators
    )
    return replace(
        phase,
        input=EmbeddedInput(kept, embeddings, encoder.column),
        operators=operators,
        inputs=(*embeddings.groups, *phase.inputs),
    )


def _fetch_answers(vllm: Vllm, storage: Storage, phase: PhaseSpec, retry: Retry | None) -> None:
    """Generate and store the vLLM answers that the caption phase will then read."""
    # The import is late because it loads Ray.
    from nextscale.pipelines.stages.recaption.vllm import answer_with_vllm

    answer_with_vllm(vllm, storage, phase, retry)


def prompt_scores(recipe: ImageRecipe) -> tuple[str, ...]:
    """Return the score columns that the captioning prompts refer to."""
    return tuple(name for name in recipe.captions.operator.reads if name not in NOT_SCORES)


def caption_scorers(recipe: ImageRecipe) -> tuple[Operator, ...]:
    """Return the operators that score image-text similarity for new captions, if it is enabled."""
    similarity = recipe.captions.similarity
    return () if similarity is None else with_encoders([replace(similarity, of="text")])


def caption_schema(scorers: Sequence[Operator] = ()) -> pa.Schema:
    """Return the schema of ``captions/<dataset>``, with the scorers' columns before ``error``."""
    error_index = CAPTIONS.get_field_index("error")
    fields = list(CAPTIONS)[:error_index]
    for scorer in scorers:
        fields += [field for field in scorer.writes if not is_transient(field.name)]
    fields.append(CAPTIONS.field(error_index))
    return pa.schema(fields)


PIPELINE = flow.Pipeline[ImageRecipe](check_rules, check_inputs, curate)
