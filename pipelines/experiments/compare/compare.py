"""``nextscale compare EXPERIMENT``: compare variants of a recipe by the models that they train.

    union of the variants -> packs of each variant and seed -> trainings -> verdicts

All models are trained on the same number of tokens, and measured on the same held-out samples.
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
from nextscale.infra.errors import ConfigError, NextscaleError
from nextscale.infra.store.fence import call_fenced, current_fences
from nextscale.infra.tables.accounting import USES
from nextscale.infra.user_errors import explain_errors
from nextscale.pipelines.engine.progress import MAX_SILENCE_S, Progress, clock
from nextscale.pipelines.engine.session import count_workers, default_gpus, start_ray
from nextscale.pipelines.experiments.compare.arms import (
    make_arms,
    write_packs,
    write_validation_packs,
)
from nextscale.pipelines.experiments.compare.page import write_page
from nextscale.pipelines.experiments.compare.results import ExperimentResults
from nextscale.pipelines.experiments.compare.trainings import (
    HeldOut,
    Training,
    TrainingResult,
    plan_training,
    read_reference,
    run_training,
    time_step,
)
from nextscale.pipelines.experiments.compare.union import Union, find_unions, select_documents
from nextscale.pipelines.experiments.compare.variants import Variant, load_experiment
from nextscale.pipelines.phases.curate.expensive_results import protect_results
from nextscale.pipelines.recipes.experiment import Experiment
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.run import check, open_run, open_session, pipeline_of, require_pools, run

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class _Workers:
    """The resources of each training, and how many trainings fit into the session."""

    num_cpus: int
    num_gpus: float
    count: int

    def submit(self, work: Callable[..., Any], *arguments: Any) -> Any:
        import ray

        task = ray.remote(call_fenced).options(num_cpus=self.num_cpus, num_gpus=self.num_gpus)
        return task.remote(current_fences(), work, *arguments)

    def used(self, seconds: float) -> dict[str, float]:
        """Return what trainings of this total duration reserve."""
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
    """Run the missing trainings of an experiment's file, and write its tables and its page.

    ``dry_run`` stops before the trainings, and returns None. The other arguments are those of
    `nextscale.run`. Raises ConfigError before any training.
    """
    settings, variants = load_experiment(experiment, overrides)
    unions, started = find_unions(settings.name, variants), time.time()
    with explain_errors(), _prepare_run(settings, variants, unions, ray_address, num_cpus, yes):
        selections = select_documents(settings.name, unions)
        arms = make_arms(settings, [selections[variant.name] for variant in variants])
        recipe = unions[0].recipe
        held_out = HeldOut(recipe, write_validation_packs(arms[0], recipe.dataset))
        trainings = [
            plan_training(settings, arm, seed, write_packs(settings, arm, seed), arms[0], held_out)
            for seed in range(settings.seeds)
            for arm in arms
        ]
        work = _train_all(settings, trainings, held_out, dry_run)
        if dry_run:
            return None
        results = [(t, TrainingResult(**recipe.storage.read_json(t.result))) for t in trainings]
        runs = {arm.name: [(t, r) for t, r in results if t.arm is arm] for arm in arms}
        comparison = ExperimentResults(settings, held_out, arms, runs)
        _check_measure(settings, [name for _, result in results for name in result.measures])
        comparison.write_tables(started, work)
        logger.info(f"  the page is {write_page(comparison)}")
    return comparison


@contextmanager
def _prepare_run(
    experiment: Experiment,
    variants: Sequence[Variant],
    unions: Sequence[Union],
    ray_address: str | None,
    num_cpus: int | None,
    yes: bool,
) -> Iterator[None]:
    """Check all recipes, tokenize those of ``mix``, and run the block as `run.open_run` does."""
    first, outdated = unions[0].recipe, []
    mixed = {recipe.dataset: recipe for variant in variants for recipe, _ in variant.mixed}
    for variant in variants:
        try:
            pipeline_of(variant.recipe).check_rules(variant.recipe)
        except ConfigError as error:
            raise ConfigError(f"variant `{variant.name}`: {error}") from None
    for recipe in (*(union.recipe for union in unions), *mixed.values()):
        outdated += check(recipe).outdated
    if not yes:
        protect_results(first.storage, outdated)
    logger.info(
        f"  {len(variants)} variants x {experiment.seeds} seeds x {experiment.tokens:,} tokens, "
        "and a random subset for each variant that removes data"
    )
    recipes: list[Recipe] = [*(variant.recipe for variant in variants), *mixed.values()]
    with open_session(recipes, ray_address, num_cpus):
        for recipe in mixed.values():
            run(recipe, "tokenize", yes=True)
        with open_run(first, experiment.name, ray_address, num_cpus):
            require_pools(variants[0].recipe, outdated)
            yield


def _train_all(
    experiment: Experiment, trainings: Sequence[Training], held_out: HeldOut, dry_run: bool
) -> dict[str, float]:
    """Estimate and run the trainings that have no result, and return what they have used."""
    storage, prices = held_out.recipe.storage, held_out.recipe.prices
    new = list({t.result: t for t in trainings if not storage.exists(t.result)}.values())
    if not new:
        logger.info(f"  all {len(trainings)} trainings are up to date")
        return {}
    start_ray()  # each training needs a process of its own
    num_gpus = default_gpus() if experiment.num_gpus is None else experiment.num_gpus
    count = count_workers("a training", len(new), experiment.num_cpus, num_gpus)
    workers = _Workers(experiment.num_cpus, num_gpus, count)
    pending = workers.submit(read_reference, held_out)
    seconds = _estimate_seconds([t for t in new if not _has_model(held_out, t)], workers)
    reference = _get(pending)
    _check_measure(experiment, reference.measures)
    used = workers.used(seconds)
    cost = f", cost {prices.cost(used):,.2f}" if prices.cost(used) else ""
    logger.info(
        f"  {len(new)} of {len(trainings)} trainings are new: about "
        f"{clock(seconds / len(new) * math.ceil(len(new) / count))} on {count} workers, without "
        f"their evaluation ({used['reserved_cpu_s'] / 3600:.2f} CPU hours, "
        f"{used['gpu_s'] / 3600:.2f} GPU hours{cost})"
    )
    if dry_run:
        return {}
    if prices.budget is not None and prices.cost(used) > prices.budget:
        raise ConfigError(f"prices.budget is {prices.budget:g}: raise it, or lower `tokens`")
    _wait([workers.submit(run_training, training, held_out, reference) for training in new])
    results = [TrainingResult(**storage.read_json(training.result)) for training in new]
    used = workers.used(sum(result.duration_s for result in results))
    return used | {"cpu_s": sum(result.cpu_s for result in results), "cost": prices.cost(used)}


def _has_model(held_out: HeldOut, training: Training) -> bool:
    return held_out.recipe.storage.exists(f"{training.folder}/model/config.json")


def _estimate_seconds(trainings: Sequence[Training], workers: _Workers) -> float:
    """Return the total duration of trainings, from some steps of each model and size of steps."""

    def kind(training: Training) -> tuple[object, ...]:
        config, size = training.config, training.packs.metadata["token_cap"]
        return config.model, config.initialise_from, config.micro_batches, size

    examples = {kind(training): training.config for training in trainings}
    timings = {key: workers.submit(time_step, config) for key, config in examples.items()}
    return float(sum(t.config.steps * _get(timings[kind(t)]) for t in trainings))


def _check_measure(experiment: Experiment, known: Sequence[str]) -> None:
    named = [
        ("measure is", experiment.measure),
        *(("minimise has", m) for m in experiment.minimise),
    ]
    for place, name in named:
        if known and name not in known:
            raise ConfigError(f"{place} {name}: choose one of {', '.join(sorted(set(known)))}")


def _wait(tasks: list[Any]) -> None:
    """Wait for all trainings, and only then raise an error, so that it does not stop the others."""
    import ray

    progress, running = Progress("trainings", len(tasks), "models"), tasks
    while running:
        done, running = ray.wait(running, timeout=MAX_SILENCE_S)
        if done:
            progress.add(len(done))
        progress.remind()
    progress.close()
    for task in tasks:
        _get(task)


def _get(task: Any) -> Any:
    """Return the result of a task. A user's mistake is raised without Ray's traceback."""
    import ray

    try:
        return ray.get(task)
    except ray.exceptions.RayTaskError as error:
        if isinstance(error.cause, NextscaleError):
            raise error.cause from None
        raise
