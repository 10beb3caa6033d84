"""Merge the small parts of a dataset that has grown in many steps.

No row is computed again. Afterwards, the tables have the same parts as those of a dataset that was
created at once.
"""

from nextscale.infra.errors import ConfigError, ConfirmationError
from nextscale.infra.tables import leases
from nextscale.infra.tables.names import Tables
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.phases.curate.expensive_results import protect_results
from nextscale.pipelines.phases.summary.result import RunResult
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.run import Step, check, run
from nextscale.pipelines.sources.index import compact

# Samples may be created from the others.
INDEXED = (Tables.SAMPLES, Tables.VIDEOS, Tables.LINKS, Tables.ARCHIVES)


def compact_dataset(
    recipe: Recipe, ray_address: str | None = None, num_cpus: int | None = None, name: str = ""
) -> RunResult:
    """Merge the parts of all tables of a dataset. The arguments are those of `run`."""
    load_existing(
        recipe.storage, Tables.DOCUMENTS.of(recipe.dataset), "run `nextscale curate` first"
    )
    last: Step = "curate" if recipe.tokenize is None else "pack" if recipe.pack else "tokenize"
    try:
        protect_results(recipe.storage, check(recipe).outdated)  # before the parts change
    except ConfirmationError as error:
        raise ConfigError(f"{error.problem}. Run `nextscale run --until {last}` first") from None
    with leases.use_workspace(recipe.storage):
        for source in recipe.sources:
            for kind in INDEXED:
                compact(recipe.storage, source, kind.of(source.name))
    return run(recipe, last, ray_address=ray_address, num_cpus=num_cpus, name=name)
