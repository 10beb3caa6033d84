"""Write the manifest: the size and location of each document slice to pack, in shuffled order.

The shuffle is a distributed sort by a random key (`pipelines.engine.exchange`). First, tasks slice
the documents of some blocks, and partition the rows by key range. Then, other tasks sort one range
each. Neither the driver nor a worker holds all rows, and a resumed run keeps the written slices.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.packing.cost import Coefficients, cost
from nextscale.packing.measures import COUNTS
from nextscale.packing.order import order_keys
from nextscale.packing.plan import MANIFEST
from nextscale.packing.slices import COLUMNS, Slicing, slice_documents
from nextscale.packing.strategies import CostRange, Packing
from nextscale.pipelines.engine.exchange import Section, gather_groups, group_by_size, write_run
from nextscale.pipelines.engine.progress import Progress
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.stages.pack.blocks import Block
from nextscale.pipelines.stages.pack.noise_variants import find_mismatch

FILE_ROWS = 1 << 18  # Number of document repeats per task. They take about 30 MB of memory.
_SCHEMA = pa.schema([field.remove_metadata() for field in MANIFEST])
_ORDER = [(name, "ascending") for name in ("key", "doc_id", "repeat", "piece")]


@dataclass(frozen=True)
class Limits:
    """Settings that determine the slices of a document, and whether they fit into a pack."""

    slicing: Slicing
    packing: Packing
    coefficients: Coefficients
    costs: CostRange


@dataclass(frozen=True)
class Epoch:
    """The files with the `packing.plan.MANIFEST` rows for one epoch of a component."""

    num_rows: int  # Number of rows that fit into a pack.
    num_tokens: int  # Total tokens of the rows that fit.
    files: list[str]  # Files with the rows that fit, sorted by key, doc_id, repeat and piece.
    rejected: list[str]  # Files with the rows that do not fit, in the same order.


@dataclass(frozen=True)
class Manifest:
    """Writes the manifest of one component, epoch by epoch."""

    storage: Storage
    folder: str
    selected: str  # The folder that `selection.select_documents` has written.
    component: int  # Index of the component in its mixture.
    limits: Limits
    name: str = ""  # The component's name, for the progress line.

    def write_epoch(self, epoch: int, blocks: Sequence[tuple[Block, int]]) -> Epoch:
        """Slice and shuffle the documents for one epoch, unless an earlier run has done so.

        Args:
            epoch: The number of earlier passes over the component.
            blocks: The blocks that have documents to pack, each with its total number of repeats.

        Raises:
            ConfigError: The noise variants have different documents.
        """
        storage = self.storage
        folder = f"{self.folder}/epoch-{epoch:02d}"
        if not storage.exists(f"{folder}/epoch.json"):
            # Shuffle by sorting on a random key: partition by key range, and then sort each range.
            key_ranges = self._partition_by_key(f"{folder}/runs", epoch, blocks)
            tasks = (
                (storage, section, f"{folder}/{number:06d}")
                for number, section in enumerate(key_ranges)
            )
            sorted_ranges = list(parallel_map(_sort_range, tasks))
            whole = Epoch(
                num_rows=sum(result.num_rows for result in sorted_ranges),
                num_tokens=sum(result.num_tokens for result in sorted_ranges),
                files=[path for result in sorted_ranges for path in result.files],
                rejected=[path for result in sorted_ranges for path in result.rejected],
            )
            storage.write_json(f"{folder}/epoch.json", vars(whole))
            storage.remove(f"{folder}/runs")
        return Epoch(**storage.read_json(f"{folder}/epoch.json"))

    def _partition_by_key(
        self, folder: str, epoch: int, blocks: Sequence[tuple[Block, int]]
    ) -> list[Section]:
        """Write the blocks' manifest rows into ``folder``, and return each key range's location.

        This is the first half of a distributed sort by a random key. Each block comes with its
        number of document repeats, so that tasks and ranges get about `FILE_ROWS` rows each. Files
        from an interrupted run are kept.
        """
        num_repeats = [count for _, count in blocks]
        num_ranges = ceil_div(sum(num_repeats), FILE_ROWS)
        existing = set(self.storage.names(folder))
        paths = []
        tasks = []
        for number, batch in enumerate(group_by_size(num_repeats, FILE_ROWS)):
            name = f"{number:06d}"
            path = f"{folder}/{name}"
            paths.append(path)
            if name not in existing:
                batch_blocks = [blocks[index][0] for index in batch]
                tasks.append((self, epoch, path, batch_blocks, num_ranges))

        progress = Progress(f"shuffle of {self.name}", len(tasks), "chunks")
        for error_message in parallel_map(_write_slices, tasks):
            if error_message:
                raise ConfigError(error_message)
            progress.add(1)
        progress.close()
        return gather_groups(self.storage, folder, paths, num_ranges)


def take_tokens(stream: Iterator[pa.Table], num_tokens: int) -> Iterator[pa.Table]:
    """Yield manifest rows until they have ``num_tokens`` tokens, and finish the last document."""
    remaining = num_tokens
    for table in stream:
        cumulative = np.cumsum(table["num_tokens"].to_numpy())
        # `stop` is the number of rows to take, including the row that reaches `num_tokens`.
        stop = 0
        if remaining > 0:
            stop = min(int(np.searchsorted(cumulative, remaining)) + 1, len(table))

        # A document that was cut has adjacent rows, numbered from 0 in the column `piece`. Continue
        # up to the next piece 0, so that no document is taken in part.
        document_starts = np.flatnonzero(table["piece"].to_numpy()[stop:] == 0)
        stop = stop + int(document_starts[0]) if len(document_starts) else len(table)
        if stop:
            yield table.slice(0, stop)
            remaining -= int(cumulative[stop - 1])
        if remaining <= 0 and stop < len(table):
            return


def _write_slices(
    manifest: Manifest, epoch: int, path: str, blocks: Sequence[Block], num_ranges: int
) -> str | None:
    """Slice the documents of ``blocks``, and write the manifest rows to ``path`` by key range.

    Returns an error message if the noise variants do not match, and None otherwise. The error is
    not raised, because Ray would add its traceback to the message.
    """
    storage = manifest.storage
    tables = []
    for block in blocks:
        selected = storage.read_table(
            f"{manifest.selected}/{block.name}.parquet", ["row", "first_repeat", "repeats"]
        )
        selected_rows = selected["row"].to_numpy()
        num_documents = block.part_starts[-1]
        repeats = np.zeros(num_documents, np.int64)  # Documents that are not selected keep 0.
        repeats[selected_rows] = selected["repeats"].to_numpy()
        # Repeats are numbered across epochs and runs, because the number selects caption and noise.
        first_repeat = epoch * repeats
        first_repeat[selected_rows] += selected["first_repeat"].to_numpy()

        tokens = block.component.tokens
        for part, (start, stop) in enumerate(pairwise(block.part_starts)):
            for variant in block.component.noise_variants:
                mismatch = find_mismatch(storage, tokens, variant, part, block.first_part)
                if mismatch:
                    return mismatch
            if repeats[start:stop].any():
                rows = storage.read_table(tokens.path(part), COLUMNS)
                part_in_table = block.first_part + part
                slices = _slice_part(
                    manifest,
                    epoch,
                    part_in_table,
                    rows,
                    repeats[start:stop],
                    first_repeat[start:stop],
                )
                prefix = block.component.prefix
                if prefix and prefix.fraction < 1:  # Further repeats may come after missing tokens.
                    uses = slices["doc_id"], slices["repeat"].to_numpy()
                    slices = slices.filter(prefix.contains(*uses))
                tables.append(slices)

    rows = pa.concat_tables(tables).combine_chunks()
    # Keys are hashes, so ranges of equal width have about equally many rows.
    # This is key / 2^64 x num_ranges, computed from the top 32 bits to avoid an overflow.
    high_bits = rows["key"].to_numpy() >> 32
    key_range = (high_bits * np.uint64(num_ranges)) >> 32
    write_run(storage, path, rows, key_range.astype(np.int64), num_ranges)
    return None


def _sort_range(storage: Storage, section: Section, prefix: str) -> Epoch:
    """Sort the manifest rows of one key range, and write fitting and rejected rows separately."""
    rows = (section.read(storage) or _SCHEMA.empty_table()).sort_by(_ORDER)
    is_rejected = pc.field("reason").is_valid()
    fitting = rows.filter(~is_rejected)

    def write(path: str, table: pa.Table) -> list[str]:
        """Write the table unless it is empty, and return the list of written files."""
        if not len(table):
            return []
        storage.write_rows(path, table)
        return [path]

    return Epoch(
        num_rows=len(fitting),
        num_tokens=int(fitting["num_tokens"].to_numpy().sum()),
        files=write(f"{prefix}.parquet", fitting),
        rejected=write(f"{prefix}-rejected.parquet", rows.filter(is_rejected)),
    )


def _slice_part(
    manifest: Manifest,
    epoch: int,
    part: int,
    tokens: pa.Table,
    repeats: NDArray[np.int64],
    first_repeat: NDArray[np.int64],
) -> pa.Table:
    """Return the manifest rows for one part of a tokens table, with their costs and sort keys.

    For each document in ``tokens``, ``repeats`` is how often this epoch uses it, and
    ``first_repeat`` is the number of the first use.
    """
    limits = manifest.limits
    slices = slice_documents(
        tokens,
        repeats,
        limits.slicing,
        limits.packing.token_cap,
        limits.costs,
        limits.coefficients,
        first_repeat=first_repeat,
    )

    num_rows = len(slices)
    doc_ids = tokens["doc_id"].combine_chunks().take(slices["row"].combine_chunks())
    counts = (slices[name].to_numpy() for name in COUNTS)
    # The pieces of a cut document get the same sort key, so that they stay adjacent.
    keys = order_keys(doc_ids, slices["repeat"].to_numpy(), manifest.component, limits.packing.seed)
    columns: dict[str, Any] = {name: slices[name] for name in slices.column_names}
    columns |= {
        "component": np.full(num_rows, manifest.component),
        "epoch": np.full(num_rows, epoch),
        "key": keys,
        "doc_id": doc_ids,
        "part": np.full(num_rows, part),
        "token_row": slices["row"],
        "cost": cost(counts, limits.coefficients),
    }
    return pa.table({name: columns[name] for name in MANIFEST.names}).cast(_SCHEMA)
