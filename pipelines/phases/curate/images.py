"""Images and texts -> samples -> scores -> decisions -> captions -> documents.

nextscale curate RECIPE [key=value ...]     # a recipe with `media: image`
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
from nextscale.operators.operator import Operator, with_encoders
from nextscale.pipelines.decisions.columns import SAMPLE_COLUMNS
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.phase_spec import PhaseSpec, is_transient
from nextscale.pipelines.engine.pool import Retry
from nextscale.pipelines.engine.table import TableAction, materialize
from nextscale.pipelines.phases.curate import flow
from nextscale.pipelines.phases.curate.choices import (
    GivenChoicesInput,
    UsableChoicesInput,
    variant_conditions,
)
from nextscale.pipelines.recipes.images import ImageRecipe, Vllm
from nextscale.pipelines.sources.first_samples import samples_to_check
from nextscale.pipelines.sources.index import Listings
from nextscale.pipelines.sources.parts import dataset_parts
from nextscale.pipelines.sources.selection import warn_once
from nextscale.pipelines.sources.source import Source, SourceEntry


def curate(
    recipe: ImageRecipe, run: TableAction = materialize, listings: Listings | None = None
) -> TableRecord:
    """Update all tables up to the documents, and return the record of the documents."""
    samples = flow.index_sources(recipe, run, listings)
    curated = flow.score_and_decide(recipe, samples, run)
    captions = run(recipe.storage, caption_phase(recipe, curated))
    decisions = flow.decide_captions(recipe, curated, captions, run) or curated.decisions
    return run(recipe.storage, document_phase(recipe, curated, captions, decisions))


def check_inputs(recipe: ImageRecipe) -> Listings:
    """Check weights, workspace and sources, and return their files. Raises ConfigError."""
    boxes = recipe.documents.blur_boxes
    listings = flow.check_workspace(
        recipe, caption_scorers(recipe), reads_given_captions(recipe), shows_faces=not boxes
    )
    fields = (name.split(".") for name in recipe.documents.operator.text_fields)
    if names := {path[1] for path in fields if len(path) > 1} | {*filter(None, [boxes])}:
        by_source = {s.name: _field_names(s, listings[s.name]) for s in recipe.sources}
        known = set[str]().union(*by_source.values())
        for name in sorted(names - known):
            place = "documents.blur_boxes" if name == boxes else "documents"
            raise ConfigError(
                f"{place}: the first samples have no `metadata.{name}`: choose one of "
                f"{', '.join(sorted(known)) or '(they have no metadata)'}"
            )
        for source, present in by_source.items():
            if boxes and boxes not in present:
                warn_once(f"  source `{source}`: the first samples have no `{boxes}` to blur")
    return listings


def _field_names(source: Source, entries: list[SourceEntry]) -> set[str]:
    """Return the fields in the metadata of the first samples."""
    samples = samples_to_check(source, entries)
    return {name for sample in samples for name in json.loads(sample.get("metadata") or "{}")}


def reads_given_captions(recipe: ImageRecipe) -> bool:
    """Return whether documents or scores need the captions of the sources."""
    if recipe.documents.allow_no_text:
        return False
    operators = [operator for group in recipe.scores for operator in group.operators]
    is_given = recipe.captions.operator.engine == "given"
    in_text = {"text"} if is_given else {"caption"}
    is_scored = any("caption" in operator.reads for operator in operators)
    writes_missing = recipe.captions.operator.keep_given and not is_given
    return bool(in_text & {*recipe.documents.operator.text_columns}) or (
        is_scored and not writes_missing
    )


def check_rules(recipe: ImageRecipe) -> None:
    """Check that gates, rules, prompts and templates name known columns. Raises ConfigError."""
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
    """Return the score columns that the documents' texts contain."""
    names = recipe.documents.operator.text_columns
    return tuple(name for name in names if name not in (*SAMPLE_COLUMNS, "text"))


