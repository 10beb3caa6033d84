"""The stage `build_documents` for edits: inputs, an instruction and the output (paper, 5.3)."""

import itertools
from dataclasses import dataclass, field
from typing import Any, Protocol

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import CORRECTED, DOCUMENTS, ERROR_TYPE, doc_id
from nextscale.infra.sequence.schedules import Size
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.operators.edits.edit_types import changes_view
from nextscale.operators.edits.pair_document import EDIT_TURN, PairDocument
from nextscale.pipelines.edits.layout import edit_columns
from nextscale.pipelines.edits.recipe import EditDocuments
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.phase_spec import InputPart
from nextscale.pipelines.engine.row_inputs import FILE_VERSION, text_digests
from nextscale.pipelines.recipes.score_schemas import ScoreGroups
from nextscale.pipelines.sources.document_pixels import SCORED, fail_unscored
from nextscale.pipelines.sources.parts import DatasetPart, dataset_parts
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.sources.records import failure
from nextscale.pipelines.stages.build_documents.write_documents import write_documents
from nextscale.pipelines.stages.context import Curated, Documents, Run, score_columns
from nextscale.pipelines.stages.inputs import KeptInput, ScoreColumns
from nextscale.pipelines.stages.settings import DocumentSettings


class EditDocumentSettings(DocumentSettings, ScoreGroups, Protocol):
    """The settings of `build_documents` for edits."""

    @property
    def documents(self) -> EditDocuments: ...
    @property
    def image_sizes(self) -> tuple[Size, ...]: ...
    @property
    def aligns_edits(self) -> bool: ...


def build_documents(run: Run[EditDocumentSettings], kept: Curated) -> Documents:
    """Write one document for each kept edit, or series of consecutive edits."""
    return write_documents(run, document_phase(run.recipe, kept), kept.decisions)


def document_phase(recipe: EditDocumentSettings, curated: Curated) -> Phase:
    """Return the phase that writes one document per kept edit or series of consecutive edits."""
    settings = recipe.documents
    parts = dataset_parts(recipe.sources, curated.samples, recipe.samples_per_part)
    # `instruction` optionally names a score column whose text replaces the source's caption.
    score_names = [settings.instruction] if settings.instruction else []
    if recipe.aligns_edits:
        score_names.append("alignment")
    scores = score_columns(recipe, curated, score_names)
    kept = KeptInput(parts, curated.decisions, media=False, scores=scores)
    return Phase(
        table=Tables.DOCUMENTS.of(recipe.dataset),
        key="doc_id",
        schema=DOCUMENTS,
        input=ConversationInput(
            kept,
            recipe.dataset,
            settings.task,
            settings.instruction or "caption",
            score_columns(recipe, curated, ["sha256", "input_hashes"]),
        ),
        num_parts=len(parts),
        operators=(
            PairDocument(
                settings.level,
                settings.jpeg_quality,
                settings.max_cropped,
                recipe.image_sizes,
                settings.coordinates,
                crop=settings.crop,
            ),
        ),
        pool=settings.pool,
        inputs=(*curated.samples, *scores.groups, curated.decisions),
        spec={"dataset": recipe.dataset, "task": settings.task, "align": recipe.aligns_edits},
        metadata={"level": settings.level, "dataset": recipe.dataset},
    )


