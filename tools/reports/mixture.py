"""What `nextscale pack` and `nextscale stats` print for a mixture."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from nextscale.infra.errors import ConfigError, prefix_errors
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import load_record
from nextscale.infra.wording import count_of
from nextscale.pipelines.mixtures.components import MixResult
from nextscale.pipelines.mixtures.recipe import Mixture, load_dataset_recipe
from nextscale.pipelines.mixtures.removals import format_removals
from nextscale.pipelines.recipes.built_in import recipe_path
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.summary.mix import mix_warnings
from nextscale.tools.reports.stats import stats_lines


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


def mixture_stats_lines(mixture: Mixture, folder: Path, exact: bool = False) -> Iterator[str]:
    """Yield the token fractions of a mixture's packs, and then the `stats_lines` of each dataset.

    ``folder`` contains the mixture's file. Raises ConfigError if none of its tables exist.
    """
    storage = mixture.storage
    recipes = _load_datasets(mixture, folder)
    curated = [name for name in recipes if load_record(storage, Tables.DECISIONS.of(name))]
    packs = load_record(storage, mixture.packs_table)
    if packs is None and not curated:
        raise ConfigError(
            f"{storage.path()} has no tables of the mixture {mixture.name}: run `nextscale pack`"
        )

    yield f"mixture {mixture.name} in {storage.path()}"
    yield ""
    if packs is None:
        yield "note: the mixture has no packs yet: run `nextscale pack`"
    else:
        yield from _format_fractions(packs.metadata["components"])
        validation = load_record(storage, Tables.PACKS.of(mixture.validation_name))
        for record in filter(None, (packs, validation)):
            yield f"{count_of(record.num_rows, 'packs')} in {record.table}"
        yield from mix_warnings(storage, packs.table)
    for component in mixture.components:
        if component.tokens:
            yield f"note: component {component.name} has no `recipe`, so its dataset is not shown"

    for dataset, recipe in recipes.items():
        yield ""
        if dataset in curated:
            yield from stats_lines(recipe, exact=exact)
        else:
            yield f"note: dataset {dataset} is not curated yet: run `nextscale pack`"


def _load_datasets(mixture: Mixture, folder: Path) -> dict[str, Recipe]:
    """Return the components' own recipes by dataset, because components may share one."""
    recipes = {}
    for component in mixture.components:
        if component.recipe:
            with prefix_errors(f"component {component.name}"):
                recipe = load_dataset_recipe(mixture, recipe_path(component.recipe, folder))
            recipes[recipe.dataset] = recipe
    return recipes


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
