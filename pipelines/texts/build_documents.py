"""The stage `build_documents` for texts, instructions and chats (paper, 5.5)."""

from typing import Protocol

from nextscale.infra.schema import DOCUMENTS
from nextscale.infra.tables.names import Tables
from nextscale.operators.text.text_document import TextDocument
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.sources.parts import dataset_parts
from nextscale.pipelines.stages.build_documents.write_documents import write_documents
from nextscale.pipelines.stages.context import Curated, Documents, Run
from nextscale.pipelines.stages.inputs import DocumentTasks, KeptInput
from nextscale.pipelines.stages.settings import DocumentSettings
from nextscale.pipelines.texts.recipe import TextDocuments


class TextDocumentSettings(DocumentSettings, Protocol):
    """The settings of `build_documents` for texts."""

    @property
    def documents(self) -> TextDocuments: ...


def build_documents(run: Run[TextDocumentSettings], kept: Curated) -> Documents:
    """Write one document for each kept text or chat."""
    return write_documents(run, document_phase(run.recipe, kept), kept.decisions)


def document_phase(recipe: TextDocumentSettings, curated: Curated) -> Phase:
    """Return the phase that writes one training document for each kept text or chat."""
    section = recipe.documents
    parts = dataset_parts(recipe.sources, curated.samples, recipe.samples_per_part)
    return Phase(
        table=Tables.DOCUMENTS.of(recipe.dataset),
        key="doc_id",
        schema=DOCUMENTS,
        input=KeptInput(parts, curated.decisions, document=DocumentTasks(recipe.dataset, "text")),
        num_parts=len(parts),
        operators=(TextDocument(section.loss_on),),
        pool=section.pool,
        inputs=(*curated.samples, curated.decisions),
        spec={"dataset": recipe.dataset},
        metadata={"dataset": recipe.dataset},
    )
