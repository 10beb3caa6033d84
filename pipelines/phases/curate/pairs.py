"""Pairs -> samples -> scores -> decisions -> documents with condition images (paper, 5.3).

nextscale curate RECIPE [key=value ...]     # a recipe with `media: pair`
"""

import itertools
from dataclasses import dataclass
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import DOCUMENTS, ERROR_TYPE, doc_id
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.pairs.pair_document import PAIR_TURN, PairDocument
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.phase_spec import InputPart
from nextscale.pipelines.engine.row_inputs import FILE_VERSION, text_digests
from nextscale.pipelines.engine.table import TableAction, materialize
from nextscale.pipelines.phases.curate import flow
from nextscale.pipelines.phases.curate.inputs import KeptInput
from nextscale.pipelines.recipes.pairs import PairRecipe
from nextscale.pipelines.sources.index import Listings
from nextscale.pipelines.sources.parts import DatasetPart, dataset_parts
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.sources.source import failure


def curate(
    recipe: PairRecipe, run: TableAction = materialize, listings: Listings | None = None
) -> TableRecord:
    """Update all tables up to the documents, and return the record of the documents."""
    samples = flow.index_sources(recipe, run, listings)
    return run(recipe.storage, document_phase(recipe, flow.score_and_decide(recipe, samples, run)))


def check_rules(recipe: PairRecipe) -> None:
    """Check that gates, rules and the instruction name known columns. Raises ConfigError."""
    columns, instruction = flow.check_scores(recipe), recipe.documents.instruction
    if instruction and instruction not in columns.names:
        raise ConfigError(
            f"documents.instruction names `{instruction}`, which no operator of `scores` writes: "
            "add a `judge` whose rubric contains it"
        )


def document_phase(recipe: PairRecipe, curated: flow.Curated) -> Phase:
    """One document per kept pair, or per series of kept turns of a conversation."""
    section = recipe.documents
    parts = dataset_parts(recipe.sources, curated.samples, recipe.samples_per_part)
    names = (section.instruction,) if section.instruction else ()
    scores = flow.score_columns(recipe, curated, names)
    kept = KeptInput(parts, curated.decisions, media=False, scores=scores)
    return Phase(
        table=Tables.DOCUMENTS.of(recipe.dataset),
        key="doc_id",
        schema=DOCUMENTS,
        input=ConversationInput(
            kept, recipe.dataset, section.task, section.instruction or "caption"
        ),
        num_parts=len(parts),
        operators=(
            PairDocument(
                section.level,
                section.jpeg_quality,
                section.max_cropped,
                recipe.image_sizes,
                section.coordinates,
            ),
        ),
        pool=section.pool,
        inputs=(*curated.samples, *scores.groups, curated.decisions),
        spec={"dataset": recipe.dataset, "task": section.task},
        metadata={"level": section.level, "dataset": recipe.dataset},
    )


@dataclass(frozen=True)
class ConversationInput:
    """One row per document, with its ``turns`` (a list of `PAIR_TURN`).

    A rejected turn ends a document, because the next turn continues from its output.
    """

    kept: KeptInput
    dataset: str
    task: str
    instruction: str = "caption"  # the column with the instructions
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
        samples = self.kept.rows(storage, part)
        # Without a column for groups, a conversation is one record, even if another one is equal.
        has_groups = self.parts[part].source.pair_columns.group
        order = ["group", "turn", "offset"] if has_groups else ["offset", "group", "turn"]
        samples = samples.sort_by([(name, "ascending") for name in ("uri", *order)])
        groups = samples["group"].to_pylist()
        turns = samples["turn"].to_pylist()
        conversations = samples["group" if has_groups else "table_row"].to_pylist()
        starts = [
            row
            for row, (group, turn) in enumerate(zip(groups, turns, strict=True))
            if row == 0
            or group is None
            or conversations[row] != conversations[row - 1]
            or (group, turn) != (groups[row - 1], _next(turns[row - 1]))
        ]
        ids = samples["sample_id"].to_pylist()
        members = [ids[a:b] for a, b in itertools.pairwise([*starts, len(ids)])]
        versions = samples[FILE_VERSION].to_numpy()
        if self.instruction != "caption":  # it may change, although the pair does not
            texts = samples[self.instruction].to_pylist()
            versions = versions + text_digests(text or "" for text in texts).to_numpy()
        return pa.table(
            {
                "doc_id": pa.array([doc_id(self.dataset, self.task, m) for m in members], "string"),
                "task": pa.array([self.task] * len(starts), "string"),
                "source": samples["source"].take(pa.array(starts, pa.int64())),
                FILE_VERSION: np.add.reduceat(versions, starts) if starts else versions,
                # A list of structs: the rows from each start to the next one
                "_samples": pa.ListArray.from_arrays(
                    [*starts, len(samples)], samples.to_struct_array().combine_chunks()
                ),
            }
        )

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        lists = rows["_samples"].combine_chunks()
        turns: list[list[dict[str, Any]]] = [[] for _ in range(len(rows))]
        errors: list[dict[str, str] | None] = [None] * len(rows)
        if len(rows):
            samples = pa.Table.from_struct_array(lists.flatten())
            source = self.kept.parts[samples["_part"][0].as_py()].source
            samples = read_media(source, samples.drop_columns(["_part"]))
            names = ["sample_id", self.instruction, "bytes", "input_bytes", "error"]
            parents = pc.list_parent_indices(lists).to_pylist()
            for row, sample in zip(parents, samples.select(names).to_pylist(), strict=True):
                errors[row] = errors[row] or sample["error"]
                if sample[self.instruction] is None and errors[row] is None:
                    message = f"the column `{self.instruction}` has no text"
                    errors[row] = failure("documents", "no_instruction", message)
                images = [*(sample["input_bytes"] or ()), sample["bytes"]]
                turn = (sample["sample_id"], sample[self.instruction], images)
                turns[row].append(dict(zip(PAIR_TURN.names, turn, strict=True)))
        rows = rows.drop_columns(["_samples"])
        rows = rows.append_column("turns", pa.array(turns, pa.list_(PAIR_TURN)))
        return rows.append_column("error", pa.array(errors, ERROR_TYPE))


def _next(turn: int | None) -> int | None:
    return None if turn is None else turn + 1


PIPELINE = flow.Pipeline[PairRecipe](check_rules, flow.check_workspace, curate)
