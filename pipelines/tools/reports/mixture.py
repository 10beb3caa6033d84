"""The summary that `nextscale pack` prints for a mixture."""

from collections.abc import Iterator, Sequence
from typing import Any

from nextscale.infra.store.storage import Storage
from nextscale.infra.wording import count_of
from nextscale.pipelines.mixing.components import MixResult
from nextscale.pipelines.mixing.removals import format_removals
from nextscale.pipelines.summary.mix import mix_warnings


def result_lines(result: MixResult) -> Iterator[str]:
    """Yield the summary of a mixture: token fractions, removed documents and the packs' paths."""
    metadata = result.packs.metadata
    yield from _format_fractions(metadata["components"])
    yield from format_removals(result.table.components, result.removals)
    unconditional = count_of(metadata["dropped_captions"], "documents")
    yield f"{unconditional} packed without a prompt, for classifier-free guidance"
    if metadata["cut"]:
        yield f"{count_of(metadata['cut'], 'documents')} cut to fit into the packs"
    for record in filter(None, (result.packs, result.validation)):
        yield f"{count_of(record.num_rows, 'packs')} in {result.workspace}/{record.table}"
    yield from mix_warnings(Storage(result.workspace), result.packs.table)
    if result.validation is None:
        yield "no validation packs: set or raise `hold_out` in the recipes of the datasets"


def _format_fractions(components: Sequence[dict[str, Any]]) -> Iterator[str]:
    """Yield the lines of a table with each component's planned and packed fraction of tokens."""
    names = [component["name"] for component in components]
    width = max(len(name) for name in ["component", *names])
    yield (
        f"{'component':<{width}} {'tokens':>17} {'planned':>8} {'packed':>8} {'max. dev.':>9} "
        f"{'epochs':>8}"
    )
    for component in components:
        yield (
            f"{component['name']:<{width}} {component['num_tokens']:>17,} "
            f"{component['quota']:>8.2%} {component['share']:>8.2%} {component['deviation']:>9.2%} "
            f"{component['epochs']:>8.2f}"
        )
