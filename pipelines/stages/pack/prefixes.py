"""Find how much of its shuffled documents a component needs, without tokenizing the others.

The order of a component's documents only depends on their ids. Its share takes them from the start,
so it needs a *prefix* of this order. A mixture begins with a short prefix, and extends it until the
planner finds enough tokens in it. The packs have the same documents as with all tokens.
"""

import math
import sys
from collections.abc import Sequence
from dataclasses import replace

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import digest
from nextscale.infra.store.storage import Storage
from nextscale.packing.blend import quotas
from nextscale.pipelines.engine.row_inputs import row_versions
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.stages.pack.blocks import Block, split_blocks
from nextscale.pipelines.stages.pack.selection import read_repeats
from nextscale.pipelines.stages.pack.spec import PackComponent, PackPhase


class ShortPrefixError(Exception):
    """Some components need a longer prefix to fill their share."""

    def __init__(self, factors: dict[str, float]) -> None:
        # For each of their names, this is the ratio of the needed tokens to those in the prefix.
        self.factors = factors


def estimate_quotas(phase: PackPhase, found: Sequence[int]) -> list[int]:
    """Return the tokens that each component should give, if it continues like its prefix.

    ``found`` has the tokens in the first epoch of each component.
    """
    weights = [component.share for component in phase.components]
    available = [
        component.max_epochs * math.ceil(num_tokens / component.coverage)
        for component, num_tokens in zip(phase.components, found, strict=True)
    ]
    return quotas(weights, available, phase.num_tokens)


def require_enough(phase: PackPhase, found: Sequence[int], wanted: Sequence[int]) -> None:
    """Raise ShortPrefixError if the tokens ``found`` in a prefix are fewer than ``wanted``."""
    factors = {
        component.name: quota / num_tokens if num_tokens else math.inf
        for component, num_tokens, quota in zip(phase.components, found, wanted, strict=True)
        if component.fraction < 1 and num_tokens < max(quota, 1)
    }
    if factors:
        raise ShortPrefixError(factors)


def as_limits(phase: PackPhase, available: Sequence[int]) -> list[int]:
    """Return the most tokens that each component can give. The end of a prefix is not a limit."""
    return [
        num_tokens if component.fraction == 1 else sys.maxsize
        for component, num_tokens in zip(phase.components, available, strict=True)
    ]


def identify_prefix(storage: Storage, component: PackComponent) -> PackComponent:
    """Return a component with the version of its prefix, which other mixtures do not change."""
    if component.prefix is None:
        return component
    tasks = ((storage, block) for block in split_blocks(component))
    specs = (table.row_spec for table in component.tables)
    return replace(component, prefix_version=digest(*specs, *parallel_map(_hash_block, tasks)))


def _hash_block(storage: Storage, block: Block) -> str:
    """Return a digest of the ids and the versions of a block's documents in the prefix."""
    tokens = block.component.tokens
    rows = read_repeats(storage, block, ["doc_id"]).filter(pc.field("repeats") > 0)
    parts = [row_versions(storage, tokens, part) for part in range(len(tokens.parts))]
    versions = pa.concat_arrays(parts).take(rows["row"]).to_numpy()
    return digest(*rows["doc_id"].to_pylist(), versions.tobytes().hex())
