"""The stage `build_documents` for images: a cropped image and its text (paper, 5.1 and 5.2)."""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import partial
from typing import Protocol, Self

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import DOCUMENTS, SOURCE_FILE
from nextscale.infra.sequence.schedules import Size
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import RowFilter, TableRecord
from nextscale.operators.image.image_document import ImageText
from nextscale.operators.image.probe import Probe
from nextscale.pipelines.asking.asking_phase import AskingPhase
from nextscale.pipelines.decisions.columns import SAMPLE_COLUMNS
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.engine.job import reusable_record
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.phase_spec import InputPart
from nextscale.pipelines.recipes.images import Captions, ImageDocuments
from nextscale.pipelines.recipes.score_schemas import ScoreGroups
from nextscale.pipelines.sources import document_pixels
from nextscale.pipelines.sources.parts import DatasetPart, dataset_parts
from nextscale.pipelines.stages.build_documents.write_documents import write_documents
from nextscale.pipelines.stages.context import Curated, Documents, Run, score_columns
from nextscale.pipelines.stages.inputs import DocumentTasks, KeptInput, ScoreColumns
from nextscale.pipelines.stages.recaption.choices import UsableChoicesInput, variant_conditions
from nextscale.pipelines.stages.recaption.images import CaptionedImages
from nextscale.pipelines.stages.settings import DocumentSettings
from nextscale.pipelines.stages.transform_trial import try_transforms


class ImageDocumentSettings(DocumentSettings, ScoreGroups, Protocol):
    """The settings of `build_documents` for images."""

    @property
    def documents(self) -> ImageDocuments: ...
    @property
    def image_sizes(self) -> tuple[Size, ...]: ...
    @property
    def probe(self) -> Probe: ...
    @property
    def captions(self) -> Captions: ...
    @property
    def caption_rules(self) -> tuple[Rule, ...]: ...

    def without_faces(self) -> Self: ...


def build_documents(run: Run[ImageDocumentSettings], captioned: CaptionedImages) -> Documents:
    """Write one document for each image whose caption has passed the rules."""
    caption_decisions = [captioned.decisions] if run.recipe.caption_rules else []
    phase = document_phase(run.recipe, *captioned)
    return write_documents(run, phase, captioned.curated.decisions, *caption_decisions)


def select_scores(columns: Iterable[str]) -> tuple[str, ...]:
    """Return the scores among the columns that templates or transforms read."""
    return tuple(name for name in dict.fromkeys(columns) if name not in (*SAMPLE_COLUMNS, "text"))


def document_operator(recipe: ImageDocumentSettings, *, crop_bars: bool) -> ImageText:
    """Return the operator that crops the images to the sizes of the recipe's tokenizer."""
    section = recipe.documents
    sizes = recipe.image_sizes
    return replace(section.operator, crop_bars=crop_bars, level=section.level, sizes=sizes)


def document_tasks(recipe: ImageDocumentSettings) -> DocumentTasks:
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
    recipe: ImageDocumentSettings, curated: Curated, captions: TableRecord, decisions: TableRecord
) -> Phase:
    """Return the phase that combines each kept image with its captions into a training document.

    The images are cropped to the sizes of the tokenizer's schedules.

    Args:
        recipe: The dataset's recipe.
        curated: The dataset's samples and scores.
        captions: The dataset's table of captions.
        decisions: The decisions of the caption rules if there are any, or else of the main rules.
    """
    recipe = recipe if curated.has_faces else recipe.without_faces()
    section = recipe.documents
    parts = dataset_parts(recipe.sources, curated.samples, recipe.samples_per_part)
    # Cropping an image's bars needs the score `crop`, which only exists if images are scored.
    crop_bars = recipe.probe.crop_bars and bool(recipe.scores)
    read = (*section.operator.text_columns, *section.operator.transform_columns)
    scores = score_columns(recipe, curated, select_scores((*read, "crop") if crop_bars else read))
    operator = document_operator(recipe, crop_bars=crop_bars)

    tasks = document_tasks(recipe)
    phase = AskingPhase(  # A user's transform may ask a model.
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
        prepare=partial(try_transforms, operator) if operator.transforms else None,
    )
    return _refer_to_sources(recipe, phase, score_columns(recipe, curated, document_pixels.SCORES))


