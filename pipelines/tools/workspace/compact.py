"""Merge the small parts of a dataset that has grown incrementally.

No row is recomputed. Afterwards, the tables have the same parts as if the dataset had been created
in a single run.
"""

from nextscale.infra.errors import ConfigError, ConfirmationError
from nextscale.infra.tables import leases
from nextscale.infra.tables.names import Tables
from nextscale.pipelines.checks.expensive_results import protect_results
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.run import check, run
from nextscale.pipelines.sources.index import compact
from nextscale.pipelines.stages.context import Step
from nextscale.pipelines.summary.result import RunResult


def compact_dataset(
    recipe: Recipe, ray_address: str | None = None, num_cpus: int | None = None, name: str = ""
) -> RunResult:
    """Merge the small parts of all tables of a dataset, and return the result of the run.

    Args:
        recipe: The dataset's recipe.
        ray_address: The address of a Ray cluster to run on. By default, this machine is used.
        num_cpus: The number of CPUs to use on this machine.
        name: The recipe's file or name, as for `run`.

    Raises:
        ConfigError: The dataset was never curated, or a run would discard expensive results.
    """
    # This only checks that the dataset has been curated.
    load_existing(
        recipe.storage, Tables.DOCUMENTS.of(recipe.dataset), "run `nextscale curate` first"
    )
    last_step: Step
    if recipe.tokenize is None:
        last_step = "curate"
    elif recipe.pack is None:
        last_step = "tokenize"
    else:
        last_step = "pack"

    # The run would check this, too, but only after the parts have changed.
    try:
        protect_results(recipe.storage, check(recipe).outdated)
    except ConfirmationError as error:
        raise ConfigError(
            f"{error.problem}. Run `nextscale run --until {last_step}` first"
        ) from None

    # Only the tables that index a source are merged here. `run` then updates the later tables.
    with leases.use_workspace(recipe.storage):
        for source in recipe.sources:
            for kind in (recipe.index_kind(source), Tables.ARCHIVES):
                compact(recipe.storage, source, kind.of(source.name))
    return run(recipe, last_step, ray_address=ray_address, num_cpus=num_cpus, name=name)
