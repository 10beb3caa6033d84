"""Choose how many of its shuffled documents a component tokenizes (see `pack.prefixes`).

Only tokens show the length of a document. A prefix therefore starts so short that it is certainly
needed, and approaches the estimated need from below. The steps only depend on the data and the
recipes, so a workspace with more tokens gets the same packs.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.store.storage import Storage
from nextscale.packing.blend import quotas
from nextscale.packing.order import order_keys
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.mixtures.needed import count_uses
from nextscale.pipelines.mixtures.recipe import Mixture
from nextscale.pipelines.stages.pack.blocks import name_block, split_blocks
from nextscale.pipelines.stages.pack.selection import list_uses
from nextscale.pipelines.stages.pack.spec import PackComponent

NUM_EXACT = 1_000  # Longer prefixes miss their number of uses by about 3% at most.
SURPLUS = 1.02  # A slightly longer prefix is cheaper than one more extension of a large table.
FEW_USES = 16  # Fewer documents may be far shorter than the others, so they grow slowly.
MAX_GROWTH_OF_FEW = 4
FEWEST_TOKENS = 16  # Hardly any dataset has shorter documents on average.
MIN_TEXTS = 64  # Texts need no network, and tokenize faster than one more extension takes.


@dataclass(frozen=True)
class Extent:
    """A prefix of a component, measured in uses of its documents."""

    num_all: int  # The uses in one epoch.
    first_keys: NDArray[np.uint64]  # The sort keys of the first uses, in their order.
    num_uses: int = 0  # The uses in the prefix.

    @property
    def coverage(self) -> float:
        return 1.0 if self.num_uses >= self.num_all else self.num_uses / self.num_all

    @property
    def fraction(self) -> float:
        """The `Prefix.fraction` that has these uses."""
        if self.num_uses < len(self.first_keys):
            last, following = self.first_keys[self.num_uses - 1 : self.num_uses + 1].tolist()
            return float((last + following) / 2 / 2**64)
        return self.coverage

    def extend(self, factor: float) -> Extent:
        """Return a longer prefix, given the ratio of the needed tokens to those of this one."""
        count = self.num_uses
        if math.isinf(factor):
            return replace(self, num_uses=math.ceil(count * max(2, math.sqrt(count))))
        # The mean length of a few documents is uncertain, so only a part of the way is safe.
        num_added = math.ceil(count * (SURPLUS * factor - 1) / (1 + 1 / math.sqrt(count)))
        if count < FEW_USES:
            num_added = min(num_added, count * (MAX_GROWTH_OF_FEW - 1))
        return replace(self, num_uses=count + num_added)


def start_extents(
    mixture: Mixture,
    components: Sequence[PackComponent],
    phases: Mapping[str, Phase],
    texts: Sequence[str],
) -> dict[str, Extent]:
    """Return the first prefix of each component that has one.

    Args:
        mixture: The mixture.
        components: All of its components, without prefixes.
        phases: For each component that gets a prefix, the phase of all its documents.
        texts: The names of the components without images.
    """
    extents = {
        component.name: _order_uses(mixture, component, number, phases[component.name])
        for number, component in enumerate(components)
        if component.name in phases
    }
    sizes = [
        extents[item.name].num_all if item.name in extents else item.tokens.num_rows
        for item in components
    ]
    weights = [component.share for component in components]
    fewest = quotas(weights, [FEWEST_TOKENS * size for size in sizes], mixture.num_tokens)
    needs_all = len(components) == 1 and mixture.num_tokens is None
    for component, size, num_tokens in zip(components, sizes, fewest, strict=True):
        if component.name in extents:
            least = MIN_TEXTS if component.name in texts else 1
            count = size if needs_all else max(least, num_tokens // mixture.packing.token_cap)
            extents[component.name] = replace(extents[component.name], num_uses=count)
    return extents


def _order_uses(mixture: Mixture, component: PackComponent, number: int, phase: Phase) -> Extent:
    """Count and shuffle the uses of the component with an index, without building its documents."""
    by_block = {block.name: block.component for block in split_blocks(component)}
    names = (name_block(phase.input.part(part).origin) for part in range(phase.num_parts))
    tasks = (
        (mixture.storage, phase, part, by_block.get(name, component), number, mixture.packing.seed)
        for part, name in enumerate(names)
    )
    num_all = 0
    first_keys = np.zeros(0, np.uint64)
    for count, keys in parallel_map(_order_part, tasks):
        num_all += count
        first_keys = np.sort(np.concatenate([first_keys, keys]))[:NUM_EXACT]
    return Extent(num_all, first_keys)


def _order_part(
    storage: Storage, phase: Phase, part: int, component: PackComponent, number: int, seed: int
) -> tuple[int, NDArray[np.uint64]]:
    """Return the number of uses in a part of the documents, and the first of their sort keys."""
    rows = phase.input.rows(storage, part)
    if "error" in rows.column_names:
        rows = rows.filter(rows["error"].is_null())
    document_of_use, number_of_use = list_uses(count_uses(storage, component, rows))
    keys = order_keys(rows["doc_id"].take(document_of_use), number_of_use, number, seed)
    return len(keys), np.sort(keys)[:NUM_EXACT]