def _refer_to_sources(recipe: ImageDocumentSettings, phase: Phase, scores: ScoreColumns) -> Phase:
    """Return the phase with references instead of pixels, unless the pixels must be stored."""
    if not scores.names:
        return phase
    assert isinstance(phase.input, KeptInput)
    must_store = recipe.documents.must_store_pixels
    phase = replace(phase, input=ScoredFilesInput(phase.input, scores, must_store=must_store))
    if must_store:
        return phase

    # Stored JPEGs stay until `workspace compact` has compared them with the sources.
    old = reusable_record(recipe.storage, phase)
    if old and document_pixels.ROOTS not in old.metadata:
        return phase
    return with_references(recipe, phase)


def with_references(recipe: DocumentSettings, phase: Phase) -> Phase:
    """Return a phase of scored images whose documents refer to the files where they can."""
    assert isinstance(phase.input, ScoredFilesInput)
    roots = {source.name: source.storage.root for source in recipe.sources}
    metadata = phase.metadata | {document_pixels.ROOTS: roots}
    return replace(phase, input=replace(phase.input, refers=True), metadata=metadata)


@dataclass(frozen=True)
class ScoredFilesInput:
    """Kept images with the files that were scored: their bytes, or else their `SOURCE_FILE`."""

    kept: KeptInput
    scores: ScoreColumns  # The tables with `document_pixels.SCORES`.
    refers: bool = False  # Whether the files with random access are only described.
    must_store: bool = False  # Whether that may never be so.

    @property
    def parts(self) -> tuple[DatasetPart, ...]:
        return self.kept.parts

    @property
    def columns(self) -> tuple[str, ...]:
        return (*self.kept.columns, SOURCE_FILE) if self.refers else self.kept.columns

    @property
    def is_remote(self) -> bool:
        return self.kept.is_remote

    def part(self, number: int) -> InputPart:
        """Return a part's stable name, and the versions of everything that it is computed from."""
        origin, versions = self.kept.part(number)
        score_versions = self.scores.versions(self.parts[number]) if self.refers else ()
        return InputPart(origin, (*versions, *score_versions))

    def rows(self, storage: Storage, part: int) -> pa.Table:
        """Return a part's kept samples without their bytes, in reading order."""
        dataset_part = self.parts[part]
        rows = self.kept.rows(storage, part)
        ids = rows["sample_id"]
        scores = {
            name: self.scores.read(storage, dataset_part, name, ids) for name in self.scores.names
        }
        rows = rows.append_column(f"{document_pixels.SCORED}sha256", scores["sha256"])
        if not self.refers:
            return rows
        files = document_pixels.describe_files(dataset_part.source, rows, scores)
        return rows.append_column(SOURCE_FILE, files)

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        """Append ``bytes``, which is null for the rows that have a `SOURCE_FILE`."""
        if not self.refers:
            return self._read_scored(storage, rows)
        must_read = rows[SOURCE_FILE].is_null()
        referring = rows.filter(pc.invert(must_read)).drop_columns(["_part"])
        tables = [referring.append_column("bytes", pa.nulls(len(referring), pa.large_binary()))]
        if len(referring) < len(rows):
            tables.append(self._read_scored(storage, rows.filter(must_read)))
        loaded = pa.concat_tables(tables)
        return loaded.take(pc.index_in(rows["doc_id"], loaded["doc_id"].combine_chunks()))

    def _read_scored(self, storage: Storage, rows: pa.Table) -> pa.Table:
        """Append ``bytes``. A row fails if its file is not the one that was scored."""
        loaded = self.kept.load(storage, rows)
        if not len(rows):
            return loaded
        return document_pixels.fail_unscored(self.parts[rows["_part"][0].as_py()].source, loaded)
