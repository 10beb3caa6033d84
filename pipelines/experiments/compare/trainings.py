"""Train and measure one model. These functions run as Ray tasks, and may run again at any time.

A model is in ``train/<experiment>/<key>``. The key is a hash of the content of its packs and of its
settings, so that no other change of the experiment repeats the training.
"""

import math
import shutil
import statistics
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from nextscale.infra.errors import ConfigError
from nextscale.infra.intervals import estimate_mmd
from nextscale.infra.loaded_code import source_of
from nextscale.infra.plugins import load
from nextscale.infra.schema import digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord, canonical
from nextscale.infra.training.log import read_log
from nextscale.infra.training.trackers import EVENTS
from nextscale.packing.packs import open_packs
from nextscale.pipelines.engine.session import default_gpus
from nextscale.pipelines.experiments.compare.arms import Arm
from nextscale.pipelines.experiments.compare.variants import comparable_losses
from nextscale.pipelines.experiments.evaluate.images import Features, ImageMeasures, read_examples
from nextscale.pipelines.pages.thumbnails import thumbnail
from nextscale.pipelines.phases.train.train import train_config
from nextscale.pipelines.phases.train.trained_model import Generation, TrainedModel
from nextscale.pipelines.recipes.experiment import Experiment
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.trainer.config import TrainConfig
from nextscale.trainer.evaluate import held_out_losses, read_packed
from nextscale.trainer.export import export, is_exported
from nextscale.trainer.train import train

NUM_SHOWN = 8  # prompts on the page
_MAX_UNUSED = 0.02  # share of the packs that do not fill a step
_NUM_CHECKPOINTS = 5  # of a training: the points of its learning curve
_NUM_TIMED_STEPS = 8
_LOSS_KEYS = {
    "image_loss": ("loss", "scale", "images"),
    "text_loss": ("loss", "scale", "text"),
    "loss_rise_with_wrong_caption": ("loss_rise_with_wrong_caption", "all", ""),
}


@dataclass(frozen=True)
class HeldOut:
    """What all models are measured on."""

    recipe: Recipe  # of the baseline's union
    packs: TableRecord


class Reference(NamedTuple):
    """The held-out images, and the measures that the held-out set allows."""

    prompts: list[str]
    features: Features | None  # None if there are too few text-to-image documents
    measures: list[str]


@dataclass(frozen=True)
class Training:
    """An arm with a seed."""

    arm: Arm
    seed: int
    packs: TableRecord
    config: TrainConfig
    losses: tuple[str, ...]  # that can be compared with those of the baseline
    sampling: Generation
    folder: str  # in the workspace
    result: str  # file in the workspace


@dataclass(frozen=True)
class TrainingResult:
    """The measures of a trained model."""

    measures: dict[str, float] = field(default_factory=dict)
    curve: list[list[float]] = field(default_factory=list)  # tokens, and the held-out loss
    images: list[str] = field(default_factory=list)  # data URIs, for the first prompts
    divergence: str | None = None
    duration_s: float = 0.0
    cpu_s: float = 0.0


def plan_training(
    experiment: Experiment,
    arm: Arm,
    seed: int,
    packs: TableRecord,
    baseline: Arm,
    held_out: HeldOut,
) -> Training:
    """Return the settings and files of a training. Raises ConfigError if it is too short."""
    variant, storage = arm.selection.variant, held_out.recipe.storage
    config = train_config(variant.recipe)
    assert config is not None
    steps = packs.num_rows // config.micro_batches
    if steps <= config.warmup_steps:
        raise ConfigError(
            f"tokens is {experiment.tokens:,}, which are {steps} steps of variant `{arm.name}`, "
            f"and train.warmup_steps is {config.warmup_steps}: raise `tokens`"
        )
    if (num_unused := packs.num_rows % config.micro_batches) > _MAX_UNUSED * packs.num_rows:
        raise ConfigError(
            f"variant `{arm.name}` would not train on {num_unused} of its {packs.num_rows} packs, "
            f"because train.micro_batches is {config.micro_batches}: lower it, or raise `tokens`"
        )
    config = replace(config, steps=steps, epochs=1, seed=config.seed + seed)
    config = replace(config, prompts=(), text_prompts=())
    config = replace(config, checkpoint_every=math.ceil(steps / _NUM_CHECKPOINTS))
    config = replace(config, keep_checkpoints=1, packs="", validation_packs=None, num_threads=None)
    data = _content(storage, packs), _content(storage, held_out.packs)
    # GPUs compute with another precision, which must not become a difference between variants.
    has_gpus = bool(default_gpus() if experiment.num_gpus is None else experiment.num_gpus)
    key = digest(canonical([config, has_gpus]), *data, *_initial_files(config.initialise_from))
    losses = comparable_losses(baseline.selection.variant, variant)
    config = replace(
        config,
        packs=storage.path(packs.table),
        validation_packs=storage.path(held_out.packs.table) if losses else None,
        num_threads=experiment.num_cpus,
    )
    section = held_out.recipe.evaluate
    sampling = Generation(**asdict(experiment.sampling))
    sampling = replace(sampling, seed=sampling.seed + (seed << 20))  # prompts add their number
    function = source_of(load(section.function)) if section.function else ""
    measures = digest(canonical([section, held_out.recipe.encoder, sampling, losses]), function)
    folder = f"train/{experiment.name}/{key[:12]}"
    result = f"{folder}/result-{measures[:12]}.json"
    return Training(arm, seed, packs, config, losses, sampling, folder, result)


