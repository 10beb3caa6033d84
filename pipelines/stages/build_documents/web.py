"""The pipeline that `nextscale curate` runs for recipes with `media: web` or `conversation`.

    web documents or conversations -> samples -> scores -> decisions -> documents

See sections 5.1 and 5.4 of the paper. The operator `WebImages` keeps or drops each image of a
document. Its *verdicts* are stored in the score column ``images``.
"""

from dataclasses import dataclass
from functools import cached_property, partial

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import DOCUMENTS
from nextscale.infra.sql.results import score_names
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.web.web_page import PAGE_IMAGE_TYPE
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.table import TableAction, materialize
from nextscale.pipelines.recipes.web import WebRecipe
from nextscale.pipelines.sources.index import Listings
from nextscale.pipelines.sources.page_images import image_places, read_page_images, wanted_names
from nextscale.pipelines.sources.parts import dataset_parts
from nextscale.pipelines.stages.inputs import KeptInput, SampleInput, ScoreColumns
from nextscale.pipelines.stages.score import score as flow


def curate(
    recipe: WebRecipe, run: TableAction = materialize, listings: Listings | None = None
) -> TableRecord:
    """Update all tables from the samples to the documents, and return the documents' record.

    Args:
        recipe: The dataset's recipe.
        run: The action to apply to each table. By default, it computes outdated tables.
        listings: The files of each source, if they have already been listed.
    """
    samples = flow.index_sources(recipe, run, listings)
    score_input = partial(WebInput, max_images=recipe.selection.max_images)
    curated = flow.score_and_decide(recipe, samples, run, score_input)
    return run(recipe.storage, document_phase(recipe, curated))


def document_phase(recipe: WebRecipe, curated: flow.Curated) -> Phase:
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
            document=(recipe.dataset, recipe.document_operator.task),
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
class WebInput(SampleInput):
    """Samples of a source with ``page_images``, the files that `WebImages` scores.

    Score groups that run after `WebImages` also get its per-image results, the column ``images``.
    """

    max_images: int = 0  # At most this many images of each document are read.

    @property
    def columns(self) -> tuple[str, ...]:
        names = (*super().columns, "page_images")
        return (*names, "images") if self._verdicts else names

    @property
    def _verdicts(self) -> TableRecord | None:
        """The earlier score table that says which images of each document are kept, if any."""
        return next((group for group in self.earlier if "images" in score_names(group)), None)

    def rows(self, storage: Storage, part: int) -> pa.Table:
        """Return a part's samples, with the per-image results if an earlier group has them."""
        rows = super().rows(storage, part)
        return _with_verdicts(storage, self._verdicts.path(part), rows) if self._verdicts else rows

    @cached_property
    def _locations_version(self) -> str:
        """A string that changes whenever image paths may resolve to different files."""
        return super()._locations_version + image_places(self.source)

    def _read_content(self, rows: pa.Table) -> pa.Table:
        """Read the documents, and append their first `max_images` images as ``page_images``."""
        rows = super()._read_content(rows)
        wanted = [wanted_names(data.as_py(), self.max_images) for data in rows["bytes"]]
        return rows.append_column("page_images", read_page_images(self.source, rows, wanted))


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
        return _with_verdicts(storage, record.path(dataset_part.part), rows)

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


def _with_verdicts(storage: Storage, path: str, rows: pa.Table) -> pa.Table:
    """Join samples with their per-image results (``images``) from the score file ``path``."""
    scores = storage.read_table(path, ["sample_id", "images"])
    indices = pc.index_in(rows["sample_id"], scores["sample_id"].combine_chunks())
    return rows.append_column("images", scores["images"].take(indices))


PIPELINE = flow.Pipeline[WebRecipe](flow.check_scores, flow.check_workspace, curate)
