"""Select the documents to pack, and add up their repeats and their cost.

Each task reads one block of the tokens, without their ids and codes. All sums are integers,
so that the budget's range does not depend on the blocks or on the order of rows.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from operator import mul

import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from nextscale.infra.draws import Purpose, uniform
from nextscale.infra.errors import ConfigError
from nextscale.infra.sequence.segments import Counts, add_counts
from nextscale.infra.sql.queries import scan
from nextscale.infra.store.storage import Storage
from nextscale.packing.cost import Coefficients, cost
from nextscale.packing.measures import COUNT_COLUMNS, COUNTS, count_rows
from nextscale.packing.slices import is_plain_text
from nextscale.packing.strategies import CostRange, Packing, budget_range
from nextscale.pipelines.decisions.waivers import HAS_WHERE
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.stages.pack.blocks import (
    Block,
    is_in_split,
    min_over_samples,
    read_columns,
    split_blocks,
)
from nextscale.pipelines.stages.pack.spec import PackComponent

Candidates = Iterable[tuple[Block, pa.Table | None]]
"""Blocks, each with the ``row`` and ``first_repeat`` of the documents to pack, or None for all."""


@dataclass(frozen=True)
class Totals:
    """Totals of one epoch of a block or a component. The sums include all repeats."""

    num_documents: int  # This includes documents with 0 repeats.
    num_repeats: int
    max_repeats: int  # The most repeats that any document has.
    counts: Counts


def select_documents(
    storage: Storage, folder: str, candidates: Candidates, packing: Packing | None = None
) -> list[tuple[Block, Totals]]:
    """Write the documents to pack to ``<folder>/<block>.parquet``, and return the blocks' totals.

    A block is a range of parts of a tokens table. Its file has the columns doc_id, sample_ids, row
    (in the block), first_repeat (the number of uses that are already packed) and repeats (the
    number of uses to add). A block with nothing to pack has no file.

    Args:
        storage: The workspace.
        folder: The folder to write to.
        candidates: The blocks, each with its new documents, or with None to consider all.
        packing: With it, the totals count a text that is longer than a pack as its pieces.
    """
    tasks = ((storage, folder, block, rows, packing) for block, rows in candidates)
    return list(parallel_map(_select, tasks))


def _select(
    storage: Storage,
    folder: str,
    block: Block,
    candidates: pa.Table | None,
    packing: Packing | None,
) -> tuple[Block, Totals]:
    """Write the list of one block's documents to pack, and return the block with their totals.

    ``candidates`` has the ``row`` of each document that may be added, and the number of its uses
    that are already packed (``first_repeat``). None selects all documents.
    """
    rows = read_repeats(storage, block, ["doc_id", "task", *COUNT_COLUMNS])
    num_documents = len(rows)
    rows = rows.filter(pc.field("repeats") > 0)
    first_repeat = np.zeros(len(rows), np.int64)
    if candidates is not None:
        candidate = pc.index_in(rows["row"], candidates["row"].combine_chunks())
        rows = rows.filter(candidate.is_valid())
        first_repeat = candidates["first_repeat"].take(candidate.drop_null()).to_numpy()
    repeats = rows["repeats"].to_numpy() * block.component.repeats - first_repeat

    if len(rows):
        selected = rows.select(["doc_id", "sample_ids", "row"])
        selected = selected.append_column("first_repeat", pa.array(first_repeat))
        selected = selected.append_column("repeats", pa.array(repeats))
        storage.write_rows(f"{folder}/{block.name}.parquet", selected)

    counts = count_rows(rows)
    if packing is not None:
        # Pieces do not attend to each other. A whole book's pairs would inflate the budget.
        is_cut = is_plain_text(rows) & (counts[:, 0] > packing.token_cap)
        num_pieces, rest = np.divmod(counts[is_cut, 0], packing.tokens_per_pack)
        pairs_per_piece = packing.tokens_per_pack * (packing.tokens_per_pack + 1) // 2
        num_pairs = num_pieces * pairs_per_piece + rest * (rest + 1) // 2
        counts[is_cut, COUNTS.index("num_pairs")] = num_pairs
    repeat_counts = repeats.tolist()

    def sum_over_repeats(counts: np.ndarray) -> int:
        # This uses Python's integers, because sums of pairs may exceed 64 bits.
        return sum(map(mul, counts.tolist(), repeat_counts, strict=True))

    return block, Totals(
        num_documents=num_documents,
        num_repeats=sum(repeat_counts),
        max_repeats=max(repeat_counts, default=0),
        counts=Counts(*map(sum_over_repeats, counts.T)),
    )


def read_repeats(storage: Storage, block: Block, columns: list[str]) -> pa.Table:
    """Read a block's documents, and compute how often each of them should be packed.

    Returns:
        The given ``columns`` of the tokens, with ``sample_ids``, ``row`` (in the block) and
        ``repeats`` from `count_repeats`. Failed documents and excluded tasks are left out.
    """
    component = block.component
    rows = block.read(
        storage, list(dict.fromkeys(["doc_id", "sample_ids", "task", "error", *columns]))
    )
    repeats = count_repeats(storage, component, rows["doc_id"], rows["sample_ids"])

    is_included = rows["error"].is_null()
    if component.tasks:
        is_included = pc.and_(is_included, pc.is_in(rows["task"], pa.array(component.tasks)))
    # Nested Parquet columns, such as `segments.list.element.kind`, arrive in their parent column.
    parents = dict.fromkeys(name.partition(".")[0] for name in columns)
    rows = rows.select([*parents, "sample_ids"])
    rows = rows.append_column("row", pa.array(np.arange(len(rows))))
    return rows.append_column("repeats", pa.array(repeats)).filter(is_included)


def count_repeats(
    storage: Storage,
    component: PackComponent,
    doc_ids: pa.ChunkedArray,
    sample_ids: pa.ChunkedArray,
) -> NDArray[np.int64]:
    """Return how often the component of a block packs each document, given its list of samples.

    A sample's repeats are the product over all decision tables, or 0 if none lists it any more. A
    document gets the minimum over its samples, or 0 if it is outside the split, the subset or the
    prefix. The factor `PackComponent.repeats` is not applied.
    """
    samples = pc.list_flatten(sample_ids)
    sample_repeats = np.ones(len(samples), np.int64)
    # If the component has no decision tables, every sample counts as decided and is used once.
    is_decided = np.full(len(samples), not component.all_decisions)
    for record in component.all_decisions:
        if not record.parts:
            continue
        decisions = read_columns(storage, record, ["sample_id", "repeats"])
        index = pc.index_in(samples, decisions["sample_id"].combine_chunks())
        sample_repeats *= decisions["repeats"].take(index).fill_null(1).to_numpy()
        is_decided |= index.is_valid().to_numpy()
    if component.is_validation:
        sample_repeats = np.minimum(sample_repeats, 1)

    repeats = min_over_samples(sample_ids, sample_repeats * is_decided)
    repeats *= is_in_split(storage, component, sample_ids)
    subset = component.subset
    if subset:
        is_in_subset = [
            not ids or uniform(Purpose.RANDOM_ARM, ids[0], subset.seed) < subset.limit
            for ids in sample_ids.to_pylist()
        ]
        repeats *= np.array(is_in_subset, bool)
    if component.prefix and component.fraction < 1:
        document_of_use, number_of_use = list_uses(repeats)
        is_early = component.prefix.contains(doc_ids.take(document_of_use), number_of_use)
        repeats *= np.bincount(document_of_use[is_early], minlength=len(repeats)) > 0
    return repeats


def list_uses(repeats: NDArray[np.int64]) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Return the index of the document and the number of the repeat for each use of documents."""
    document_of_use = np.repeat(np.arange(len(repeats)), repeats)
    first_uses = np.cumsum(repeats) - repeats
    return document_of_use, np.arange(len(document_of_use)) - first_uses[document_of_use]


