"""Train a visual tokenizer: ``nextscale train RECIPE``.

    nextscale train RECIPE
    torchrun --nproc-per-node 8 -m nextscale train RECIPE

Some images are held out by a hash of their names. They are never trained on, and the reported
quality is measured on them. After an interruption, the same command resumes the run.

The run writes NAME.safetensors, its settings NAME.json, a record NAME.training.json (recipe, files,
time, quality), and the folder NAME.training/ with checkpoints/, samples/ and the logs.
"""

import dataclasses
import json
import logging
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import islice
from pathlib import Path

import torch

from nextscale.infra import config
from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.weight_files import hash_network
from nextscale.infra.tables.image_logs import register_logs
from nextscale.infra.training.checkpoint import lock_folder
from nextscale.infra.training.distributed import Ranks, join_ranks
from nextscale.infra.training.log import TrainingLog
from nextscale.infra.training.trackers import Sample
from nextscale.lab.tokenizer_training import frechet
from nextscale.lab.tokenizer_training.evaluation import Quality, evaluate
from nextscale.lab.tokenizer_training.images import ImageDataset, open_images, split
from nextscale.lab.tokenizer_training.loop import Loop
from nextscale.lab.tokenizer_training.perceptual import load_perceptual
from nextscale.lab.tokenizer_training.recipe import TrainTokenizer
from nextscale.lab.tokenizer_training.sample_grid import write_sample_grid
from nextscale.lab.tokenizer_training.stages import Log, StageLosses
from nextscale.lab.tokenizer_training.teacher import (
    EfficientNetTeacher,
    Teacher,
    initialise,
    load_teacher,
)
from nextscale.lab.tokenizer_training.tokenizer_task import TokenizerTask
from nextscale.tokenize_offline import checkpoint
from nextscale.tokenize_offline.model.tokenizer import Tokenizer

logger = logging.getLogger(__name__)

_NUM_SAMPLES = 6  # A sample grid shows this many images.
_MAX_NAMES = 10_000  # NAME.training.json lists at most this many training images.


def train_tokenizer(
    recipe: TrainTokenizer, log: Callable[[str], None] = logger.info
) -> list[Quality]:
    """Train or resume, write the tokenizer, and return its quality on held-out images by level.

    Every process of torchrun calls this; only the first returns the qualities. Raises ConfigError
    if the recipe, one of its paths or the checkpoint to resume from is invalid.
    """
    recipe.check()
    with ExitStack() as stack:
        ranks = stack.enter_context(join_ranks(recipe.device, recipe.learning.num_threads))
        training_log = stack.enter_context(TrainingLog(recipe.folder, recipe, ranks))
        with ranks.raise_on_all_ranks():  # The fast checks come before the listing of images.
            teacher = load_teacher(recipe.teacher, ranks.device)
            tokenizer = _new_tokenizer(recipe, teacher)
            frechet_network = _frechet_network(recipe, teacher, ranks)
            settings = recipe.learning.perceptual
            perceptual = load_perceptual(settings, ranks.device) if settings.weight else None
            training, held_out = _open_datasets(recipe, ranks, log)
        stack.enter_context(lock_folder(recipe.folder, ranks))
        if ranks.is_first:
            register_logs(recipe.documents, recipe.folder)

        weight_hashes = {"teacher": hash_network(teacher), "perceptual": hash_network(perceptual)}
        stage_losses = StageLosses(tokenizer, recipe.learning, teacher, ranks, perceptual)
        print_line = log if ranks.is_first else lambda line: None
        print_line(f"{len(training)} training images, {len(held_out)} held out for evaluation")

        measure = partial(_measure_quality, held_out, stage_losses, frechet_network, print_line)
        on_step = partial(_evaluate_step, recipe, held_out, ranks, training_log, measure)
        draw = partial(_draw_samples, recipe, held_out)
        task = TokenizerTask(stage_losses, training, on_step, draw, recipe.read_ahead, print_line)
        loop = Loop(recipe, task, training_log, print_line)
        loop.train(recipe.identity(training, weight_hashes))

        tokenizer = task.network
        if ranks.is_first:
            checkpoint.save(tokenizer, recipe.output)
            tokenizer = checkpoint.load(recipe.output, ranks.device)
        # Measure the stored tokenizer, whose weights have 16 bits.
        ranks.broadcast_module(tokenizer)
        qualities = measure(tokenizer, recipe.levels, by_scale=True)
    if not ranks.is_first:
        return []

    record = {
        "recipe": config.as_dict(recipe),
        "num_trained_on": len(training),
        "trained_on": training.names.slice(0, _MAX_NAMES).to_pylist(),
        "held_out": held_out.names.to_pylist(),
        "seconds": round(loop.seconds),
        "quality": [dataclasses.asdict(quality) for quality in qualities],
    }
    text = json.dumps(record, indent=2)
    Path(recipe.output).with_suffix(".training.json").write_text(text + "\n", encoding="utf-8")
    return qualities


