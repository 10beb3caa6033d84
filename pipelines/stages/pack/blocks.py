"""Split a component into blocks, which tasks can process without reading any other block.

A block contains the tokens from one part of a source. The decisions for its samples are in a single
part, too (see `sources.parts`). A document must therefore only contain samples from one part. New
files of a source form new blocks, which makes packing incremental.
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
from nextscale.infra.tables.held_out import HELD_OUT_VERSIONS
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.pipelines.stages.pack.spec import PackComponent


@dataclass(frozen=True)
class Block:
    """Consecutive parts of a component's tokens table that derive from the same source part."""

    name: str  # Files that are derived from the block have this name.
    first_part: int  # Index of the block's first part in the whole tokens table.
    component: PackComponent  # The component, with its tables restricted to this block's parts.
    version: str  # A hash that changes with the tokens, the decisions and the held-out samples.
    selection_version: str  # The same without the tokens.

    @property
    def part_starts(self) -> NDArray[np.int64]:
        """The row in the block at which each part starts, followed by the number of rows."""
        part_rows = [part.num_rows for part in self.component.tokens.parts]
        return np.cumsum([0, *part_rows])

    def read(self, storage: Storage, columns: list[str]) -> pa.Table:
        """Read columns of the block's tokens. They must be small enough to fit into memory."""
        return read_columns(storage, self.component.tokens, columns)


def split_blocks(component: PackComponent) -> list[Block]:
    """Split a component into one block per source part, in the order of its tokens.

    A block has the tokens and decisions that derive from one part of the source, so that a task can
    process it alone. Such parts have the same ``origin``, which is the source part's name.
    """
    tokens = component.tokens
    origins = (
        _source_part(part.origin) or f"part/{number:05d}"
        for number, part in enumerate(tokens.parts)
    )
    decision_parts = {}
    for record in (*component.decisions, *component.where):
        decision_parts[record.table] = {part.origin: part for part in record.parts}

    def decisions_of(record: TableRecord, origin: str) -> TableRecord:
        """Restrict a decisions table to the part with this origin, or else keep all parts."""
        part = decision_parts[record.table].get(origin)
        return _with_parts(record, record.parts if part is None else (part,))

    blocks = []
    start = 0
    for origin, same_origin in groupby(origins):
        stop = start + len(list(same_origin))
        block_tokens = _with_parts(tokens, tokens.parts[start:stop])
        noise_variants = []
        for variant in component.noise_variants:
            # A variant with a different number of parts gets none, which `find_mismatch` reports.
            parts = variant.parts[start:stop] if len(variant.parts) == len(tokens.parts) else ()
            noise_variants.append(_with_parts(variant, parts))
        restricted = replace(
            component,
            tokens=block_tokens,
            noise_variants=tuple(noise_variants),
            decisions=tuple(decisions_of(record, origin) for record in component.decisions),
            where=tuple(decisions_of(record, origin) for record in component.where),
            # Held-out tables keep all parts. `_with_parts` only removes their metadata here.
            held_out=tuple(_with_parts(record, record.parts) for record in component.held_out),
        )

        # The block's version is a hash that changes whenever one of its inputs does.
        selection = [record.version for record in restricted.all_decisions]
        selection += [_held_out_version(record, origin) for record in component.held_out]
        version = digest(block_tokens.row_spec, block_tokens.version, *selection)
        blocks.append(Block(name_block(origin), start, restricted, version, digest(*selection)))
        start = stop
    return blocks


def name_block(origin: str) -> str:
    """Return the name of the block that contains a part."""
    return _source_part(origin).replace("/", ".")


def _source_part(origin: str) -> str:
    """Remove the suffix, such as "/2of5", that the pieces of a divided source part have."""
    return re.sub(r"/\d+of\d+$", "", origin)


def read_columns(storage: Storage, record: TableRecord, columns: list[str]) -> pa.Table:
    """Read small columns from all parts of a table, which must have at least one part."""
    parts = (storage.read_table(record.path(part), columns) for part in range(len(record.parts)))
    return pa.concat_tables(parts).combine_chunks()


def min_over_samples(sample_ids: pa.ChunkedArray, values: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return the minimum of ``values`` over each document's samples, or 1 if it has no samples.

    Args:
        sample_ids: The list of sample ids for each document.
        values: One number for each id in the flattened lists.
    """
    lengths = pc.fill_null(pc.list_value_length(sample_ids), 0).to_numpy()
    smallest = np.ones(len(lengths), np.int64)
    has_samples = lengths > 0
    starts = np.cumsum(lengths) - lengths
    smallest[has_samples] = np.minimum.reduceat(values, starts[has_samples])
    return smallest


def is_in_split(
    storage: Storage, component: PackComponent, sample_ids: pa.ChunkedArray
) -> NDArray[np.bool_]:
    """Return a mask of the documents whose samples are all in the component's split.

    The training split has the samples that no held-out table lists. The validation split has the
    listed samples with the role "validation". ``sample_ids`` has a list of ids for each document.
    """
    samples = pc.list_flatten(sample_ids)
    is_allowed = np.ones(len(samples), np.bool_)
    for record in component.held_out:
        held_out = read_columns(storage, record, ["sample_id", "role"])
        if component.is_validation:
            held_out = held_out.filter(pc.field("role") == "validation")
        is_listed = pc.is_in(samples, held_out["sample_id"].combine_chunks()).to_numpy()
        is_allowed &= is_listed if component.is_validation else ~is_listed
    return min_over_samples(sample_ids, is_allowed.astype(np.int64)) > 0


def _with_parts(record: TableRecord, parts: tuple[Part, ...]) -> TableRecord:
    """Return a record with only ``parts`` and no metadata, small enough to send with each task."""
    return replace(record, parts=parts, metadata={}, inputs={})


def _held_out_version(record: TableRecord, origin: str) -> str:
    """Return a hash that changes when the held-out samples of the source part ``origin`` change."""
    versions = record.metadata[HELD_OUT_VERSIONS]
    if "" in versions:  # Parts without an origin cannot be told apart, so any change counts.
        return record.version
    return str(versions.get(origin, ""))
