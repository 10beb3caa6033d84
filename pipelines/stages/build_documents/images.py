"""The stage `build_documents` for images: a cropped image and its text (paper, 5.1 and 5.2)."""

from collections.abc import Iterable
from dataclasses import replace

from nextscale.infra.schema import DOCUMENTS
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import RowFilter, TableRecord
from nextscale.operators.image.image_document import ImageText
from nextscale.pipelines.decisions.columns import SAMPLE_COLUMNS
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.recipes.images import ImageRecipe
from nextscale.pipelines.sources.parts import dataset_parts
from nextscale.pipelines.stages.build_documents.write_documents import write_documents
from nextscale.pipelines.stages.context import Curated, Documents, Run, score_columns
from nextscale.pipelines.stages.inputs import DocumentTasks
from nextscale.pipelines.stages.recaption.choices import UsableChoicesInput, variant_conditions
from nextscale.pipelines.stages.recaption.images import CaptionedImages


def build_documents(run: Run[ImageRecipe], captioned: CaptionedImages) -> Documents:
    """Write one document for each image whose caption has passed the rules."""
    caption_decisions = [captioned.decisions] if run.recipe.caption_rules else []
    phase = document_phase(run.recipe, *captioned)
    return write_documents(run, phase, captioned.curated.decisions, *caption_decisions)


def select_scores(columns: Iterable[str]) -> tuple[str, ...]:
    """Return the scores among the columns that templates or transforms read."""
    return tuple(name for name in dict.fromkeys(columns) if name not in (*SAMPLE_COLUMNS, "text"))


def document_operator(recipe: ImageRecipe, *, crop_bars: bool) -> ImageText:
    """Return the operator that crops the images to the sizes of the recipe's tokenizer."""
    section = recipe.documents
    sizes = recipe.image_sizes
    return replace(section.operator, crop_bars=crop_bars, level=section.level, sizes=sizes)


def document_tasks(recipe: ImageRecipe) -> DocumentTasks:
    """Return what decides whether an image teaches generation or captioning."""
    section = recipe.documents
    return DocumentTasks(
        recipe.dataset,
        section.task,
        section.inversion,
        section.inversion_seed,
        has_other_text=section.has_other_text,
    )


def document_phase(
    recipe: ImageRecipe, curated: Curated, captions: TableRecord, decisions: TableRecord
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
    read = (*section.operator.text_columns, *section.operator.transform_columns)
    scores = score_columns(recipe, curated, select_scores((*read, "crop") if crop_bars else read))
    operator = document_operator(recipe, crop_bars=crop_bars)

    tasks = document_tasks(recipe)
    return Phase(
        table=Tables.DOCUMENTS.of(recipe.dataset),
        key="doc_id",
        schema=DOCUMENTS,
        input=UsableChoicesInput(
            parts,
            decisions,
            captions,
            document=tasks,
            conditions=variant_conditions(recipe.captions.rules),
            scores=scores,
            typed=operator.transform_columns,
        ),
        num_parts=len(parts),
        operators=(operator,),
        pool=section.pool,
        inputs=(*curated.samples, captions, *scores.groups, decisions),
        spec={"dataset": recipe.dataset},
        row_filter=RowFilter(tasks=tasks.identity),
        metadata={
            "level": section.level,
            "dataset": recipe.dataset,
            "inversion": section.inversion,
        },
    )
