"""Split a component into blocks, which tasks can process without reading any other block.

A block contains the tokens from one part of a source. The samples of its documents are in that
part, and so are their decisions (see `sources.parts`). New files of a source form new blocks.
"""

import re
from dataclasses import dataclass, replace
from itertools import groupby

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from nextscale.infra.schema import digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.pipelines.phases.pack.spec import PackComponent

HELD_OUT_VERSIONS = "versions_by_origin"
"""Metadata of held-out samples: a digest of those in each part of a source that has any."""


@dataclass(frozen=True)
class Block:
    """Consecutive parts of the tokens of a component."""

    name: str  # of the files that are derived from it
    first_part: int  # in the whole table of tokens
    component: PackComponent  # whose tables only list the parts for this block
    version: str  # It changes with the tokens, the decisions and the held-out samples.

    @property
    def part_starts(self) -> NDArray[np.int64]:
        """The first row of each part in the block, and the number of all rows."""
        return np.cumsum([0, *(part.num_rows for part in self.component.tokens.parts)])

    def read(self, storage: Storage, columns: list[str]) -> pa.Table:
        """Return small columns of all its tokens."""
        return read_columns(storage, self.component.tokens, columns)


def split_blocks(component: PackComponent) -> list[Block]:
    """Return the blocks of a component, in the order of its tokens."""
    tokens, blocks, start = component.tokens, [], 0
    origins = (
        re.sub(r"/\d+of\d+$", "", part.origin) or f"part/{number:05d}"
        for number, part in enumerate(tokens.parts)
    )
    by_origin = {r.table: {part.origin: part for part in r.parts} for r in component.all_decisions}

    def decisions_of(record: TableRecord, origin: str) -> TableRecord:
        part = by_origin[record.table].get(origin)
        return _with_parts(record, record.parts if part is None else (part,))

    for origin, equal in groupby(origins):
        stop = start + len(list(equal))
        # A noise variant with another number of parts gets none, which `find_mismatch` reports.
        own, *noise_variants = (
            _with_parts(r, r.parts[start:stop] if len(r.parts) == len(tokens.parts) else ())
            for r in component.tables
        )
        restricted = replace(
            component,
            tokens=own,
            noise_variants=tuple(noise_variants),
            decisions=tuple(decisions_of(record, origin) for record in component.decisions),
            where=tuple(decisions_of(record, origin) for record in component.where),
            held_out=tuple(_with_parts(record, record.parts) for record in component.held_out),
        )
        held_out = (_held_out_version(record, origin) for record in component.held_out)
        decisions = (record.version for record in restricted.all_decisions)
        version = digest(own.row_spec, own.version, *decisions, *held_out)
        blocks.append(Block(origin.replace("/", "."), start, restricted, version))
        start = stop
    return blocks


def read_columns(storage: Storage, record: TableRecord, columns: list[str]) -> pa.Table:
    """Return small columns of all parts of a table, which must have a part."""
    parts = (storage.read_table(record.path(n), columns) for n in range(len(record.parts)))
    return pa.concat_tables(parts).combine_chunks()


def min_over_samples(sample_ids: pa.ChunkedArray, values: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return the smallest value of each document's samples, or 1 if it has none.

    ``values`` has one number for each id in the lists ``sample_ids``.
    """
    lengths = pc.fill_null(pc.list_value_length(sample_ids), 0).to_numpy()
    smallest = np.ones(len(lengths), np.int64)
    smallest[lengths > 0] = np.minimum.reduceat(values, (np.cumsum(lengths) - lengths)[lengths > 0])
    return smallest


def is_in_split(
    storage: Storage, component: PackComponent, sample_ids: pa.ChunkedArray
) -> NDArray[np.bool_]:
    """Return whether all samples of each document are for training, or else for validation."""
    samples = pc.list_flatten(sample_ids)
    is_allowed = np.ones(len(samples), np.bool_)
    for record in component.held_out:
        held_out = read_columns(storage, record, ["sample_id", "role"])
        if component.is_validation:
            held_out = held_out.filter(pc.field("role") == "validation")
        is_listed = pc.is_in(samples, held_out["sample_id"].combine_chunks()).to_numpy()
        is_allowed &= is_listed == component.is_validation
    return min_over_samples(sample_ids, is_allowed.astype(np.int64)) > 0


def _with_parts(record: TableRecord, parts: tuple[Part, ...]) -> TableRecord:
    """Return a record that is small enough to be sent with each task."""
    return replace(record, parts=parts, metadata={}, inputs={})


def _held_out_version(record: TableRecord, origin: str) -> str:
    versions = record.metadata.get(HELD_OUT_VERSIONS)
    if versions is None or "" in versions:  # of earlier releases, or of parts without an origin
        return record.version
    return str(versions.get(origin, ""))
