"""``nextscale compare EXPERIMENT``: compare variants of a recipe by the models that they train.

    union of the variants -> packs of each variant and seed -> trainings -> verdicts

All models are trained on the same number of tokens, and measured on the same held-out samples.
The trainings always run on Ray, because each needs its own process.
"""

import logging
import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from nextscale.infra.config import Overrides
from nextscale.infra.errors import ConfigError, NextscaleError, prefix_errors
from nextscale.infra.tables.accounting import USES
from nextscale.infra.user_errors import explain_errors
from nextscale.lab.compare.arms import make_arms, write_packs, write_validation_packs
from nextscale.lab.compare.experiment import Experiment
from nextscale.lab.compare.page import write_page
from nextscale.lab.compare.results import ExperimentResults
from nextscale.lab.compare.trainings import (
    HeldOut,
    Training,
    TrainingResult,
    plan_training,
    read_reference,
    run_training,
    time_step,
)
from nextscale.lab.compare.union import Union, find_unions, select_documents
from nextscale.lab.compare.variants import Variant, load_experiment
from nextscale.pipelines.checks.columns import check_rules
from nextscale.pipelines.engine.progress import MAX_SILENCE_S, Progress, clock
from nextscale.pipelines.engine.session import count_workers, default_gpus, start_ray
from nextscale.pipelines.engine.tasks import as_ray_task
from nextscale.pipelines.plan.changes import approve
from nextscale.pipelines.plan.redone import plan_new_settings
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.run import check, open_dataset_run, open_session, require_pools, run

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class _Workers:
    """The resources of each training, and how many trainings fit into the session."""

    num_cpus: int
    num_gpus: float
    count: int

    def submit(self, work: Callable[..., Any], *arguments: Any) -> Any:
        """Start ``work(*arguments)`` as a Ray task, and return its object reference."""
        return as_ray_task(work, self.num_cpus, self.num_gpus)(*arguments)

    def used(self, seconds: float) -> dict[str, float]:
        """Return the CPU and GPU seconds that trainings of this total duration reserve."""
        reserved = {"reserved_cpu_s": seconds * self.num_cpus, "gpu_s": seconds * self.num_gpus}
        return dict.fromkeys(USES, 0.0) | reserved


def compare(
    experiment: str | Path,
    overrides: Overrides = (),
    *,
    ray_address: str | None = None,
    num_cpus: int | None = None,
    yes: bool = False,
    dry_run: bool = False,
) -> ExperimentResults | None:
    """Train a model for each recipe variant and seed, and write the verdicts as tables and a page.

    Trainings that already have a result are not repeated.

    Args:
        experiment: The experiment's YAML file.
        overrides: Settings that replace values in the file.
        ray_address: The address of a Ray cluster, as in `nextscale.run`.
        num_cpus: The number of local CPUs to use, as in `nextscale.run`.
        yes: Whether expensive stored results may be recomputed without confirmation.
        dry_run: Whether to stop after preparing the data and estimating the cost.

    Returns:
        The results, or None for a dry run.

    Raises:
        ConfigError: Before any training, if the settings are invalid.
    """
    settings, variants = load_experiment(experiment, overrides)
    # A union is a dataset that is curated once for several variants.
    unions = find_unions(settings.name, variants)
    started = time.time()
    with explain_errors(), _prepare_run(settings, variants, unions, ray_address, num_cpus, yes=yes):
        selections = select_documents(settings.name, unions, yes=yes)
        # An arm is a variant, or a random subset as its control. Each is trained once per seed.
        arms = make_arms(settings, [selections[variant.name] for variant in variants])
        recipe = unions[0].recipe
        baseline = arms[0]
        held_out = HeldOut(recipe, write_validation_packs(baseline, recipe.dataset))

        trainings = []
        for seed in range(settings.seeds):
            for arm in arms:
                packs = write_packs(settings, arm, seed)
                trainings.append(plan_training(settings, arm, seed, packs, baseline, held_out))
        usage = _train_all(settings, trainings, held_out, dry_run=dry_run)
        if dry_run:
            return None

        runs: dict[str, list[tuple[Training, TrainingResult]]] = {arm.name: [] for arm in arms}
        measures: list[str] = []
        for training in trainings:
            result = TrainingResult(**recipe.storage.read_json(training.result))
            runs[training.arm.name].append((training, result))
            measures.extend(result.measures)
        _check_measure(settings, measures)

        comparison = ExperimentResults(settings, held_out, arms, runs)
        comparison.write_tables(started, usage)
        page = write_page(comparison)
        logger.info(f"  the page is {page}")
    return comparison