def _initial_files(model: str | None) -> list[str]:
    """Return the versions of a local model's files, which a new export changes."""
    is_folder = model and Path(model).is_dir()
    return [str(file) for file in Storage(model).find()] if model and is_folder else []


def _content(storage: Storage, packs: TableRecord) -> str:
    opened = open_packs(storage.path(packs.table))
    identities = opened.metadata.tokenizer_id, opened.metadata.vocabulary_id
    return digest(*identities, *opened.index["checksum"].to_pylist())


def read_reference(held_out: HeldOut) -> Reference:
    """Measure the held-out images. Raises ConfigError if a model of `evaluate` cannot be used."""
    recipe, limit = held_out.recipe, held_out.recipe.evaluate.num_images
    examples = list(read_examples(recipe, held_out.packs, limit, needs_prompt=True))
    names = ["text_loss"] if recipe.level is None else ["text_loss", "image_loss"]
    if len(examples) < 3:
        return Reference([], None, names)
    measures, (prompts, images) = ImageMeasures(recipe), zip(*examples, strict=True)
    names += ["loss_rise_with_wrong_caption", "mmd", *measures.rate(images[:1], prompts[:1])]
    return Reference(list(prompts), measures.features(images), names)


def time_step(config: TrainConfig) -> float:
    """Return the seconds of a training step."""
    durations: list[float] = []
    with tempfile.TemporaryDirectory() as folder:
        short = replace(config, output=folder, validation_packs=None, verify_packs=False)
        short = replace(short, wandb_project=None)
        # The rate does not change the time, and a high one might end the run.
        short = replace(short, steps=_NUM_TIMED_STEPS, warmup_steps=0, learning_rate=1e-9)
        train(short, lambda entry, _: durations.append(entry.duration_s), pins_packs=False)
    return statistics.median(durations)


def run_training(training: Training, held_out: HeldOut, reference: Reference) -> None:
    """Train the model unless it exists, measure it, and write its `TrainingResult`."""
    storage, started_s, cpu_s = held_out.recipe.storage, time.monotonic(), time.process_time()
    with _local_folder(storage, training.folder) as folder:
        try:
            _train(training.config, folder)
            result = _measure(training, folder, held_out, reference)
        except FloatingPointError as error:
            result = TrainingResult(divergence=str(error).partition(":")[0])
    used = {"duration_s": time.monotonic() - started_s, "cpu_s": time.process_time() - cpu_s}
    storage.write_json(training.result, asdict(result) | used)


@contextmanager
def _local_folder(storage: Storage, folder: str) -> Iterator[Path]:
    """Yield a folder of the workspace, or a copy whose logs and model are then uploaded."""
    if storage.is_local:
        yield Path(storage.path(folder))
        return
    with tempfile.TemporaryDirectory() as name:
        copy = Storage(name)
        for path, *_ in storage.find(folder):
            copy.write(path.removeprefix(f"{folder}/"), storage.read(path))
        yield Path(name)
        # The config marks a complete model.
        for path, *_ in sorted(copy.find(), key=lambda file: file[0].endswith("config.json")):
            if path == "log.jsonl" or path.startswith(("model/", f"{EVENTS}/")):
                storage.write(f"{folder}/{path}", copy.read(path))


def _train(config: TrainConfig, folder: Path) -> None:
    """Export a trained model to ``folder/model``. Raises FloatingPointError if it diverges."""
    if is_exported(folder / "model"):
        return
    result = train(replace(config, output=str(folder)), pins_packs=False)
    losses = [step["loss"] for step in read_log(str(result.log))]
    last = statistics.mean(losses[-math.ceil(len(losses) / 10) :])
    if last > 1.1 * losses[0]:  # packs differ, so a model that has not learned may be a bit worse
        raise FloatingPointError(f"the loss rose from {losses[0]:.3g} to {last:.3g}")
    shutil.rmtree(folder / "model", ignore_errors=True)  # of an interrupted upload
    export(result.checkpoint, folder / "model")


def _measure(
    training: Training, folder: Path, held_out: HeldOut, reference: Reference
) -> TrainingResult:
    recipe, tokenize = held_out.recipe, training.arm.selection.variant.recipe.tokenize
    assert tokenize is not None
    model = TrainedModel(
        folder / "model", tokenize.operator.tokenizer, tokenize.operator.vocabulary
    )
    values: dict[str, Any] = {}
    if training.losses:
        packs = recipe.storage.path(held_out.packs.table)
        losses = held_out_losses(
            model.network, read_packed(packs, recipe.evaluate.num_documents), {}
        )
        values = {name: losses.get(_LOSS_KEYS[name], ()) for name in training.losses}
    images = []
    if reference.features is not None:
        measures = ImageMeasures(recipe)
        images = [np.asarray(p[-1]) for p in model.stream(reference.prompts, training.sampling)]
        values["mmd"] = [estimate_mmd(measures.features(images), reference.features).value]
        values |= measures.rate(images, reference.prompts)
    means = {name: float(np.nanmean(v)) for name, v in values.items() if np.isfinite(v).any()}
    return TrainingResult(means, list(_curve(folder)), [*map(thumbnail, images[:NUM_SHOWN])])


def _curve(folder: Path) -> Iterator[list[float]]:
    """Yield the tokens and the held-out loss of each checkpoint: the mean of the scales' losses.

    The loss of the log cannot be compared, because it has the weights of its variant.
    """
    num_tokens = 0
    for step in read_log(str(folder / "log.jsonl")):
        num_tokens += step["num_tokens"]
        if validation := step["validation"]:
            losses = [loss for loss in validation["scale_losses"] if loss is not None]
            yield [num_tokens, statistics.mean(losses or [validation["text_loss"]])]