def create_repeats_table(
    con: duckdb.DuckDBPyConnection, storage: Storage, component: PackComponent, number: int
) -> None:
    """Create the table ``repeats_<number>`` with the documents whose number of repeats is not 1.

    Its columns are part, token_row and repeats. The factor `PackComponent.repeats` is not applied.

    Args:
        con: The database in which to create the table.
        storage: The workspace.
        component: The component whose documents are listed.
        number: The suffix of the table's name, which distinguishes components.
    """
    con.execute(f"CREATE TABLE repeats_{number} (part INTEGER, token_row INTEGER, repeats BIGINT)")
    tasks = ((storage, block) for block in split_blocks(component))
    for rows in parallel_map(_locate_repeats, tasks):
        con.from_arrow(rows).insert_into(f"repeats_{number}")


def _locate_repeats(storage: Storage, block: Block) -> pa.Table:
    """Return the part, the row in it and the repeats of documents whose repeats are not 1."""
    rows = read_repeats(storage, block, ["doc_id"]).filter(pc.field("repeats") != 1)
    row = rows["row"].to_numpy()
    part = np.searchsorted(block.part_starts, row, side="right") - 1
    return pa.table(
        {
            "part": block.first_part + part,
            "token_row": row - block.part_starts[part],
            "repeats": rows["repeats"],
        }
    )


