"""Count the documents to pack, their repeats and their cost, before the manifest is written.

Tasks read the columns without segments, one block each. All sums are integers, so that the budget
does not depend on the blocks or the order of rows.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from operator import mul

import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import uniform
from nextscale.infra.sql.queries import scan
from nextscale.infra.store.storage import Storage
from nextscale.packing.cost import Coefficients, cost
from nextscale.packing.slices import COUNTS
from nextscale.packing.strategies import Packing, pack_budget
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.phases.pack.blocks import (
    Block,
    is_in_split,
    min_over_samples,
    read_columns,
    split_blocks,
)
from nextscale.pipelines.phases.pack.spec import PackComponent

Candidates = Iterable[tuple[Block, pa.Table | None]]
"""Blocks, each with the ``row`` and ``first_repeat`` of the documents to pack, or None for all."""


@dataclass(frozen=True)
class Totals:
    """Totals of one epoch of a block or a component. The sums include all repeats."""

    num_documents: int  # also those without a repeat
    num_repeats: int
    max_repeats: int  # of one document
    num_tokens: int
    num_loss: int
    num_pairs: int
    max_cost: float  # of a document within the token cap; 0 if there is none


def select_documents(
    storage: Storage,
    folder: str,
    candidates: Candidates,
    packing: Packing,
    coefficients: Coefficients,
) -> list[tuple[Block, Totals]]:
    """Write the documents to pack to ``<folder>/<block>.parquet``, and return the blocks' totals.

    The columns are doc_id, sample_ids, row (in the block), first_repeat and repeats. Earlier packs
    contain the repeats before first_repeat, which are not counted. A block without repeats has no file.
    """
    tasks = ((storage, folder, *candidate, packing, coefficients) for candidate in candidates)
    return list(parallel_map(_select, tasks))


def _select(
    storage: Storage,
    folder: str,
    block: Block,
    candidates: pa.Table | None,
    packing: Packing,
    coefficients: Coefficients,
) -> tuple[Block, Totals]:
    rows = read_repeats(storage, block, ["doc_id", *COUNTS])
    num_documents = len(rows)
    rows = rows.filter(pc.field("repeats") > 0)
    first_repeat = np.zeros(len(rows), np.int64)
    if candidates is not None:
        rows = rows.take(pc.index_in(candidates["row"], rows["row"].combine_chunks()))
        first_repeat = candidates["first_repeat"].to_numpy()
    repeats = rows["repeats"].to_numpy() * block.component.repeats - first_repeat
    if len(rows):
        selected = rows.select(["doc_id", "sample_ids", "row"])
        selected = selected.append_column("first_repeat", pa.array(first_repeat))
        selected = selected.append_column("repeats", pa.array(repeats))
        storage.write_rows(f"{folder}/{block.name}.parquet", selected)
    tokens, loss, pairs = (rows[name].to_numpy() for name in COUNTS)
    costs = cost(tokens, loss, pairs, coefficients)
    factors = repeats.tolist()  # Python's integers, because sums of pairs may exceed 64 bits
    return block, Totals(
        num_documents,
        num_repeats=sum(factors),
        max_repeats=max(factors, default=0),
        num_tokens=sum(map(mul, tokens.tolist(), factors)),
        num_loss=sum(map(mul, loss.tolist(), factors)),
        num_pairs=sum(map(mul, pairs.tolist(), factors)),
        max_cost=float(costs[tokens <= packing.token_cap].max(initial=0)),
    )


def read_repeats(storage: Storage, block: Block, columns: list[str]) -> pa.Table:
    """Return columns of a block's documents, with their ``sample_ids``, ``row`` and ``repeats``.

    The repeats of a sample are the product over all decisions, and 0 if it has none any more. Those
    of a document are the minimum over its samples, without the factor of the component.
    """
    component = block.component
    rows = block.read(storage, ["sample_ids", "task", "error", *columns])
    sample_ids = rows["sample_ids"]
    samples = pc.list_flatten(sample_ids)
    of_samples = np.ones(len(samples), np.int64)
    is_decided = np.full(len(samples), not component.all_decisions)
    for record in (record for record in component.all_decisions if record.parts):
        decisions = read_columns(storage, record, ["sample_id", "repeats"])
        index = pc.index_in(samples, decisions["sample_id"].combine_chunks())
        of_samples *= decisions["repeats"].take(index).fill_null(1).to_numpy()
        is_decided |= index.is_valid().to_numpy()
    repeats = min_over_samples(sample_ids, of_samples * is_decided)
    repeats *= is_in_split(storage, component, sample_ids)
    if subset := component.subset:
        lists = sample_ids.to_pylist()
        repeats *= np.array(
            [not i or uniform(i[0], subset.seed) < subset.limit for i in lists], bool
        )
    is_included = rows["error"].is_null()
    if component.tasks:
        is_included = pc.and_(is_included, pc.is_in(rows["task"], pa.array(component.tasks)))
    rows = rows.select([*columns, "sample_ids"])
    rows = rows.append_column("row", pa.array(np.arange(len(rows))))
    return rows.append_column("repeats", pa.array(repeats)).filter(is_included)


def count_repeats(
    con: duckdb.DuckDBPyConnection, storage: Storage, component: PackComponent, number: int
) -> None:
    """Create the table ``repeats_<number>`` with the documents whose number of repeats is not 1.

    Its columns are part, token_row and repeats, without the factor of the component.
    """
    con.execute(f"CREATE TABLE repeats_{number} (part INTEGER, token_row INTEGER, repeats BIGINT)")
    for rows in parallel_map(
        _locate_repeats, ((storage, block) for block in split_blocks(component))
    ):
        con.from_arrow(rows).insert_into(f"repeats_{number}")


def _locate_repeats(storage: Storage, block: Block) -> pa.Table:
    rows = read_repeats(storage, block, ["doc_id"]).filter(pc.field("repeats") != 1)
    row = rows["row"].to_numpy()
    part = np.searchsorted(block.part_starts, row, side="right") - 1
    place = {"part": block.first_part + part, "token_row": row - block.part_starts[part]}
    return pa.table(place | {"repeats": rows["repeats"]})


def has_documents(storage: Storage, component: PackComponent, token_cap: int) -> bool:
    """Return whether a component has a repeat of a document with at most ``token_cap`` tokens."""
    tables = (read_repeats(storage, block, ["num_tokens"]) for block in split_blocks(component))
    fits = (pc.field("repeats") > 0) & (pc.field("num_tokens") <= token_cap)
    return any(len(rows.filter(fits)) for rows in tables)


def add_up(component: PackComponent, blocks: Sequence[Totals]) -> Totals:
    """Return the totals of a component, given those of its blocks.

    Raises ConfigError if the component does not have any documents, or any repeats of them.
    """
    totals = Totals(
        num_documents=sum(block.num_documents for block in blocks),
        num_repeats=sum(block.num_repeats for block in blocks),
        max_repeats=max((block.max_repeats for block in blocks), default=0),
        num_tokens=sum(block.num_tokens for block in blocks),
        num_loss=sum(block.num_loss for block in blocks),
        num_pairs=sum(block.num_pairs for block in blocks),
        max_cost=max((block.max_cost for block in blocks), default=0),
    )
    if not totals.num_documents:
        tasks = f" of task {' or '.join(component.tasks)}" if component.tasks else ""
        raise ConfigError(
            f"{component.tokens.table} has no documents{tasks} to pack: run `nextscale stats`"
        )
    if not totals.num_repeats and component.is_validation:
        raise ConfigError(f"{component.name}: `hold_out` selects none of its documents: raise it")
    if not totals.num_repeats and component.where:
        raise ConfigError(f"component {component.name}: `where` leaves no document: relax it")
    if not totals.num_repeats:
        raise ConfigError(
            f"{component.name}: the decisions leave no repeat of any document: relax `balance`"
        )
    return totals


def mixture_budget(
    components: Sequence[PackComponent],
    totals: Sequence[Totals],
    packing: Packing,
    coefficients: Coefficients,
) -> float:
    """Return the `pack_budget` at the mean cost per token of the mixture."""
    weight = math.fsum(component.share for component in components)
    per_token = [
        component.share
        * float(cost(total.num_tokens, total.num_loss, total.num_pairs, coefficients))
        / total.num_tokens
        for component, total in zip(components, totals, strict=True)
    ]
    max_cost = max(total.max_cost for total in totals)
    return pack_budget(math.fsum(per_token) / weight, max_cost, packing)


def scan_documents(storage: Storage, component: PackComponent, columns: str) -> str:
    """Return SQL for the documents of a component, with their part and row in the tokens table."""
    return f"""
        SELECT file_index::INTEGER AS part, file_row_number::INTEGER AS token_row, {columns}
        FROM {scan(storage, component.tokens)}
        WHERE {component.row_filter}
    """
