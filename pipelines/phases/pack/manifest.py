"""Write the manifest: numbers for each slice of a document to pack, in files that DuckDB sorts.

Each file covers about 260,000 documents and is written by one Ray task, so that neither the driver
nor a worker holds all rows. A resumed run keeps the files that exist.
"""

import io
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from numpy.typing import NDArray

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql.queries import scan_files
from nextscale.infra.store.storage import Storage
from nextscale.packing.cost import Coefficients, cost
from nextscale.packing.order import order_keys
from nextscale.packing.plan import MANIFEST
from nextscale.packing.slices import COLUMNS, COUNTS, Slicing, slice_documents
from nextscale.packing.strategies import Packing
from nextscale.pipelines.engine.progress import Progress
from nextscale.pipelines.engine.tasks import each
from nextscale.pipelines.phases.pack.noise_variants import find_mismatch
from nextscale.pipelines.phases.pack.selection import read_copies
from nextscale.pipelines.phases.pack.spec import PackComponent, group_parts

FILE_ROWS = 1 << 18  # documents per file, which take about 30 MB in memory
BATCH_ROWS = 1 << 16  # rows that are read at a time


@dataclass(frozen=True)
class Limits:
    """Settings that determine the slices of a document, and whether they fit into a pack."""

    slicing: Slicing
    packing: Packing
    coefficients: Coefficients
    budget: float  # maximum cost of a pack


@dataclass(frozen=True)
class EpochSize:
    """Size of one epoch of a component, without the rejected rows."""

    num_rows: int
    num_tokens: int


@dataclass(frozen=True, eq=False)
class Manifest:
    """The rows of `packing.plan.MANIFEST` for all components of a set of packs."""

    con: duckdb.DuckDBPyConnection  # with the tables of `selection.count_copies`
    storage: Storage
    folder: str
    components: tuple[PackComponent, ...]
    limits: Limits

    def write(self, epochs: Sequence[int]) -> None:
        """Write the files that are missing for this number of epochs of each component.

        Raises ConfigError if noise variants have different documents.
        """
        existing = {path for path, *_ in self.storage.find(self.folder)}
        missing = [
            (component, epoch, path, parts)
            for component, count in enumerate(epochs)
            for epoch in range(count)
            for path, parts in self._files(component, epoch)
            if path not in existing
        ]
        if not missing:
            return
        arguments = (
            (
                *(self.storage, path, self.limits, self.components[component], component, epoch),
                {
                    part: read_copies(self.con, self.components[component], component, part)
                    for part in parts
                },
            )
            for component, epoch, path, parts in missing
        )
        progress = Progress("manifest", len(missing), "files")
        for mismatch in each(_write_file, arguments):
            if mismatch:
                raise ConfigError(mismatch)
            progress.add(1)
        progress.close()

    def measure(self, component: int, epoch: int) -> EpochSize:
        """Return the size of an epoch of a component."""
        [row] = self.con.execute(f"""
            SELECT count(*), coalesce(sum(num_tokens), 0)::BIGINT
            FROM {self._scan(component, epoch)}
            WHERE reason IS NULL
        """).fetchall()
        return EpochSize(*row)

    def read(self, component: int, epochs: int, rejected: bool = False) -> Iterator[pa.Table]:
        """Yield the rows of a component by epoch, key, doc_id, copy and piece.

        These are the rows that fit into a pack, or only the ``rejected`` rows. Each epoch is sorted
        when its first row is needed. Several streams can be read at the same time.
        """
        for epoch in range(epochs):
            with self.con.cursor() as cursor:
                rows = cursor.sql(f"""
                    FROM {self._scan(component, epoch)}
                    WHERE (reason IS NOT NULL) = {rejected}
                    ORDER BY key, doc_id, copy, piece
                """)
                for batch in rows.to_arrow_reader(BATCH_ROWS):
                    yield pa.Table.from_batches([batch]).cast(MANIFEST)

    def _files(self, component: int, epoch: int) -> Iterator[tuple[str, range]]:
        """Yield the path of each file, and the parts of the tokens that it covers."""
        folder = f"{self.folder}/component-{component:02d}-epoch-{epoch:02d}"
        ranges = group_parts(self.components[component].tokens, FILE_ROWS)
        for number, parts in enumerate(ranges):
            yield f"{folder}/part-{number:05d}.parquet", parts

    def _scan(self, component: int, epoch: int) -> str:
        paths = [path for path, _ in self._files(component, epoch)]
        return scan_files(self.storage, paths)


