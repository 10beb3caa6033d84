"""``nextscale estimate MIXTURE``: the estimates of a mixture's datasets, and their total."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from nextscale.infra.errors import ConfigError, prefix_errors
from nextscale.infra.tables.accounting import Prices
from nextscale.infra.tables.names import Tables
from nextscale.pipelines.mixtures.checks import load_recipes
from nextscale.pipelines.mixtures.components import distinct_datasets
from nextscale.pipelines.mixtures.recipe import Mixture
from nextscale.pipelines.run import open_session
from nextscale.tools.estimate.estimate import (
    COLUMNS,
    NO_UNIT,
    ROW_COUNTS,
    ZERO,
    PhaseEstimate,
    estimate_lines,
    format_range,
    measure_recipe,
    sum_prices,
    unit_prices,
)


def estimate_mixture(
    mixture: Mixture,
    folder: Path,
    rows: int | None = None,
    seed: int = 0,
    ray_address: str | None = None,
    num_cpus: int | None = None,
) -> Iterator[str]:
    """Yield the estimate of each dataset with the mixture's levels and tokenizer, and the total.

    ``folder`` contains the mixture's file. The other arguments and the errors are those of
    `estimate_recipe`, and ``rows`` applies to each dataset.
    """
    by_component, later_recipes = load_recipes(mixture, folder)
    recipes = distinct_datasets(by_component)
    recipes += (replace(recipe, tokenize=None) for recipe in later_recipes)  # They are not packed.
    if not recipes:
        raise ConfigError(
            f"all components of {mixture.name} name existing `tokens`, so there is nothing to "
            "estimate: run `nextscale pack`"
        )

    counted: dict[tuple[str, int | None], PhaseEstimate] = {}
    price = ZERO
    printed_notes: set[str] = set()
    with open_session(recipes, ray_address, num_cpus):
        for recipe in recipes:
            with prefix_errors(f"dataset {recipe.dataset}"):
                phases, notes = measure_recipe(recipe, rows, seed, ray_address, num_cpus)
            prices = unit_prices(recipe)
            yield f"dataset {recipe.dataset}"
            new_notes = [note for note in notes if note not in printed_notes]
            yield from estimate_lines(phases, new_notes, prices)
            yield ""
            printed_notes.update(notes)

            for phase in phases:
                # Recipes share the tables with the same name, but each level has its own documents.
                key = phase.table, recipe.level if Tables.DOCUMENTS.includes(phase.table) else None
                if key not in counted:
                    counted[key] = phase
                    price = price + sum_prices([phase], prices)

    yield f"mixture {mixture.name}, with shared tables counted once"
    yield from _total_lines(list(counted.values()))
    unpriced = [recipe.dataset for recipe in recipes if recipe.prices == Prices()]
    if price.any() and unpriced:
        yield f"price: unknown, because {unpriced[0]} has no `prices`: add them to the mixture"
    elif price.any():
        yield f"price: {format_range(price, NO_UNIT)}"
    yield (
        "note: this covers the tokens of all kept samples, but not the packs. A run only builds "
        "and tokenizes the documents that it packs"
    )


def _total_lines(phases: Sequence[PhaseEstimate]) -> Iterator[str]:
    """Yield a line for each resource that any of the phases uses."""
    for heading, (name, units) in COLUMNS.items():
        total = sum((getattr(phase, name) for phase in phases), ZERO)
        if name not in ROW_COUNTS and total.any():
            yield f"{heading}: {format_range(total, units)}"
