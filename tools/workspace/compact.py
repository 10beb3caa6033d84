"""Merge the small parts of a dataset that has grown incrementally, and drop needless pixels.

Afterwards, the tables have the same parts as if the dataset had been created in a single run. No
stored score or token is computed again.
"""

from nextscale.infra.errors import ConfigError, ConfirmationError
from nextscale.infra.sql import catalog
from nextscale.infra.store.part_files import SUFFIX
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import leases
from nextscale.infra.tables.migrations.upgrade import upgrade_workspace
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.versions import unfinished_work
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.plan.changes import approve
from nextscale.pipelines.plan.guard import plan_start
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.run import check, open_session, run
from nextscale.pipelines.sources.index import compact
from nextscale.pipelines.stages.context import Step
from nextscale.pipelines.summary.result import RunResult
from nextscale.tools.workspace.release_pixels import release_pixels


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
        ConfigError: The dataset was never curated, or expensive results or the work of another
            recipe's stopped run would be discarded.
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

    try:
        # The run would check this, too, but only after the parts have changed.
        listings, comparisons = check(recipe)
        approve(
            plan_start(recipe, comparisons, listings, with_packs=last_step == "pack"), yes=False
        )
        with open_session([recipe], ray_address, num_cpus):
            upgrade_workspace(recipe.storage, parallel_map)
            # A stopped run finds its work by the names of the parts, which compaction changes.
            if _find_stopped_table(recipe.storage):
                run(recipe, last_step, name=name)
            _compact_sources(recipe)
            result = run(recipe, last_step, name=name)
            return run(recipe, last_step, name=name) if release_pixels(recipe) else result
    except ConfirmationError as error:
        raise ConfigError(
            f"{error.problem}. Run `nextscale run --until {last_step}` first"
        ) from None


def _compact_sources(recipe: Recipe) -> None:
    """Merge the parts of the tables that index a source. A run then updates the later tables."""
    table = _find_stopped_table(recipe.storage)
    if table:
        raise ConfigError(
            f"compaction would discard the work of a stopped run in {table}: finish that run, "
            "or remove its work with `nextscale workspace gc --days 0`"
        )
    with leases.use_workspace(recipe.storage):
        for source in recipe.sources:
            for kind in (recipe.index_kind(source), Tables.ARCHIVES):
                compact(recipe.storage, source, kind.of(source.name))


def _find_stopped_table(storage: Storage) -> str | None:
    """Return a table with unfinished rows that are not older than its latest version, if any."""
    for table in catalog.table_paths(storage, set(Tables) - {Tables.PACKS}):
        work = unfinished_work(storage, table)
        written_s = [unix_s for path, _, unix_s in work if path.endswith(SUFFIX)]
        if not written_s:
            continue
        record = f"{table}/_table.json"
        finished_s = [unix_s for path, _, unix_s in storage.ages(table) if path == record]
        if max(written_s) >= max(finished_s, default=0):
            return table
    return None