def document_phase(
    recipe: ImageRecipe, curated: flow.Curated, captions: TableRecord, decisions: TableRecord
) -> Phase:
    """Documents of the kept samples and their captions, with images cropped to their schedules."""
    section = recipe.documents
    parts = dataset_parts(recipe.sources, curated.samples, recipe.samples_per_part)
    crop_bars = recipe.probe.crop_bars and bool(recipe.scores)
    scores = flow.score_columns(recipe, curated, text_scores(recipe) + ("crop",) * crop_bars)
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
        ),
        num_parts=len(parts),
        operators=(
            replace(
                section.operator, crop_bars=crop_bars, level=section.level, sizes=recipe.image_sizes
            ),
        ),
        pool=section.pool,
        inputs=(*curated.samples, captions, *scores.groups, decisions),
        spec={"dataset": recipe.dataset},
        row_filter=section.tasks,
        metadata={"level": section.level, "dataset": recipe.dataset},
    )


NOT_SCORES = (*SAMPLE_COLUMNS, "image", "bytes")


def caption_phase(recipe: ImageRecipe, curated: flow.Curated) -> Phase:
    """Captions of the kept samples, and scores of the new texts.

    Images are decoded only if an operator needs them.
    """
    section = recipe.captions
    caption, scorers = section.operator, caption_scorers(recipe)
    documents = recipe.documents
    # Rules for captions would otherwise exclude the images without one, as they have failed.
    if documents.allow_no_text or (documents.has_other_text and caption.engine == "given"):
        caption = replace(caption, optional=True)
    needs_images = caption.engine != "given" or bool(scorers)
    scores = flow.score_columns(recipe, curated, prompt_scores(recipe))
    parts = dataset_parts(recipe.sources, curated.samples)
    kept = GivenChoicesInput(parts, curated.decisions, media=needs_images, scores=scores)
    if recipe.duplicates is not None and recipe.duplicates.exact and curated.parts:
        rules = filter(recipe.duplicates.is_used_by, recipe.decide.rules)
        exact = curated.parts[0].duplicates[recipe.duplicates.kinds.index("exact")]
        kept = replace(kept, duplicates=exact, duplicate_rules=frozenset(r.name for r in rules))
    probe = (recipe.probe,) if needs_images else ()
    return Phase(
        table=Tables.CAPTIONS.of(recipe.dataset),
        key="sample_id",
        schema=caption_schema(scorers),
        input=kept,
        num_parts=len(parts),
        operators=(*probe, caption, *scorers),
        pool=section.pool,
        inputs=(*curated.samples, *scores.groups, curated.decisions),
        prepare=partial(_fetch_answers, section.vllm) if caption.engine == "vllm" else None,
    )


def _fetch_answers(vllm: Vllm, storage: Storage, phase: PhaseSpec, retry: Retry | None) -> None:
    from nextscale.pipelines.phases.curate.vllm import answer_with_vllm  # imports Ray

    answer_with_vllm(vllm, storage, phase, retry)


def prompt_scores(recipe: ImageRecipe) -> tuple[str, ...]:
    """Return the score columns that the recipe's prompts name."""
    return tuple(name for name in recipe.captions.operator.reads if name not in NOT_SCORES)


def caption_scorers(recipe: ImageRecipe) -> tuple[Operator, ...]:
    """Return the operators that score new captions, with their encoders."""
    similarity = recipe.captions.similarity
    return () if similarity is None else with_encoders([replace(similarity, of="text")])


def caption_schema(scorers: Sequence[Operator] = ()) -> pa.Schema:
    """Return the columns of ``captions/<dataset>``, including those that ``scorers`` write."""
    scores = [f for scorer in scorers for f in scorer.writes if not is_transient(f.name)]
    error = CAPTIONS.get_field_index("error")
    return pa.schema([*list(CAPTIONS)[:error], *scores, CAPTIONS.field(error)])


PIPELINE = flow.Pipeline[ImageRecipe](check_rules, check_inputs, curate)