@dataclass(frozen=True)
class ConversationInput:
    """Kept edits, grouped into one row per document with the list ``turns`` (see `EDIT_TURN`).

    A rejected turn ends a document, because the next turn continues from its output.
    """

    kept: KeptInput
    dataset: str
    task: str
    instruction: str = "caption"  # The name of the column with the edit instructions.
    hashes: ScoreColumns = field(default_factory=ScoreColumns)  # They identify the scored files.
    columns = ("doc_id", "task", "source", "turns", FILE_VERSION, "error")

    @property
    def parts(self) -> tuple[DatasetPart, ...]:
        return self.kept.parts

    @property
    def is_remote(self) -> bool:
        return self.kept.is_remote

    def part(self, number: int) -> InputPart:
        return self.kept.part(number)

    def rows(self, storage: Storage, part: int) -> pa.Table:
        """Group a part's kept edits into documents. The list ``_samples`` has each one's turns."""
        samples = self.kept.rows(storage, part)
        for name in self.hashes.names:
            values = self.hashes.read(storage, self.parts[part], name, samples["sample_id"])
            samples = samples.append_column(f"{SCORED}{name}", values)
        # Sorting makes the turns of each editing session adjacent. A session is defined by the
        # source's group column, or else it is one table row, even if another row is identical.
        has_groups = bool(edit_columns(self.parts[part].source).group)
        order = ["group", "turn", "offset"] if has_groups else ["offset", "group", "turn"]
        samples = samples.sort_by([(name, "ascending") for name in ("uri", *order)])
        starts = _find_document_starts(samples, "group" if has_groups else "table_row")
        offsets = [*starts, len(samples)]

        sample_ids = samples["sample_id"].to_pylist()
        doc_ids = [
            doc_id(self.dataset, self.task, sample_ids[start:stop])
            for start, stop in itertools.pairwise(offsets)
        ]

        # A version is a hash that changes with a row's input, so that the row is computed again.
        versions = samples[FILE_VERSION].to_numpy()
        # A generated or corrected instruction can change on its own.
        texts = pc.coalesce(samples[CORRECTED], samples[self.instruction])
        versions = versions + text_digests(text or "" for text in texts.to_pylist()).to_numpy()
        samples = self._with_instructions(samples, texts)
        versions = versions + text_digests(map(str, samples["alignment"].to_pylist())).to_numpy()
        if starts:  # A document's version is the sum of its turns' versions.
            versions = np.add.reduceat(versions, starts)

        turns = pa.ListArray.from_arrays(offsets, samples.to_struct_array().combine_chunks())
        return pa.table(
            {
                "doc_id": pa.array(doc_ids, "string"),
                "task": pa.array([self.task] * len(starts), "string"),
                "source": samples["source"].take(pa.array(starts, pa.int64())),
                FILE_VERSION: versions,
                "_samples": turns,
            }
        )

    def _with_instructions(self, samples: pa.Table, texts: pa.ChunkedArray) -> pa.Table:
        """Set the edits' final instructions, and the column ``alignment`` that suits them."""
        alignments = pa.nulls(len(samples))
        if "alignment" in samples.column_names:
            # `PairChanges` has not seen a generated instruction, and prefers the source's edit type
            # to a corrected one.
            is_new = pc.or_(samples[CORRECTED].is_valid(), self.instruction != "caption")
            new_texts = pc.if_else(is_new, texts, "").to_pylist()
            keeps_view = pa.array([not (text and changes_view(text)) for text in new_texts], "bool")
            alignments = pc.if_else(keeps_view, samples["alignment"], None)
            samples = samples.drop_columns("alignment")
        samples = samples.drop_columns(self.instruction).append_column(self.instruction, texts)
        return samples.append_column("alignment", alignments)

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        """Read each document's images into ``turns``. A document fails if any of its turns does."""
        sample_lists = rows["_samples"].combine_chunks()
        turns: list[list[dict[str, Any]]] = [[] for _ in range(len(rows))]
        errors: list[dict[str, str] | None] = [None] * len(rows)
        if len(rows):
            samples = pa.Table.from_struct_array(sample_lists.flatten())
            source = self.kept.parts[samples["_part"][0].as_py()].source
            samples = read_media(source, samples.drop_columns(["_part"]))
            if self.hashes.names:
                samples = fail_unscored(source, samples)

            names = ["sample_id", self.instruction, "bytes", "input_bytes", "alignment", "error"]
            document_rows = pc.list_parent_indices(sample_lists).to_pylist()
            for row, sample in zip(document_rows, samples.select(names).to_pylist(), strict=True):
                errors[row] = errors[row] or sample["error"]
                if sample[self.instruction] is None and errors[row] is None:
                    message = f"the column `{self.instruction}` has no text"
                    errors[row] = failure("documents", "no_instruction", message)
                input_images = sample["input_bytes"] or []
                images = [*input_images, sample["bytes"]]
                turn = (sample["sample_id"], sample[self.instruction], images, sample["alignment"])
                turns[row].append(dict(zip(EDIT_TURN.names, turn, strict=True)))

        rows = rows.drop_columns(["_samples"])
        rows = rows.append_column("turns", pa.array(turns, pa.list_(EDIT_TURN)))
        return rows.append_column("error", pa.array(errors, ERROR_TYPE))


def _find_document_starts(samples: pa.Table, conversation_column: str) -> list[int]:
    """Return the rows of sorted edits at which a new document starts.

    A row continues the previous document only if it is the next turn of the same conversation.
    """
    groups = samples["group"].to_pylist()
    turns = samples["turn"].to_pylist()
    conversations = samples[conversation_column].to_pylist()

    starts = []
    for row in range(len(samples)):
        continues_previous = (
            row > 0
            and groups[row] is not None
            and groups[row] == groups[row - 1]
            and conversations[row] == conversations[row - 1]
            and turns[row] == _next_turn(turns[row - 1])
        )
        if not continues_previous:
            starts.append(row)
    return starts


def _next_turn(turn: int | None) -> int | None:
    """Return the number of the following turn, or None if the turns are not numbered."""
    return None if turn is None else turn + 1