def _open_datasets(
    recipe: TrainTokenizer, ranks: Ranks, log: Log
) -> tuple[ImageDataset, ImageDataset]:
    """Return the training images, and the held-out images for evaluation."""
    images = open_images(
        recipe.images,
        recipe.documents,
        short_side=recipe.short_side,
        exclude=recipe.exclude,
        oversample=recipe.oversample,
        log=log if ranks.is_first else lambda line: log(f"rank {ranks.rank}: {line}"),
        cache_bytes=recipe.cache_mib * 2**20,
    )
    training, held_out = split(images, recipe.held_out, recipe.held_out_share, recipe.learning.seed)
    if not len(training):
        raise ConfigError("held_out_share leaves no training images: lower it")

    # Each image of a step may come from another Parquet row group, and all should stay cached.
    needed_mib = images.group_bytes * recipe.learning.images_at(256) // 2**20
    needed_mib *= recipe.learning.gradient_accumulation
    if needed_mib > recipe.cache_mib and ranks.is_first:
        log(
            f"cache_mib is {recipe.cache_mib}, but the row groups of a step need {needed_mib:,} "
            "MiB: every image reads its row group again. Set it to that or more"
        )

    evaluation_images = held_out.random_subset(recipe.max_evaluation_images, recipe.learning.seed)
    if not recipe.held_out_share:
        if ranks.is_first:
            log("held_out_share is 0: the run measures no quality and writes no sample images")
    elif next(evaluation_images.decodable(), None) is None:
        raise ConfigError(
            f"held_out {recipe.held_out!r} and held_out_share {recipe.held_out_share} hold out "
            f"{len(held_out)} of {len(images)} images, and none of them can be decoded: "
            "raise held_out_share, or set it to 0 to train without evaluation"
        )
    return training, evaluation_images


def _new_tokenizer(recipe: TrainTokenizer, teacher: Teacher) -> Tokenizer:
    """Create an untrained tokenizer. A SigLIP 2 encoder starts with the teacher's weights."""
    settings = recipe.tokenizer
    if settings.teacher_dim != teacher.dim:
        raise ConfigError(
            f"tokenizer.teacher_dim is {settings.teacher_dim}: set it to {teacher.dim}"
        )

    torch.manual_seed(recipe.learning.seed)
    tokenizer = Tokenizer(settings)
    if settings.siglip2 is not None:
        initialise(tokenizer, recipe.teacher)
    return tokenizer


def _frechet_network(
    recipe: TrainTokenizer, teacher: Teacher, ranks: Ranks
) -> frechet.FeatureNetwork | None:
    """Return the feature extractor of the Fréchet distance, if the recipe has one."""
    if not recipe.frechet:
        return None
    if recipe.frechet != "teacher":
        return frechet.load_inception(recipe.frechet, ranks.device)
    if not isinstance(teacher, EfficientNetTeacher):
        raise ConfigError(
            "frechet is teacher, but the teacher is not an EfficientNet: name an exported network"
        )
    return frechet.efficientnet_features(teacher)


def _draw_samples(
    recipe: TrainTokenizer, held_out: ImageDataset, tokenizer: Tokenizer, stage: str, step: int
) -> dict[str, Sample]:
    """Write reconstructions of held-out images if they are due, and return them for the log."""
    if not (recipe.is_sample_step(stage, step) and held_out):
        return {}

    path = recipe.folder / "samples" / f"{stage}-{step:07d}.png"
    path.parent.mkdir(exist_ok=True)
    shown = list(islice(held_out.decodable(), _NUM_SAMPLES))
    grid = write_sample_grid(tokenizer, shown, level=256, path=path)
    return {"samples/reconstructions": grid}


def _evaluate_step(
    recipe: TrainTokenizer,
    held_out: ImageDataset,
    ranks: Ranks,
    log: TrainingLog,
    measure: Callable[[Tokenizer, Sequence[int]], list[Quality]],
    tokenizer: Tokenizer,
    stage: str,
    step: int,
) -> None:
    """Evaluate and log the tokenizer if it is due. A resumed run skips levels already logged."""
    if not (recipe.is_evaluation_step(stage, step) and held_out):
        return

    ranks.watch(None)  # An evaluation has no time limit.
    measured = _measured_levels(log.path, stage, step) if ranks.is_first else set()
    measured = ranks.all_gather_objects(measured)[0]  # Only the first rank has the log.

    for level in recipe.levels:
        if level in measured:
            continue
        for quality in measure(tokenizer, [level]):
            values = dataclasses.asdict(quality)
            means = {name: value for name, value in values.items() if isinstance(value, float)}
            entry = {"stage": stage, "step": step, "quality": values}
            log.write(entry, {f"validation_{level}": means})


def _measured_levels(path: Path, stage: str, step: int) -> set[int]:
    """Return the levels whose quality after this step is in the log."""
    if not path.exists():
        return set()
    entries = map(json.loads, path.read_text(encoding="utf-8").splitlines())
    return {
        entry["quality"]["level"]
        for entry in entries
        if "quality" in entry and (entry["stage"], entry["step"]) == (stage, step)
    }


def _measure_quality(
    held_out: ImageDataset,
    stages: StageLosses,
    features: frechet.FeatureNetwork | None,
    print_line: Log,
    tokenizer: Tokenizer,
    levels: Sequence[int],
    *,
    by_scale: bool = False,
) -> list[Quality]:
    """Evaluate and print the quality at each level. The ranks divide the held-out images."""
    if not held_out:
        return []

    ranks = stages.ranks
    qualities = []
    for level in levels:
        images = held_out[ranks.rank :: ranks.size].decodable()
        quality = evaluate(
            tokenizer, images, level, stages.teacher, features, by_scale=by_scale, ranks=ranks
        )
        qualities.append(quality)

        distance = ""
        if quality.frechet_distance is not None:
            distance = f", Fréchet {quality.frechet_distance:.2f}"
        elif features is not None:
            distance = f", too few images ({quality.num_images}) for the Fréchet distance"
        print_line(
            f"resolution {quality.level}: {quality.psnr_db:.2f} dB, "
            f"SSIM {quality.ssim:.3f}{distance} "
            f"(thumbnails {quality.thumbnail16_db:.2f}, {quality.thumbnail32_db:.2f} dB), "
            f"{quality.usage_all:.0%} of codes used"
        )
    return qualities