@contextmanager
def _prepare_run(
    experiment: Experiment,
    variants: Sequence[Variant],
    unions: Sequence[Union],
    ray_address: str | None,
    num_cpus: int | None,
    *,
    yes: bool,
) -> Iterator[None]:
    """Validate all recipes, tokenize the mixed-in datasets, and hold a run open for the block.

    ``unions`` are the datasets that are actually curated, each for a group of variants. Unless
    ``yes`` is set, this refuses to start if expensive stored results would be recomputed.
    """
    first_recipe = unions[0].recipe
    mixed_in_recipes: dict[str, Recipe] = {}
    for variant in variants:
        mixed_in_recipes |= {recipe.dataset: recipe for recipe, _ in variant.mixed}
        with prefix_errors(f"variant `{variant.name}`"):
            check_rules(variant.recipe)

    outdated_tables = []
    union_recipes = [union.recipe for union in unions]
    for recipe in (*union_recipes, *mixed_in_recipes.values()):
        outdated_tables += check(recipe).outdated
    approve(list(plan_new_settings(first_recipe.storage, outdated_tables)), yes=yes)

    logger.info(
        f"  {len(variants)} variants x {experiment.seeds} seeds x {experiment.tokens:,} tokens, "
        "and a random subset for each variant that removes data"
    )
    recipes = [variant.recipe for variant in variants] + list(mixed_in_recipes.values())
    with open_session(recipes, ray_address, num_cpus):
        for recipe in mixed_in_recipes.values():
            run(recipe, "tokenize", yes=yes)
        with open_dataset_run(first_recipe, experiment.name, ray_address, num_cpus):
            require_pools(variants[0].recipe, outdated_tables)
            yield


def _train_all(
    experiment: Experiment, trainings: Sequence[Training], held_out: HeldOut, *, dry_run: bool
) -> dict[str, float]:
    """Run the trainings that have no result yet, and return their resource usage and cost.

    The time and cost are estimated and logged first, and a dry run stops there.
    """
    storage = held_out.recipe.storage
    prices = held_out.recipe.prices
    # Identical trainings have the same result file, and run only once.
    by_result_file = {
        training.result: training for training in trainings if not storage.exists(training.result)
    }
    pending = list(by_result_file.values())
    if not pending:
        logger.info(f"  all {len(trainings)} training runs are up to date")
        return {}

    start_ray()  # Each training needs its own process.
    num_gpus = default_gpus() if experiment.num_gpus is None else experiment.num_gpus
    reserved_cpus = 0 if num_gpus else experiment.num_cpus
    num_workers = count_workers("a training", len(pending), reserved_cpus, num_gpus)
    workers = _Workers(experiment.num_cpus, num_gpus, num_workers)

    # One task embeds the held-out images, while others time a few training steps.
    reference_task = workers.submit(read_reference, held_out)
    # A pending training whose model already exists only needs its evaluation.
    untrained = [training for training in pending if not _has_model(held_out, training)]
    seconds = _estimate_seconds(untrained, workers)
    reference = _task_result(reference_task)
    _check_measure(experiment, reference.measures)

    used = workers.used(seconds)
    wall_clock_s = seconds / len(pending) * math.ceil(len(pending) / num_workers)
    cost = f", cost {prices.cost(used):,.2f}" if prices.cost(used) else ""
    logger.info(
        f"  {len(pending)} of {len(trainings)} training runs are new: about "
        f"{clock(wall_clock_s)} on {num_workers} workers, without "
        f"their evaluation ({used['reserved_cpu_s'] / 3600:.2f} CPU hours, "
        f"{used['gpu_s'] / 3600:.2f} GPU hours{cost})"
    )
    if dry_run:
        return {}

    _wait_for_all(
        [workers.submit(run_training, training, held_out, reference) for training in pending]
    )
    results = [TrainingResult(**storage.read_json(training.result)) for training in pending]
    used = workers.used(sum(result.duration_s for result in results))
    return used | {"cpu_s": sum(result.cpu_s for result in results), "cost": prices.cost(used)}


def _has_model(held_out: HeldOut, training: Training) -> bool:
    """Return whether a training's model has been exported, so that it only needs evaluating."""
    return held_out.recipe.storage.exists(f"{training.folder}/model/config.json")


def _estimate_seconds(trainings: Sequence[Training], workers: _Workers) -> float:
    """Estimate the summed duration of trainings by timing a few steps of each distinct setup."""

    def setup_of(training: Training) -> tuple[object, ...]:
        """Return the settings that determine the duration of a step."""
        config = training.config
        pack_size = training.packs.metadata["token_cap"]
        return config.model, config.initialise_from, config.micro_batches, pack_size

    configs = {setup_of(training): training.config for training in trainings}
    timings = {setup: workers.submit(time_step, config) for setup, config in configs.items()}
    durations_s = [
        training.config.steps * _task_result(timings[setup_of(training)]) for training in trainings
    ]
    return float(sum(durations_s))


def _check_measure(experiment: Experiment, known: Sequence[str]) -> None:
    """Raise ConfigError if `measure` or `minimise` names a measure that is not ``known``.

    Nothing is checked if ``known`` is empty, as when all trainings have diverged.
    """
    named = [("measure is", experiment.measure)]
    named += [("minimise has", name) for name in experiment.minimise]
    for place, name in named:
        if known and name not in known:
            raise ConfigError(f"{place} {name}: choose one of {', '.join(sorted(set(known)))}")


def _wait_for_all(tasks: list[Any]) -> None:
    """Wait for all trainings, and only then raise an error, so that it does not stop the others."""
    import ray

    progress = Progress("training runs", len(tasks), "models")
    running = tasks
    while running:
        finished, running = ray.wait(running, timeout=MAX_SILENCE_S)
        if finished:
            progress.add(len(finished))
        progress.remind()
    progress.close()

    for task in tasks:
        _task_result(task)  # This raises the error of a failed training.


def _task_result(task: Any) -> Any:
    """Return the result of a task. A user's mistake is raised without Ray's traceback."""
    import ray

    try:
        return ray.get(task)
    except ray.exceptions.RayTaskError as error:
        if isinstance(error.cause, NextscaleError):
            raise error.cause from None
        raise
