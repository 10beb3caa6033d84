"""The stage `build_documents` for clips: frames and the texts between them (paper, 5.4)."""

from typing import Protocol

from nextscale.infra.schema import DOCUMENTS
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.video.clip_document import ClipDocument
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.recipes.sections import LevelDocuments
from nextscale.pipelines.sources.parts import DatasetPart, sample_tables
from nextscale.pipelines.stages.build_documents.write_documents import write_documents
from nextscale.pipelines.stages.context import Documents, Run
from nextscale.pipelines.stages.recaption.clips import CaptionedClips, FramesInput
from nextscale.pipelines.stages.settings import DocumentSettings


class ClipDocumentSettings(DocumentSettings, Protocol):
    """The settings of `build_documents` for clips."""

    @property
    def documents(self) -> LevelDocuments: ...


def build_documents(run: Run[ClipDocumentSettings], captioned: CaptionedClips) -> Documents:
    """Write one interleaved document for each clip whose texts have passed the rules."""
    parts, frames, captions, decisions, kept = captioned
    phase = clip_document_phase(run.recipe, parts, frames, captions, decisions)
    return write_documents(run, phase, kept, *filter(None, [decisions]))


def clip_document_phase(
    recipe: ClipDocumentSettings,
    parts: tuple[DatasetPart, ...],
    frames: TableRecord,
    captions: TableRecord,
    decisions: TableRecord | None,
) -> Phase:
    """Return the phase that interleaves each clip's frames and texts into a training document.

    Args:
        recipe: The dataset's recipe.
        parts: The sliced parts into which the frames and the documents are divided.
        frames: The table of selected frames.
        captions: The table of captions and transition texts.
        decisions: The decisions of the caption rules, or None if the recipe has no such rules.
    """
    inputs = [*sample_tables(parts), frames, captions]
    if decisions is not None:
        inputs.append(decisions)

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
        inputs=tuple(inputs),
        spec={"dataset": recipe.dataset},
        metadata={"level": recipe.documents.level, "dataset": recipe.dataset},
    )
