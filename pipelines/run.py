"""A recipe from sources to trained steps: `run`.

    curate  ->  tokenize  ->  pack  ->  train

Ray starts when a phase gains from it, and ends before the training, which can then use all cores.
"""

import logging
import os
import pkgutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from typing import Literal, NamedTuple, get_args

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten, leases, versions
from nextscale.infra.tables.accounting import Account, charge_to
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord, hide_table, load_record
from nextscale.infra.user_errors import explain_errors
from nextscale.packing.cost_model import TRAINED, cost_coefficients
from nextscale.pipelines.engine.phase_spec import check_weights
from nextscale.pipelines.engine.pool import SPENT
from nextscale.pipelines.engine.session import WAIT_S, count_workers, lazy_session
from nextscale.pipelines.engine.status import Comparison, compare_tables
from nextscale.pipelines.engine.table import Table, TableAction, materialize
from nextscale.pipelines.phases.calibrate_tokenizer import calibrate_tokenizer, check_calibration
from nextscale.pipelines.phases.curate.blocked import require_no_copies
from nextscale.pipelines.phases.curate.endpoints import (
    check_endpoints,
    prepare_models,
    wait_for_engines,
)
from nextscale.pipelines.phases.curate.expensive_results import protect_results
from nextscale.pipelines.phases.curate.flow import Pipeline
from nextscale.pipelines.phases.pack.held_out import held_out_table, validation_packs
from nextscale.pipelines.phases.pack.noise_variants import vocabulary_of
from nextscale.pipelines.phases.pack.spec import PackComponent, count_text_ids
from nextscale.pipelines.phases.pack.write_packs import PackTable
from nextscale.pipelines.phases.summary.funnel import funnel
from nextscale.pipelines.phases.summary.rejections import loss_lines
from nextscale.pipelines.phases.summary.result import RunResult
from nextscale.pipelines.phases.summary.subset import save_summary
from nextscale.pipelines.phases.tokenize import note_demonstration_codes, token_phases
from nextscale.pipelines.phases.train.train import train_config, train_packs
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.sources.index import Listings, list_sources

logger = logging.getLogger(__name__)

Step = Literal["curate", "tokenize", "pack", "train"]
STEPS: tuple[Step, ...] = get_args(Step)


class RunPlan(NamedTuple):
    """What is known before a run starts."""

    listings: Listings  # the files of the sources
    outdated: list[Comparison]  # the tables that it may compute, without the packs


def run(
    recipe: Recipe | str | os.PathLike[str],
    until: Step | None = None,
    *,
    ray_address: str | None = None,
    num_cpus: int | None = None,
    yes: bool = False,
    name: str = "",
) -> RunResult:
    """Update the tables of a recipe, and return its funnel, tables and packs.

    Tables that are up to date are skipped, and an interrupted run resumes. Progress goes to the
    logger ``nextscale`` at the level INFO.

    Args:
        recipe: a YAML file, the name of a built-in recipe, or a `Recipe`.
        until: the last step. By default, all steps run for which the recipe has a section.
        ray_address: a Ray cluster to join, "auto" or host:port. If this process has a Ray session
            already, it is used and left open. Otherwise, one starts on this machine when there is
            enough work.
        num_cpus: CPUs of a session on this machine. Default: all.
        yes: whether to repeat expensive work if its parameters have changed.
        name: the recipe's name in the view ``runs``. Default: the name of the dataset.

    Raises:
        ConfigError: before any work, for a mistake in the recipe or its sources.
        ConfirmationError: before any work, if the run needs ``yes``.
        NextscaleError: the base class of these, and of errors of stores and custom operators.
    """
    recipe = load_recipe(recipe)
    steps = _steps(recipe, until)
    with explain_errors():
        plan = check(recipe, "tokenize" in steps)
        train_config(recipe)
        if not yes:
            protect_results(recipe.storage, plan.outdated)
        with open_run(recipe, name, ray_address, num_cpus) as confirm_lease:
            require_pools(recipe, plan.outdated, curate_only="tokenize" not in steps)
            tables = _update_tables(recipe, steps, plan.listings, confirm_lease, name)
        versions.remove_expired(recipe.storage, tables)
        packs = tables.get(Tables.PACKS.of(recipe.tokens_name))
        if packs is not None:
            note_demonstration_codes([recipe])
        if "train" in steps and packs is not None:
            train_packs(recipe, packs)
        log_losses(recipe)
        return RunResult(
            dataset=recipe.dataset,
            workspace=recipe.storage.root,
            funnel=dict(funnel(recipe.storage, recipe.dataset)),
            tables={table: record.num_rows for table, record in tables.items()},
            packs=None if packs is None else recipe.storage.path(packs.table),
        )


