"""The stage `build_documents` for web pages and conversations (paper, 5.1 and 5.4)."""

from dataclasses import dataclass
from typing import Protocol

import pyarrow as pa

from nextscale.infra.schema import DOCUMENTS
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.operators.web.web_document import WebDocument
from nextscale.operators.web.web_page import PAGE_IMAGE_TYPE
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.recipes.score_schemas import ScoreGroups
from nextscale.pipelines.recipes.sections import LevelDocuments, ScoreGroup
from nextscale.pipelines.sources.named_images import read_page_images
from nextscale.pipelines.sources.parts import dataset_parts
from nextscale.pipelines.stages.build_documents.write_documents import write_documents
from nextscale.pipelines.stages.context import Curated, Documents, Run
from nextscale.pipelines.stages.inputs import DocumentTasks, KeptInput, ScoreColumns
from nextscale.pipelines.stages.settings import DocumentSettings
from nextscale.pipelines.web.page_images import wanted_names
from nextscale.pipelines.web.score import with_verdicts


class WebDocumentSettings(DocumentSettings, ScoreGroups, Protocol):
    """The settings of `build_documents` for web pages and conversations."""

    @property
    def documents(self) -> LevelDocuments: ...
    @property
    def document_operator(self) -> WebDocument: ...
    @property
    def images_group(self) -> ScoreGroup: ...


def build_documents(run: Run[WebDocumentSettings], kept: Curated) -> Documents:
    """Write one document for each kept page or conversation."""
    return write_documents(run, document_phase(run.recipe, kept), kept.decisions)


def document_phase(recipe: WebDocumentSettings, curated: Curated) -> Phase:
    """Return the phase that writes one training document for each kept page or conversation.

    Its kept images are cropped to the sizes of the tokenizer's schedules.
    """
    section = recipe.documents
    parts = dataset_parts(recipe.sources, curated.samples, recipe.samples_per_part)
    # The verdicts are each source's score table that says which images of a document are kept.
    group_index = recipe.scores.index(recipe.images_group)
    verdicts = tuple(groups[group_index] for groups in curated.groups.values())
    return Phase(
        table=Tables.DOCUMENTS.of(recipe.dataset),
        key="doc_id",
        schema=DOCUMENTS,
        input=KeptWebInput(
            parts,
            curated.decisions,
            document=DocumentTasks(recipe.dataset, recipe.document_operator.task),
            scores=ScoreColumns(groups=verdicts),
        ),
        num_parts=len(parts),
        operators=(recipe.document_operator,),
        pool=section.pool,
        inputs=(*curated.samples, *verdicts, curated.decisions),
        spec={"dataset": recipe.dataset},
        metadata={"level": section.level, "dataset": recipe.dataset},
    )


@dataclass(frozen=True)
class KeptWebInput(KeptInput):
    """Kept documents with their per-image results (``images``) and the files of their kept images.

    ``scores`` must hold the tables in which `WebImages` has stored these results.
    """

    @property
    def columns(self) -> tuple[str, ...]:
        return (*super().columns, "images", "page_images")

    def rows(self, storage: Storage, part: int) -> pa.Table:
        """Return a part's kept documents with ``images``, which says which images are kept."""
        rows = super().rows(storage, part)
        dataset_part = self.parts[part]
        [record] = self.scores.of(dataset_part.source)
        return with_verdicts(storage, record.path(dataset_part.part), rows)

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        """Read the documents, and append the files of their kept images as ``page_images``."""
        if not len(rows):
            rows = super().load(storage, rows)
            rows = rows.append_column("bytes", pa.array([], pa.large_binary()))
            return rows.append_column("page_images", pa.array([], pa.list_(PAGE_IMAGE_TYPE)))

        source = self.parts[rows["_part"][0].as_py()].source
        rows = super().load(storage, rows)
        wanted = []
        for data, images in zip(rows["bytes"], rows["images"].to_pylist(), strict=True):
            # An image's `place` is its position in the document.
            kept = {image["place"] for image in images or () if image["kept"]}
            names = wanted_names(data.as_py(), len(images or ()))
            wanted.append([(place, name) for place, name in names if place in kept])
        return rows.append_column("page_images", read_page_images(source, rows, wanted))
