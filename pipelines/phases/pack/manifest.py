"""Write the manifest: numbers for each slice of a document to pack, in the order of their keys.

Tasks slice the documents of some blocks, and split the rows by ranges of keys. Other tasks sort one
range each, so that neither the driver nor a worker holds all rows. A resumed run keeps the slices.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.packing.cost import Coefficients, cost
from nextscale.packing.order import order_keys
from nextscale.packing.plan import MANIFEST
from nextscale.packing.slices import COLUMNS, COUNTS, Slicing, slice_documents
from nextscale.packing.strategies import Packing
from nextscale.pipelines.engine.exchange import Section, gather_groups, group_by_size, write_run
from nextscale.pipelines.engine.progress import Progress
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.phases.pack.blocks import Block
from nextscale.pipelines.phases.pack.noise_variants import find_mismatch

FILE_ROWS = 1 << 18  # repeats of documents per task, which take about 30 MB in memory
_SCHEMA = pa.schema([field.remove_metadata() for field in MANIFEST])
_ORDER = [(name, "ascending") for name in ("key", "doc_id", "repeat", "piece")]


@dataclass(frozen=True)
class Limits:
    """Settings that determine the slices of a document, and whether they fit into a pack."""

    slicing: Slicing
    packing: Packing
    coefficients: Coefficients
    budget: float  # maximum cost of a pack


@dataclass(frozen=True)
class Epoch:
    """The rows of `packing.plan.MANIFEST` for one epoch of a component."""

    num_rows: int  # without the rejected rows
    num_tokens: int  # of these rows
    files: list[str]  # with these rows, by key, doc_id, repeat and piece
    rejected: list[str]  # files with the rows that do not fit into a pack, in the same order


@dataclass(frozen=True)
class Manifest:
    """Writes the epochs of a component."""

    storage: Storage
    folder: str
    selected: str  # the folder of `selection.select_documents`
    component: int
    limits: Limits

    def write_epoch(self, epoch: int, blocks: Sequence[tuple[Block, int]]) -> Epoch:
        """Write an epoch unless it exists, given the blocks with repeats and their number.

        Raises ConfigError if noise variants have different documents.
        """
        storage, folder = self.storage, f"{self.folder}/epoch-{epoch:02d}"
        if not storage.exists(f"{folder}/epoch.json"):
            num_repeats = [count for _, count in blocks]
            num_ranges = -(-sum(num_repeats) // FILE_ROWS)
            batches = {
                f"{folder}/runs/{number:06d}": [blocks[i][0] for i in batch]
                for number, batch in enumerate(group_by_size(num_repeats, FILE_ROWS))
            }
            existing = {f"{folder}/runs/{name}" for name in storage.names(f"{folder}/runs")}
            missing = [pair for pair in batches.items() if pair[0] not in existing]
            progress = Progress("manifest", len(missing), "files")
            for mismatch in parallel_map(
                _write_slices, ((self, epoch, *m, num_ranges) for m in missing)
            ):
                if mismatch:
                    raise ConfigError(mismatch)
                progress.add(1)
            progress.close()
            ranges = gather_groups(storage, f"{folder}/runs", list(batches), num_ranges)
            tasks = ((storage, rows, f"{folder}/{n:06d}") for n, rows in enumerate(ranges))
            pieces = list(parallel_map(_sort_range, tasks))
            whole = Epoch(
                sum(piece.num_rows for piece in pieces),
                sum(piece.num_tokens for piece in pieces),
                [path for piece in pieces for path in piece.files],
                [path for piece in pieces for path in piece.rejected],
            )
            storage.write_json(f"{folder}/epoch.json", vars(whole))
            storage.remove(f"{folder}/runs")
        return Epoch(**storage.read_json(f"{folder}/epoch.json"))


def take_tokens(stream: Iterator[pa.Table], num_tokens: int) -> Iterator[pa.Table]:
    """Yield the first rows of a stream, up to the repeat that reaches ``num_tokens``."""
    remaining = num_tokens
    for table in stream:
        total = np.cumsum(table["num_tokens"].to_numpy())
        stop = min(int(np.searchsorted(total, remaining)) + 1, len(table)) if remaining > 0 else 0
        # Continue to the end of the repeat: its pieces are adjacent, and the first one is piece 0.
        next_repeats = np.flatnonzero(table["piece"].to_numpy()[stop:] == 0)
        stop = stop + int(next_repeats[0]) if len(next_repeats) else len(table)
        if stop:
            yield table.slice(0, stop)
            remaining -= int(total[stop - 1])
        if remaining <= 0 and stop < len(table):
            return


def _write_slices(
    manifest: Manifest, epoch: int, path: str, blocks: Sequence[Block], num_ranges: int
) -> str | None:
    """Write the slices of some blocks. Returns an error message if noise variants do not match."""
    storage, tables = manifest.storage, []
    for block in blocks:
        selected = storage.read_table(
            f"{manifest.selected}/{block.name}.parquet", ["row", "first_repeat", "repeats"]
        )
        selected_rows = selected["row"].to_numpy()
        repeats = np.zeros(block.part_starts[-1], np.int64)
        repeats[selected_rows] = selected["repeats"].to_numpy()
        # Repeats are numbered across epochs and runs, because the number selects caption and noise.
        first_repeat = epoch * repeats
        first_repeat[selected_rows] += selected["first_repeat"].to_numpy()
        tokens, *noise_variants = block.component.tables
        for part, (start, stop) in enumerate(pairwise(block.part_starts)):
            for variant in noise_variants:
                if mismatch := find_mismatch(storage, tokens, variant, part, block.first_part):
                    return mismatch  # not raised, because Ray would add its traceback
            if repeats[start:stop].any():
                rows = storage.read_table(tokens.path(part), COLUMNS)
                number = block.first_part + part
                slices = _slice_part(
                    manifest, epoch, number, rows, repeats[start:stop], first_repeat[start:stop]
                )
                tables.append(slices)
    rows = pa.concat_tables(tables).combine_chunks()
    # Keys are hashes, so that equal ranges have about equally many rows.
    key_range = (rows["key"].to_numpy() >> 32) * np.uint64(num_ranges) >> 32
    write_run(storage, path, rows, key_range.astype(np.int64), num_ranges)
    return None


def _sort_range(storage: Storage, section: Section, prefix: str) -> Epoch:
    """Write the rows of a range of keys in their order, and return this piece of the epoch."""
    rows = (section.read(storage) or _SCHEMA.empty_table()).sort_by(_ORDER)
    is_rejected = pc.field("reason").is_valid()
    fitting = rows.filter(~is_rejected)

    def write(path: str, table: pa.Table) -> list[str]:
        if len(table):
            storage.write_rows(path, table)
        return [path] if len(table) else []

    return Epoch(
        len(fitting),
        int(fitting["num_tokens"].to_numpy().sum()),
        write(f"{prefix}.parquet", fitting),
        write(f"{prefix}-rejected.parquet", rows.filter(is_rejected)),
    )


def _slice_part(
    manifest: Manifest,
    epoch: int,
    part: int,
    tokens: pa.Table,
    repeats: NDArray[np.int64],
    first_repeat: NDArray[np.int64],
) -> pa.Table:
    """Return the rows of the manifest for one part of the tokens, given its `COLUMNS`."""
    limits = manifest.limits
    slices = slice_documents(
        tokens,
        repeats,
        limits.slicing,
        limits.packing.token_cap,
        limits.budget,
        limits.coefficients,
        first_repeat=first_repeat,
    )
    num_rows = len(slices)
    doc_ids = tokens["doc_id"].combine_chunks().take(slices["row"].combine_chunks())
    num_tokens, num_loss, num_pairs = (slices[name].to_numpy() for name in COUNTS)
    columns: dict[str, Any] = {name: slices[name] for name in slices.column_names} | {
        "component": np.full(num_rows, manifest.component),
        "epoch": np.full(num_rows, epoch),
        "key": order_keys(doc_ids, slices["repeat"].to_numpy(), 0, limits.packing.seed),
        "doc_id": doc_ids,
        "part": np.full(num_rows, part),
        "token_row": slices["row"],
        "cost": cost(num_tokens, num_loss, num_pairs, limits.coefficients),
    }
    return pa.table({name: columns[name] for name in MANIFEST.names}).cast(_SCHEMA)