def _steps(recipe: Recipe, until: Step | None) -> tuple[Step, ...]:
    """Return the steps to run. Raises ConfigError if the recipe does not reach ``until``."""
    if until not in (None, *STEPS):
        raise ConfigError(f"until is {until!r}: choose one of {', '.join(STEPS)}")
    steps = STEPS if until is None else STEPS[: STEPS.index(until) + 1]
    missing = next((step for step in steps[1:] if getattr(recipe, step) is None), None)
    if missing is None:
        return steps
    if until is not None:
        raise ConfigError(f"the recipe does not have a `{missing}` section: add it")
    return steps[: steps.index(missing)]


def _update_tables(
    recipe: Recipe,
    steps: Sequence[Step],
    listings: Listings,
    confirm_lease: Callable[[], None],
    name: str,
) -> dict[str, TableRecord]:
    """Update the tables of these steps, and return their records by name."""
    tables: dict[str, TableRecord] = {}

    def update(storage: Storage, table: Table) -> TableRecord:
        confirm_lease()
        tables[table.table] = materialize(storage, table)
        return tables[table.table]

    earlier = load_record(recipe.storage, Tables.DOCUMENTS.of(recipe.dataset))
    documents = curate(recipe, update, listings)
    if "tokenize" in steps and documents != earlier:
        # Files may have changed while they were read.
        current = list_sources(recipe.sources)
        documents = documents if current == listings else curate(recipe, update, current)
    require_no_copies(recipe, name)
    update_held_out(recipe, documents, update)
    # If no document is left, those in existing packs are outdated.
    has_packs = load_record(recipe.storage, Tables.PACKS.of(recipe.tokens_name)) is not None
    if "tokenize" in steps and (has_packs or documents.num_failed < documents.num_rows):
        check_calibration(recipe, documents)
        calibrate_tokenizer(recipe, documents)
        tokens = [update(recipe.storage, phase) for phase in token_phases(recipe, documents)]
        if "pack" in steps:
            update_packs(recipe, tokens, update)
    return tables


def update_held_out(recipe: Recipe, documents: TableRecord, run: TableAction) -> None:
    """Select the held-out samples. Call this whenever the documents have changed."""
    if not recipe.hold_out:
        # Mixtures would still apply it.
        hide_table(recipe.storage, Tables.HELD_OUT.of(recipe.dataset))
    elif documents.num_failed < documents.num_rows:
        run(recipe.storage, held_out_table(recipe))


def update_packs(recipe: Recipe, tokens: Sequence[TableRecord], run: TableAction) -> None:
    """Update the training packs, and those of the held-out samples."""
    packs = pack_table(recipe, *tokens)
    run(recipe.storage, packs)
    if recipe.hold_out:
        run(recipe.storage, validation_packs(recipe.validation_name, packs))
    else:  # Earlier validation packs contain documents that are now trained on.
        hide_table(recipe.storage, Tables.PACKS.of(recipe.validation_name))


def open_session(
    recipes: Sequence[Recipe], ray_address: str | None, num_cpus: int | None
) -> AbstractContextManager[None]:
    """Return a `lazy_session` whose workers have the keys and the custom code of the recipes."""
    secrets = tuple(dict.fromkeys(name for recipe in recipes for name in recipe.secrets))
    modules = tuple(dict.fromkeys(module for recipe in recipes for module in recipe.modules))
    wait_s = max((recipe.cluster.wait_s for recipe in recipes), default=WAIT_S)
    return lazy_session(ray_address, num_cpus, secrets, modules, wait_s)


@contextmanager
def open_run(
    recipe: Recipe, name: str, ray_address: str | None, num_cpus: int | None
) -> Iterator[Callable[[], None]]:
    """Run the block with a lease of the workspace and a session, and then update the views.

    Yields the function of `leases.hold`. The block must update all tables up to the documents.
    """
    storage = recipe.storage
    with (
        leases.use_workspace(storage) as confirm_lease,
        charge_to(Account(name or recipe.dataset, recipe.dataset, recipe.prices)),
    ):
        forgotten.require_finished(storage)  # after the lease, which waits for a running removal
        with open_session([recipe], ray_address, num_cpus):
            versions.save_keep_days(storage, recipe.dataset, recipe.keep_versions_days)
            try:
                yield confirm_lease
            except ConfigError:  # such as outdated packs, after the decisions have changed
                if storage.exists("catalog.sql"):
                    confirm_lease()
                    catalog.write_catalog(storage)
                raise
            if not recipe.caption_rules:  # `results` would still apply them
                hide_table(storage, Tables.CAPTION_DECISIONS.of(recipe.dataset))
            save_summary(storage, recipe.dataset)
        storage.remove(f"{SPENT}/{recipe.dataset}")  # the next run has the full budget
        catalog.write_catalog(storage)


