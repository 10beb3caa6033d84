"""Train and measure one model. These functions run as Ray tasks, and may run again at any time.

A model is stored in ``train/<experiment>/<key>``. The key hashes its training settings and the
content of its packs, so no other change to the experiment repeats the training.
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
from nextscale.lab.compare.arms import Arm
from nextscale.lab.compare.experiment import Experiment
from nextscale.lab.compare.variants import comparable_losses
from nextscale.lab.evaluate.held_out_loss import held_out_losses, read_packed
from nextscale.lab.evaluate.images import Features, ImageMeasures, read_examples
from nextscale.lab.sampling.trained_model import Generation, TrainedModel
from nextscale.packing.packs import open_packs
from nextscale.pipelines.engine.session import default_gpus
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.recipes.training import train_config
from nextscale.tools.pages.thumbnails import thumbnail
from nextscale.trainer.config import TrainConfig
from nextscale.trainer.export import export, is_exported
from nextscale.trainer.train import train

NUM_SHOWN = 8  # Number of prompts whose images appear on the page.
_MAX_UNUSED = 0.02  # At most this fraction of the packs may be left over after the last full step.
_NUM_CHECKPOINTS = 5  # Each checkpoint of a training is a point on its learning curve.
_NUM_TIMED_STEPS = 8
_MIN_IMAGES = 3  # With fewer held-out images, generated images are not measured.
# A training has diverged if its loss rises by more than this factor. Packs differ, so a model that
# has merely not learned may also end a little higher than it started.
_MAX_LOSS_RISE = 1.1
_SEED_STRIDE = 1 << 20  # Sampling seeds are far apart, because each prompt adds its own index.
_LOSS_KEYS = {
    "image_loss": ("loss", "scale", "images"),
    "text_loss": ("loss", "scale", "text"),
    "loss_rise_with_wrong_caption": ("loss_rise_with_wrong_caption", "all", ""),
}


@dataclass(frozen=True)
class HeldOut:
    """The validation data on which all models are measured."""

    recipe: Recipe  # The recipe of the union dataset that contains the baseline.
    packs: TableRecord


class Reference(NamedTuple):
    """The prompts and image features of the held-out set, and the measures that it supports."""

    prompts: list[str]
    features: Features | None  # None if there are too few text-to-image documents.
    measures: list[str]


@dataclass(frozen=True)
class Training:
    """The plan for training and measuring one arm with one seed."""

    arm: Arm
    seed: int
    packs: TableRecord
    config: TrainConfig
    losses: tuple[str, ...]  # The names of the losses that are comparable with the baseline's.
    sampling: Generation
    folder: str  # The output folder, relative to the workspace.
    result: str  # The JSON file for the `TrainingResult`, relative to the workspace.


@dataclass(frozen=True)
class TrainingResult:
    """The measures of a trained model."""

    measures: dict[str, float] = field(default_factory=dict)
    curve: list[list[float]] = field(default_factory=list)  # Pairs of tokens and held-out loss.
    images: list[str] = field(default_factory=list)  # Data URIs of the first generated images.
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
    """Derive the settings of one training, and the paths that cache its model and its result.

    The model's folder depends only on what affects training. The result's file name also depends
    on the evaluation settings, so changing them measures the model again without retraining it.

    Args:
        experiment: The experiment's settings.
        arm: The data and recipe to train on.
        seed: The 0-based number of the seed.
        packs: The arm's training packs for this seed.
        baseline: The baseline arm, which determines the comparable losses.
        held_out: The validation data.

    Raises:
        ConfigError: If the training would end within the warm-up, or leave too many packs unused.
    """
    variant = arm.selection.variant
    storage = held_out.recipe.storage
    config = train_config(variant.recipe)
    assert config is not None

    steps = packs.num_rows // config.micro_batches
    if steps <= config.warmup_steps:
        raise ConfigError(
            f"tokens is {experiment.tokens:,}, which are {steps} steps of variant `{arm.name}`, "
            f"and train.warmup_steps is {config.warmup_steps}: raise `tokens`"
        )
    num_unused = packs.num_rows % config.micro_batches
    if num_unused > _MAX_UNUSED * packs.num_rows:
        raise ConfigError(
            f"variant `{arm.name}` would not train on {num_unused} of its {packs.num_rows} packs, "
            f"because train.micro_batches is {config.micro_batches}: lower it, or raise `tokens`"
        )

    # Paths and thread counts are cleared for hashing, and filled in afterwards.
    config = replace(
        config,
        steps=steps,
        epochs=1,
        seed=config.seed + seed,
        prompts=(),
        text_prompts=(),
        checkpoint_every=math.ceil(steps / _NUM_CHECKPOINTS),
        keep_checkpoints=1,
        packs="",
        validation_packs=None,
        num_threads=None,
    )
    pack_hashes = _hash_packs(storage, packs), _hash_packs(storage, held_out.packs)
    # GPUs compute with another precision. Hashing `has_gpus` prevents a comparison between a cached
    # model from a CPU and a new model from a GPU.
    has_gpus = bool(default_gpus() if experiment.num_gpus is None else experiment.num_gpus)
    model_hash = digest(
        canonical([config, has_gpus]), *pack_hashes, *_initial_files(config.initialise_from)
    )

    losses = comparable_losses(baseline.selection.variant, variant)
    config = replace(
        config,
        packs=storage.path(packs.table),
        validation_packs=storage.path(held_out.packs.table) if losses else None,
        num_threads=experiment.num_cpus,
    )

    evaluation = held_out.recipe.evaluate
    sampling = Generation(**asdict(experiment.sampling))
    sampling = replace(sampling, seed=sampling.seed + seed * _SEED_STRIDE)
    function_source = source_of(load(evaluation.function)) if evaluation.function else ""
    evaluation_hash = digest(
        canonical([evaluation, held_out.recipe.encoder, sampling, losses]), function_source
    )
    folder = f"train/{experiment.name}/{model_hash[:12]}"
    result_path = f"{folder}/result-{evaluation_hash[:12]}.json"
    return Training(arm, seed, packs, config, losses, sampling, folder, result_path)


def _initial_files(model: str | None) -> list[str]:
    """Return the name, size and date of an initial model's files, so a new export is noticed.

    The list is empty unless ``model`` is a local folder.
    """
    if not model or not Path(model).is_dir():
        return []
    return [str(file) for file in Storage(model).find()]


def _hash_packs(storage: Storage, packs: TableRecord) -> str:
    """Hash the content of packs: their tokenizer, their vocabulary and all pack checksums."""
    opened = open_packs(storage.path(packs.table))
    identities = opened.metadata.tokenizer_id, opened.metadata.vocabulary_id
    return digest(*identities, *opened.index["checksum"].to_pylist())


def read_reference(held_out: HeldOut) -> Reference:
    """Embed the held-out images once for all trainings, and list the available measures.

    Raises:
        ConfigError: If a model in the recipe's `evaluate` section cannot be used.
    """
    recipe = held_out.recipe
    limit = recipe.evaluate.num_images
    examples = list(read_examples(recipe, held_out.packs, limit, needs_prompt=True))
    is_text_only = recipe.level is None
    measure_names = ["text_loss"] if is_text_only else ["text_loss", "image_loss"]
    if len(examples) < _MIN_IMAGES:  # Only the losses can be measured.
        return Reference([], None, measure_names)

    measures = ImageMeasures(recipe)
    prompts = [example.prompt for example in examples]
    images = [example.image for example in examples]
    # Rating one image reveals the names of the scores.
    score_names = list(measures.rate(images[:1], prompts[:1]))
    measure_names += ["loss_rise_with_wrong_caption", "mmd", *score_names]
    return Reference(prompts, measures.features(images), measure_names)


def time_step(config: TrainConfig) -> float:
    """Train a few steps in a temporary folder, and return their median duration in seconds."""
    durations: list[float] = []
    with tempfile.TemporaryDirectory() as folder:
        short = replace(
            config,
            output=folder,
            validation_packs=None,
            verify_packs=False,
            wandb_project=None,
            steps=_NUM_TIMED_STEPS,
            warmup_steps=0,
            learning_rate=1e-9,  # The rate does not affect the time, and a high one might diverge.
        )
        train(short, lambda entry, _: durations.append(entry.duration_s), pins_packs=False)
    return statistics.median(durations)


def run_training(training: Training, held_out: HeldOut, reference: Reference) -> None:
    """Train the model unless it exists, measure it, and write its `TrainingResult`."""
    storage = held_out.recipe.storage
    started_s = time.monotonic()
    started_cpu_s = time.process_time()

    with _local_folder(storage, training.folder) as folder:
        try:
            _train(training.config, folder)
            result = _measure_model(training, folder, held_out, reference)
        except FloatingPointError as error:
            result = TrainingResult(divergence=str(error).partition(":")[0])

    used = {
        "duration_s": time.monotonic() - started_s,
        "cpu_s": time.process_time() - started_cpu_s,
    }
    storage.write_json(training.result, asdict(result) | used)


@contextmanager
def _local_folder(storage: Storage, folder: str) -> Iterator[Path]:
    """Provide a workspace folder as a local path.

    A remote folder is downloaded first, and its logs and model are uploaded after the block.
    """
    if storage.is_local:
        yield Path(storage.path(folder))
        return

    with tempfile.TemporaryDirectory() as name:
        copy = Storage(name)
        for path, *_ in storage.find(folder):
            copy.write(path.removeprefix(f"{folder}/"), storage.read(path))
        yield Path(name)

        # config.json is uploaded last, because its presence means that the model is complete.
        for path, *_ in sorted(copy.find(), key=lambda file: file[0].endswith("config.json")):
            if path == "log.jsonl" or path.startswith(("model/", f"{EVENTS}/")):
                storage.write(f"{folder}/{path}", copy.read(path))


def _train(config: TrainConfig, folder: Path) -> None:
    """Train a model and export it to ``folder/model``, unless that export exists.

    Raises FloatingPointError if the training diverges.
    """
    if is_exported(folder / "model"):
        return

    result = train(replace(config, output=str(folder)), pins_packs=False)
    losses = [step["loss"] for step in read_log(str(result.log))]
    last_tenth = losses[-math.ceil(len(losses) / 10) :]
    final_loss = statistics.mean(last_tenth)
    if final_loss > _MAX_LOSS_RISE * losses[0]:
        raise FloatingPointError(f"the loss rose from {losses[0]:.3g} to {final_loss:.3g}")

    shutil.rmtree(folder / "model", ignore_errors=True)  # An interrupted upload may leave files.
    export(result.checkpoint, folder / "model")


def _measure_model(
    training: Training, folder: Path, held_out: HeldOut, reference: Reference
) -> TrainingResult:
    """Evaluate the model in ``folder``: its held-out losses, and scores of the images it draws."""
    recipe = held_out.recipe
    tokenize = training.arm.selection.variant.recipe.tokenize
    assert tokenize is not None
    model = TrainedModel(
        folder / "model", tokenize.operator.tokenizer, tokenize.operator.vocabulary
    )

    values: dict[str, Any] = {}
    if training.losses:
        packs = recipe.storage.path(held_out.packs.table)
        losses = held_out_losses(
            model.network, read_packed(packs, recipe.evaluate.num_documents), topics={}
        )
        values = {name: losses.get(_LOSS_KEYS[name], ()) for name in training.losses}

    images = []
    if reference.features is not None:  # None means that too few images are held out.
        measures = ImageMeasures(recipe)
        outputs = model.stream(reference.prompts, training.sampling)
        # Each output is a list of generated texts and images, which ends with the image.
        images = [np.asarray(parts[-1]) for parts in outputs]
        values["mmd"] = [estimate_mmd(measures.features(images), reference.features).value]
        values |= measures.rate(images, reference.prompts)

    means = {
        name: float(np.nanmean(scores))
        for name, scores in values.items()
        if np.isfinite(scores).any()
    }
    thumbnails = [thumbnail(image) for image in images[:NUM_SHOWN]]
    return TrainingResult(means, list(_read_curve(folder)), thumbnails)


def _read_curve(folder: Path) -> Iterator[list[float]]:
    """Yield [tokens trained, held-out loss] for each checkpoint in a training's log.

    The loss is the plain mean over the scales, or the text loss without images. The logged total
    loss is not comparable between variants, because each may weight its terms differently.
    """
    num_tokens = 0
    for step in read_log(str(folder / "log.jsonl")):
        num_tokens += step["num_tokens"]
        validation = step["validation"]
        if validation:
            losses = [loss for loss in validation["scale_losses"] if loss is not None]
            yield [num_tokens, statistics.mean(losses or [validation["text_loss"]])]
