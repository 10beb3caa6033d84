"""Find how much of its shuffled documents a component needs, without tokenizing the others.

The order of a component's documents only depends on their ids. A budget of tokens takes them from
the start, so it needs a *prefix* of this order. A mixture begins with a short prefix, and extends
it until the planner finds enough tokens in it. The packs have the same documents as with all
tokens.
"""

import math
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

MIN_SAMPLES = 16  # The first prefix has about this many, because each extension takes seconds.
SURPLUS = 1.02  # A slightly longer prefix is cheaper than one more extension of a large table.
EMPTY_GROWTH = 4  # A prefix without documents grows by this factor.


class ShortPrefixError(Exception):
    """Some components need a longer prefix to fill their share."""

    def __init__(self, fractions: dict[str, float]) -> None:
        self.fractions = fractions  # The fraction to try next, by the name of the component.


def first_fraction(num_tokens: float, num_samples: int, tokens_per_pack: int) -> float:
    """Return a prefix that is hardly too long for ``num_tokens``, even if documents fill packs."""
    return min(1.0, max(num_tokens / tokens_per_pack, MIN_SAMPLES) / max(num_samples, 1))


def require_enough(phase: PackPhase, found: Sequence[tuple[int, int]]) -> None:
    """Raise ShortPrefixError if a component's prefix has too few tokens.

    ``found`` has the numbers of documents and of tokens in the first epoch of each component.
    """
    if phase.num_tokens is None:
        return
    weights = [component.share for component in phase.components]
    wanted = quotas(weights, [num_tokens for _, num_tokens in found], phase.num_tokens)
    fractions = {}
    for component, quota, (count, num_tokens) in zip(phase.components, wanted, found, strict=True):
        if component.fraction < 1 and num_tokens <= quota:
            growth = _choose_growth(count, num_tokens, quota)
            fractions[component.name] = min(1.0, component.fraction * growth)
    if fractions:
        raise ShortPrefixError(fractions)


def _choose_growth(num_documents: int, num_tokens: int, quota: int) -> float:
    """Return the factor by which a prefix can grow without becoming much too long."""
    if not num_documents:
        return EMPTY_GROWTH
    num_missing = num_documents * (SURPLUS * quota / num_tokens - 1) + 1
    # By chance, a short prefix may have two standard deviations fewer documents than the next.
    return 1 + num_missing / (num_documents + 2 * math.sqrt(num_documents) + 3)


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