def log_losses(recipe: Recipe) -> None:
    """Log how many samples were kept, and warn if most were lost."""
    summary, *losses = loss_lines(recipe)
    logger.info(summary)
    for line in losses:
        logger.warning(line)


def pipeline_of(recipe: Recipe) -> Pipeline[Recipe]:
    """Return the pipeline for the recipe's kind of media."""
    pipeline: Pipeline[Recipe] = pkgutil.resolve_name(recipe.modality.pipeline)
    return pipeline


def check(recipe: Recipe, with_tokens: bool = True) -> RunPlan:
    """Check everything that can be known before work starts. Raises ConfigError."""
    pipeline = pipeline_of(recipe)
    pipeline.check_rules(recipe)
    if with_tokens and recipe.tokenize is not None:  # only then, because it may download weights
        check_weights([recipe.tokenize.operator])
    listings = pipeline.check_inputs(recipe)
    outdated = outdated_tables(recipe, listings, with_tokens)
    check_endpoints(recipe, outdated)
    return RunPlan(listings, outdated)


def curate(
    recipe: Recipe, run: TableAction = materialize, listings: Listings | None = None
) -> TableRecord:
    """Update all tables up to the documents, and return the record of the documents."""
    return pipeline_of(recipe).curate(recipe, run, listings)


def compare_recipe(
    recipe: Recipe, listings: Listings | None = None, with_tokens: bool = True
) -> list[Comparison]:
    """Compare the tables up to the documents or tokens with their stored versions, in order."""

    def pipeline(compare: TableAction) -> None:
        documents = curate(recipe, compare, listings)
        if with_tokens and recipe.tokenize is not None:
            for phase in token_phases(recipe, documents):
                compare(recipe.storage, phase)

    return compare_tables(pipeline)


def outdated_tables(
    recipe: Recipe, listings: Listings | None = None, with_tokens: bool = True
) -> list[Comparison]:
    """Return the tables of `compare_recipe` that a run may compute."""
    return [table for table in compare_recipe(recipe, listings, with_tokens) if table.is_outdated]


def require_pools(
    recipe: Recipe, outdated: Sequence[Comparison], curate_only: bool = False
) -> None:
    """Wait until a worker of each pool fits into the session, and prepare the needed models.

    Raises ConfigError if the nodes do not join in time, or a model cannot be used.
    """
    for place, pool in recipe.pools(curate_only).items():
        count_workers(f"{place}.pool", pool.workers, pool.num_cpus, pool.num_gpus or 0)
    wait_for_engines(recipe, outdated)
    prepare_models(outdated)


def pack_table(recipe: Recipe, tokens: TableRecord, *noise_variants: TableRecord) -> PackTable:
    """Return the packs of a dataset, balanced for the recipe's cost model."""
    pack = recipe.pack
    assert pack is not None
    vocabulary = vocabulary_of(tokens)
    shape = None
    if pack.cost_model == TRAINED:
        settings = train_config(recipe)
        assert settings is not None  # the recipe was checked
        if settings.initialise_from is not None:
            from nextscale.trainer.pretrained import with_initial_shape  # imports torch

            settings = with_initial_shape(settings)
        if settings.restrict_text_vocabulary:
            vocabulary = replace(vocabulary, text_size=count_text_ids(recipe.storage, tokens))
        shape = settings.model.shape(vocabulary)
    coefficients = cost_coefficients(
        pack.cost_model, vocabulary.code_rows, pack.checkpointing, shape
    )
    tables = ["decisions", *(["caption_decisions"] if recipe.caption_rules else [])]
    records = (load_record(recipe.storage, f"{table}/{recipe.dataset}") for table in tables)
    decisions = tuple(record for record in records if record is not None)
    name = recipe.tokens_name
    held = load_record(recipe.storage, Tables.HELD_OUT.of(recipe.dataset))
    held_out = (held,) if held is not None and recipe.hold_out else ()
    component = PackComponent(
        name, tokens, noise_variants, decisions, pack.repeats, held_out=held_out
    )
    return PackTable(
        name,
        (component,),
        pack.packing,
        coefficients,
        pack.slicing,
        tokenizer=recipe.tokenizer,
        append=pack.mode == "append",
        outdated=pack.outdated,
    )
