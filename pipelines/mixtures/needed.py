"""Build only the documents that mixtures need, so that no others are tokenized.

A document is needed if a component may pack it, or if it already has tokens at this level. The
tokens therefore only grow, and mixtures do not undo each other's work. The result is a version of
``documents/<dataset>`` with `RowFilter.only_needed`. The dataset's own recipe asks for all rows.
"""

import itertools
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from nextscale.infra.schema import digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.engine.job import Job, reusable_record
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.phase_spec import InputPart
from nextscale.pipelines.engine.table import is_up_to_date, stored
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.stages.extract_codes.token_tables import token_phases
from nextscale.pipelines.stages.pack.blocks import Block, name_block, split_blocks
from nextscale.pipelines.stages.pack.selection import count_repeats
from nextscale.pipelines.stages.pack.spec import PackComponent

# Texts need no network. This many tokenize about as fast as the rounds that they make unnecessary.
TEXTS_AHEAD = 4_000
_SELECTIONS = "selections"
"""A key in the documents' metadata. It maps each part's inputs to its selection and its version."""


class PartBlocks(NamedTuple):
    """What decides whether the documents of a part are packed."""

    blocks: tuple[Block | None, ...]  # One for each component, or None if the part is new to it.
    version: str  # A hash of the selection, and of the tokens that existed when it was applied.


def select_needed(recipe: Recipe, phase: Phase, components: Sequence[PackComponent]) -> Phase:
    """Return the phase of a dataset's documents without those that no mixture needs.

    Args:
        recipe: The dataset's recipe, with the level and the tokenizer of the mixture.
        phase: The phase for all documents.
        components: The mixture's components with these documents. With none, the phase only keeps
            the documents that have tokens.
    """
    if not recipe.has_images:
        components = list(map(_look_ahead, components))
    if any(item.fraction == 1 and not (item.where or item.tasks) for item in components):
        return phase
    storage = recipe.storage
    partial_phase = replace(phase, row_filter=replace(phase.row_filter, only_needed=True))
    no_documents = TableRecord(phase.table, fingerprint="", row_spec="", key="", parts=())
    versions = [stored(storage, table) or no_documents for table in (phase, partial_phase)]
    token_phases_by_version = [token_phases(recipe, documents)[0] for documents in versions]
    token_versions = [reusable_record(storage, table) for table in token_phases_by_version]
    has_all_documents = is_up_to_date(phase, versions[0])
    if has_all_documents and is_up_to_date(token_phases_by_version[0], token_versions[0]):
        return phase

    tokens = max(filter(None, token_versions), key=lambda record: record.num_rows, default=None)
    job = Job(storage, phase, tokens)
    are_tokenized = is_up_to_date(token_phases_by_version[1], token_versions[1])
    earlier = versions[1].metadata.get(_SELECTIONS, {}) if are_tokenized else {}
    blocks_by_name = [{block.name: block for block in split_blocks(item)} for item in components]

    parts = []
    selections = {}
    for number in range(phase.num_parts):
        name = name_block(phase.input.part(number).origin)
        blocks = tuple(by_name.get(name) for by_name in blocks_by_name)
        inputs = phase.part_fingerprint(number)[:16]
        wanted = digest(*map(_describe_block, blocks))[:16]
        selection, version = earlier.get(inputs, (None, None))
        # A part that was tokenized for the same selection has all documents that are needed.
        if selection is None or (components and selection != wanted):
            selection = wanted
            version = digest(wanted, *_list_token_paths(job, number))[:16]
        selections[inputs] = [selection, version]
        parts.append(PartBlocks(blocks, version))

    metadata = phase.metadata | {_SELECTIONS: selections}
    return replace(partial_phase, input=NeededInput(job, tuple(parts)), metadata=metadata)


def _look_ahead(component: PackComponent) -> PackComponent:
    """Extend a short prefix to `TEXTS_AHEAD` samples. The packs still use the short one."""
    if component.prefix is None or not component.decisions:
        return component
    min_fraction = min(1.0, TEXTS_AHEAD / max(component.decisions[0].num_rows, 1))
    prefix = component.prefix._replace(fraction=max(component.fraction, min_fraction))
    return replace(component, prefix=prefix)


def _describe_block(block: Block | None) -> str:
    """Return a text that changes with the documents that a block selects, not with its tokens."""
    if block is None:
        return "new"
    return f"{block.selection_version} {block.component.tasks} {block.component.prefix}"


@dataclass(frozen=True)
class NeededInput:
    """The input of a phase of documents, without the rows that no mixture needs."""

    # The phase for all documents. Its "previous version" is the tokens, so that the job finds the
    # tokens of a part even after samples have moved.
    job: Job
    parts: tuple[PartBlocks, ...]

    @property
    def columns(self) -> tuple[str, ...]:
        return self.job.phase.input.columns

    @property
    def is_remote(self) -> bool:
        return self.job.phase.input.is_remote

    def part(self, number: int) -> InputPart:
        """Return a part's stable name, and the versions of its inputs and of its selection."""
        origin, versions = self.job.phase.input.part(number)
        return InputPart(origin, (*versions, self.parts[number].version))

    def rows(self, storage: Storage, part: int) -> pa.Table:
        """Return the rows of a part that have tokens, or that a component may pack."""
        rows = self.job.phase.input.rows(storage, part)
        tokenized = _read_doc_ids(storage, _list_token_paths(self.job, part))
        is_needed = pc.is_in(rows["doc_id"], tokenized).to_numpy()
        for block in self.parts[part].blocks:
            is_needed = is_needed | (block is None or _may_pack(storage, block.component, rows))
        return rows.filter(is_needed)

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        return self.job.phase.input.load(storage, rows)


def _list_token_paths(job: Job, part: int) -> tuple[str, ...]:
    """Return the files of the tokens that may have documents of a part."""
    numbers = sorted({*job.old_parts(part), *job.further_parts(part)})
    return tuple(job.previous.path(number) for number in numbers if job.previous)


@lru_cache(maxsize=1)
def _read_doc_ids(storage: Storage, paths: tuple[str, ...]) -> pa.Array:
    """Return the ids in these files, once for all slices of a source part."""
    columns = (storage.read_table(path, ["doc_id"])["doc_id"].chunks for path in paths)
    return pa.chunked_array(itertools.chain(*columns), pa.string()).combine_chunks()


def _may_pack(storage: Storage, component: PackComponent, rows: pa.Table) -> NDArray[np.bool_]:
    """Return which rows of the input may end in a component's training or validation packs."""
    is_used = count_uses(storage, component, rows) > 0
    if component.held_out:
        is_used |= count_uses(storage, component.validation, rows) > 0
    return is_used


def count_uses(storage: Storage, component: PackComponent, rows: pa.Table) -> NDArray[np.int64]:
    """Return how often a component may pack each row of the documents' input in one epoch."""
    repeats = count_repeats(storage, component, rows["doc_id"], _list_sample_ids(rows))
    if component.tasks and "task" in rows.column_names:
        repeats *= pc.is_in(rows["task"], pa.array(component.tasks)).to_numpy()
    return repeats


def _list_sample_ids(rows: pa.Table) -> pa.ChunkedArray:
    """Return the list of sample ids for each document. Only edits may have several."""
    if "_samples" not in rows.column_names:
        offsets = np.arange(len(rows) + 1)
        ids = rows["sample_id"].combine_chunks()
    else:
        turns = rows["_samples"].combine_chunks()
        offsets = turns.offsets
        ids = turns.values.field("sample_id")
    return pa.chunked_array([pa.ListArray.from_arrays(offsets, ids)])