def has_documents(storage: Storage, component: PackComponent, token_cap: int) -> bool:
    """Return whether a component selects a plain text, or a document within ``token_cap``."""
    for block in split_blocks(component):
        rows = read_repeats(storage, block, ["task", *COUNT_COLUMNS])
        rows = rows.filter(pc.field("repeats") > 0)
        if (is_plain_text(rows) | (rows["num_tokens"].to_numpy() <= token_cap)).any():
            return True
    return False


def add_up(component: PackComponent, blocks: Sequence[Totals], has_exclude: bool = False) -> Totals:
    """Add up the totals of a component's blocks.

    Raises ConfigError if the component has no documents, or all of them have 0 repeats.
    """
    totals = Totals(
        num_documents=sum(block.num_documents for block in blocks),
        num_repeats=sum(block.num_repeats for block in blocks),
        max_repeats=max((block.max_repeats for block in blocks), default=0),
        counts=add_counts(block.counts for block in blocks),
    )

    has_where = any(record.metadata.get(HAS_WHERE, True) for record in component.where)
    # With a prefix, the documents that `where` rejects are not even tokenized.
    has_other_cause = component.tasks or component.tokens.num_failed
    if not totals.num_documents and (has_other_cause or not (component.prefix and has_where)):
        tasks = f" of task {' or '.join(component.tasks)}" if component.tasks else ""
        raise ConfigError(
            f"{component.tokens.table} has no documents{tasks} to pack: run `nextscale stats`"
        )
    if not totals.num_repeats and component.is_validation:
        raise ConfigError(f"{component.name}: `hold_out` selects none of its documents: raise it")
    if not totals.num_repeats and has_exclude:
        raise ConfigError(
            f"component {component.name}: no document remains after `exclude`: add "
            "documents, or remove the component"
        )
    if not totals.num_repeats and has_where:
        fix = "relax it, or lower `hold_out`" if component.held_out else "relax it"
        raise ConfigError(f"component {component.name}: `where` leaves no document: {fix}")
    if not totals.num_repeats and component.held_out:
        raise ConfigError(
            f"{component.name}: `hold_out` leaves no document for training: lower it, or keep more "
            "samples"
        )
    if not totals.num_repeats:
        raise ConfigError(
            f"{component.name}: the decisions leave no repeat of any document: relax `balance`"
        )
    return totals


def mixture_budget_range(
    components: Sequence[PackComponent],
    totals: Sequence[Totals],
    packing: Packing,
    coefficients: Coefficients,
) -> CostRange:
    """Return the range of a pack's budget, based on the mixture's mean cost per token.

    Args:
        components: The components, whose ``share`` weights the mean.
        totals: The totals of each component.
        packing: The strategy and its limits.
        coefficients: The cost model.
    """
    weighted_costs = []
    for component, total in zip(components, totals, strict=True):
        total_cost = float(cost(total.counts, coefficients))
        weighted_costs.append(component.share * total_cost / total.counts.num_tokens)
    total_weight = math.fsum(component.share for component in components)
    cost_per_token = math.fsum(weighted_costs) / total_weight
    return budget_range(cost_per_token, packing)


def scan_documents(storage: Storage, component: PackComponent, columns: str) -> str:
    """Return SQL for the documents of a component, with their part and row in the tokens table."""
    return f"""
        SELECT file_index::INTEGER AS part, file_row_number::INTEGER AS token_row, {columns}
        FROM {scan(storage, component.tokens)}
        WHERE {component.row_filter}
    """