def take_tokens(stream: Iterator[pa.Table], num_tokens: int) -> Iterator[pa.Table]:
    """Yield the first rows of a stream, up to the copy that reaches ``num_tokens``."""
    remaining = num_tokens
    for table in stream:
        total = np.cumsum(table["num_tokens"].to_numpy())
        stop = min(int(np.searchsorted(total, remaining)) + 1, len(table)) if remaining > 0 else 0
        # Continue to the end of the copy: its pieces are adjacent, and the first one is piece 0.
        next_copies = np.flatnonzero(table["piece"].to_numpy()[stop:] == 0)
        stop = stop + int(next_copies[0]) if len(next_copies) else len(table)
        if stop:
            yield table.slice(0, stop)
            remaining -= int(total[stop - 1])
        if remaining <= 0 and stop < len(table):
            return


def _write_file(
    storage: Storage,
    path: str,
    limits: Limits,
    component: PackComponent,
    number: int,
    epoch: int,
    copies: dict[int, NDArray[np.int64]],
) -> str | None:
    """Write the slices of some parts. Returns an error message if noise variants do not match."""
    tables = []
    for part, part_copies in copies.items():
        for variant in component.noise_variants:
            if mismatch := find_mismatch(storage, component.tokens, variant, part):
                return mismatch  # not raised, because Ray would add its traceback
        tables.append(_slice_part(storage, limits, component, number, epoch, part, part_copies))
    schema = pa.schema([field.remove_metadata() for field in MANIFEST])
    buffer = io.BytesIO()
    rows = pa.concat_tables(tables).cast(schema).combine_chunks()
    pq.write_table(rows, buffer, compression="zstd")
    storage.write(path, buffer.getvalue())
    return None


def _slice_part(
    storage: Storage,
    limits: Limits,
    component: PackComponent,
    number: int,
    epoch: int,
    part: int,
    copies: NDArray[np.int64],
) -> pa.Table:
    """Return the rows of the manifest for one part of the tokens, without reading the codes."""
    tokens = storage.read_table(component.tokens.path(part), [*COLUMNS, "error"])
    is_included = tokens["error"].is_null().to_numpy()
    if component.tasks:
        is_included &= np.isin(np.array(tokens["task"].to_pylist(), np.str_), component.tasks)
    copies = np.where(is_included, copies, 0)
    slices = slice_documents(
        tokens,
        copies,
        limits.slicing,
        limits.packing.token_cap,
        limits.budget,
        limits.coefficients,
        first_copy=epoch * copies,
    )
    num_rows = len(slices)
    doc_ids = tokens["doc_id"].combine_chunks().take(slices["row"].combine_chunks())
    num_tokens, num_loss, num_pairs = (slices[name].to_numpy() for name in COUNTS)
    columns: dict[str, Any] = {name: slices[name] for name in slices.column_names} | {
        "component": np.full(num_rows, number),
        "epoch": np.full(num_rows, epoch),
        "key": order_keys(doc_ids, slices["copy"].to_numpy(), 0, limits.packing.seed),
        "doc_id": doc_ids,
        "part": np.full(num_rows, part),
        "token_row": slices["row"],
        "cost": cost(num_tokens, num_loss, num_pairs, limits.coefficients),
    }
    return pa.table({name: columns[name] for name in MANIFEST.names}).cast(MANIFEST)
