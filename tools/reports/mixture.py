"""What `nextscale pack` and `nextscale stats` print for a mixture."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from nextscale.infra.errors import ConfigError, prefix_errors
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import TAG_MARK, Tables
from nextscale.infra.tables.records import load_record
from nextscale.infra.wording import count_of
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.mixtures.components import MixResult
from nextscale.pipelines.mixtures.recipe import Mixture, load_dataset_recipe
from nextscale.pipelines.mixtures.removals import format_removals
from nextscale.pipelines.recipes.built_in import recipe_path
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.summary.funnel import STALE, funnel, summary_lines
from nextscale.pipelines.summary.mix import mix_warnings
from nextscale.tools.reports.outdated_packs import find_outdated
from nextscale.tools.reports.screen import MAX_LINES, Block, fit_blocks
from nextscale.tools.reports.stats import stats_lines

_FOOTER = "--full adds the funnel, the scores and the topics of each dataset."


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


def mixture_stats_lines(
    mixture: Mixture, folder: Path, exact: bool = False, *, full: bool = False
) -> Iterator[str]:
    """Yield the token fractions of a mixture's packs, and then a line for each dataset.

    ``folder`` contains the mixture's file. With ``full``, each dataset gets its `stats_lines`.
    Raises ConfigError if none of the mixture's tables exist.
    """
    storage = mixture.storage
    recipes = _load_datasets(mixture, folder)
    curated = [name for name in recipes if load_record(storage, Tables.DECISIONS.of(name))]
    packs = load_record(storage, mixture.packs_table)
    if packs is None and not curated:
        raise ConfigError(
            f"{storage.path()} has no tables of the mixture {mixture.name}: run `nextscale pack`"
        )

    tag = f"{TAG_MARK}{mixture.as_of}" if mixture.as_of else ""
    blocks = [Block([f"mixture {mixture.name}{tag} in {storage.path()}", ""])]
    notes = []
    if packs is None:
        notes.append("note: the mixture has no packs yet: run `nextscale pack`")
    else:
        blocks.append(Block(list(_format_fractions(packs.metadata["components"])), min_lines=10))
        validation = load_record(storage, Tables.PACKS.of(mixture.validation_name))
        for record in filter(None, (packs, validation)):
            notes.append(f"{count_of(record.num_rows, 'packs')} in {record.table}{tag}")
        if outdated := find_outdated(storage, packs, mixture.packs_table):
            notes.append(
                f"note: {packs.table} is outdated: {outdated.reason}. Run `nextscale pack`"
            )
        notes += mix_warnings(storage, packs.table)
    for component in mixture.components:
        if component.tokens:
            notes.append(
                f"note: component {component.name} has no `recipe`, so its dataset is not shown"
            )
    for dataset, recipe in recipes.items():
        if dataset not in curated:
            notes.append(f"note: dataset {dataset} is not curated yet: run `nextscale pack`")
        elif snapshot.decided(storage, dataset, recipe.sources, current=recipe.decide).stale:
            notes.append(f"note: the decisions of {dataset} are outdated: run `nextscale pack`")
    blocks.append(Block(notes, min_lines=5))

    if full:
        for name in curated:
            lines = stats_lines(recipes[name], exact, full=True)
            # The notes above propose the mixture's command instead of the dataset's.
            blocks.append(Block(["", *(line for line in lines if line != STALE)]))
    elif curated:
        table = _dataset_table([recipes[name] for name in curated])
        blocks.append(Block(["", *table], min_lines=10, last_lines=["", _FOOTER]))
    yield from fit_blocks(blocks, None if full else MAX_LINES)


def _dataset_table(recipes: Sequence[Recipe]) -> list[str]:
    """Format a line for each dataset, with the reasons that cost it the most samples."""
    counts = {recipe.dataset: dict(funnel(recipe.storage, recipe.dataset)) for recipe in recipes}
    return summary_lines("dataset", counts)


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
    """Yield the lines of a table with each component's asked and packed fraction of tokens."""
    names = [component["name"] for component in components]
    width = max(len(name) for name in ["component", *names])
    yield (
        f"{'component':<{width}} {'tokens':>17} {'asked':>8} {'packed':>8} {'max. dev.':>9} "
        f"{'epochs':>8}"
    )
    for component in components:
        yield (
            f"{component['name']:<{width}} {component['num_tokens']:>17,} "
            f"{component['quota']:>8.2%} {component['share']:>8.2%} {component['deviation']:>9.2%} "
            f"{component['epochs']:>8.2f}"
        )
