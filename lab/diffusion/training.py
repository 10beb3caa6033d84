"""Train a diffusion decoder, in the training loop of the tokenizer: ``nextscale train``.

The first stage decodes at the tokenizer's resolution, and the second stage at twice this resolution
(paper, section 3.3). All random choices are functions of the seed, the step and the image's number
in the step, so that training resumes exactly.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from numpy.typing import NDArray
from torch import Tensor

from nextscale.infra import config
from nextscale.infra.config import check_range
from nextscale.infra.image.pixels import Pixels
from nextscale.infra.networks.weight_files import hash_network
from nextscale.infra.recipe_paths import FilePath, PathOrName
from nextscale.infra.schema import digest
from nextscale.infra.sequence.paper_schedules import ROWS
from nextscale.infra.sequence.schedules import PIXELS_PER_CELL, Schedule
from nextscale.infra.training.checkpoint import checksum, lock_folder
from nextscale.infra.training.distributed import Ranks, join_ranks, num_processes
from nextscale.infra.training.log import TrainingLog
from nextscale.infra.training.trackers import Sample
from nextscale.lab.diffusion.decoder import (
    DecoderCondition,
    DecoderSettings,
    DiffusionDecoder,
    save,
)
from nextscale.lab.tokenizer_training.batches import StepDraws
from nextscale.lab.tokenizer_training.loop import Loop, warm_cosine
from nextscale.lab.tokenizer_training.perceptual import (
    PerceptualDistance,
    PerceptualSettings,
    load_perceptual,
)
from nextscale.lab.tokenizer_training.recipe import Learning
from nextscale.lab.tokenizer_training.stages import Log
from nextscale.tokenize_offline import checkpoint
from nextscale.tokenize_offline.codes import to_unit

logger = logging.getLogger(__name__)

_STEPS_PER_GROUP = 256  # This many consecutive steps sample from the same row group of tokens.
_NUM_SAMPLES = 2  # The log shows this many images.
# These settings may change when a run resumes.
_NOT_IN_IDENTITY = (
    "tokenized_dataset",
    "output",
    "device",
    "num_threads",
    "read_ahead",
    "batch_size",
    "gradient_accumulation",
    "log_every",
    "save_every",
    "sample_every",
    "wandb_project",
)


@dataclass(frozen=True, kw_only=True)
class TrainDecoder:
    """A recipe with ``kind: diffusion_training``."""

    # Recipe of the image dataset to train on. Run `nextscale run --until tokenize` for it first.
    tokenized_dataset: PathOrName
    output: FilePath  # Local folder for the trained decoder, its log and its checkpoints.
    steps: int = 50_000  # Number of training steps at the resolution of the tokenized images.
    # Number of further steps at twice the resolution. With 0, the decoder does not upscale.
    double_steps: int = 0
    batch_size: int = 8  # Number of image crops per process and forward pass.
    # Side of the square training crops, in pixels of the tokenized images. With 0, the crops are
    # as large as possible.
    part_size: int = 0
    # Number of crops taken from each image. More are faster, because each image is decoded once.
    parts_per_image: int = 4
    gradient_accumulation: int = 1  # Number of forward passes per process in each optimizer step.
    learning_rate: float = 2e-4  # Peak learning rate, followed by a cosine decay.
    warmup_steps: int = 100  # Steps of learning-rate warm-up at the start of each training stage.
    seed: int = 0  # Random seed for the initial weights, the crops and the noise.
    num_threads: int = 1  # Number of PyTorch CPU threads per process.
    device: str = "auto"  # Device for training: cpu, cuda, cuda:N, or auto to prefer a GPU.
    read_ahead: int = 2  # Number of threads per process that prefetch batches.
    log_every: int = 100  # Number of steps between log entries.
    save_every: int = 500  # Number of steps between checkpoints.
    sample_every: int = 0  # Number of steps between sample images in the log. 0 disables them.
    wandb_project: str | None = None  # If set, the run also logs to this Weights & Biases project.
    # Architecture of the diffusion decoder.
    decoder: DecoderSettings = field(default_factory=DecoderSettings)
    # Optional perceptual loss, which is added to the mean squared error.
    perceptual: PerceptualSettings = field(default_factory=PerceptualSettings)

    def __post_init__(self) -> None:
        check_range(self, ("steps", "batch_size", "gradient_accumulation", "num_threads"), 1)
        check_range(self, ("read_ahead", "log_every", "save_every", "parts_per_image"), 1)
        check_range(self, ("double_steps", "learning_rate", "warmup_steps", "part_size"), 0)
        check_range(self, ("sample_every",), 0)
        if "://" in self.output:
            raise ValueError(f"output is {self.output}: use a local (or mounted) folder")

    @property
    def folder(self) -> Path:
        return Path(self.output)

    def is_save_step(self, stage: str, step: int) -> bool:
        return step % self.save_every == 0

    def identity(self, images: str, tokenizer: str) -> dict[str, Any]:
        """Return the settings that must not change when training resumes.

        ``images`` and ``tokenizer`` identify the training data and the tokenizer's weights.
        """
        tree = {
            name: value
            for name, value in config.as_dict(self).items()
            if name not in _NOT_IN_IDENTITY
        }
        per_step = self.batch_size * self.gradient_accumulation * num_processes()
        return tree | {"images_per_step": per_step, "images": images, "tokenizer": tokenizer}


class TrainingImage(NamedTuple):
    """An image and its codes."""

    schedule: Schedule
    codes: NDArray[np.integer]  # The codes [N] of all scales.
    rgb: Pixels  # The pixels [H, W, 3], at the tokenized resolution or at twice this resolution.
    caption: str


Draw = Callable[[np.random.Generator, np.random.Generator, int], TrainingImage]
"""Samples an image, given a generator for the image, one for its row group, and the size factor."""


@dataclass(frozen=True, eq=False)
class DecoderBatch:
    """Square crops of images, so that images of all shapes fit into one batch."""

    images: Sequence[TrainingImage]  # The source image of each crop.
    corners: Sequence[tuple[int, int]]  # The row and column of each crop's top-left grid cell.
    pixels: Tensor  # The crops [B, 3, S, S] in [-1, 1].
    rngs: Sequence[np.random.Generator]  # Each crop has its own generator for noise.
    shift: tuple[int, int]  # The perceptual loss skips this many pixels at the top and the left.

    def __len__(self) -> int:
        return len(self.images)

    def to(self, device: torch.device) -> "DecoderBatch":
        return replace(self, pixels=self.pixels.to(device))


@dataclass(frozen=True, eq=False)
class DecoderTask:
    """The stages, batches and losses of a diffusion decoder, as a `Task` for the `Loop`."""

    recipe: TrainDecoder
    decoder: DiffusionDecoder
    draw: Draw
    ranks: Ranks
    perceptual: PerceptualDistance | None

    @property
    def steps(self) -> Mapping[str, int]:
        """The number of steps in each stage that has any."""
        stages = {"base": self.recipe.steps, "double": self.recipe.double_steps}
        return {stage: steps for stage, steps in stages.items() if steps}

    @property
    def passes(self) -> int:
        return self.recipe.gradient_accumulation

    @property
    def network(self) -> DiffusionDecoder:
        return self.decoder

    def prepare(self, stage: str) -> None:
        """Set the decoder's upscaling factor for the stage."""
        self.decoder.factor = 2 if stage == "double" else 1

    def parameter_groups(self, stage: str) -> list[dict[str, Any]]:
        return [{"params": list(self.decoder.trained().values()), "scale": 1.0}]

    def learning_rate(self, stage: str, step: int) -> float:
        recipe = self.recipe
        return warm_cosine(recipe.learning_rate, recipe.warmup_steps, step, self.steps[stage])

    def batch(self, stage: str, step: int, part: int) -> DecoderBatch:
        """Sample random square crops, aligned to grid cells, for one micro-batch of a step.

        The argument ``part`` is the micro-batch's index in the step. Elsewhere, as in
        ``parts_per_image``, a part is a crop. The stage "double" uses twice the resolution.
        """
        learning = Learning(seed=self.recipe.seed)
        factor = 2 if stage == "double" else 1
        draws = StepDraws(learning, stage, step)
        # Consecutive steps sample from the same Parquet row group, which saves reads.
        row_group_draws = StepDraws(learning, stage, step // _STEPS_PER_GROUP)
        first_crop = part * self.recipe.batch_size
        crop_numbers = range(first_crop, first_crop + self.recipe.batch_size)
        crop_rngs = [draws.rng("part", number) for number in crop_numbers]

        # Crops are numbered within the whole step, so their images do not depend on the batch size.
        image_numbers = [number // self.recipe.parts_per_image for number in crop_numbers]
        image_by_number = {
            number: self.draw(draws.rng("image", number), row_group_draws.rng("row group"), factor)
            for number in dict.fromkeys(image_numbers)
        }
        images = [image_by_number[number] for number in image_numbers]

        side = self._crop_side(images[0].schedule.num_scales)
        cell_pixels = PIXELS_PER_CELL * factor
        corners = []
        crops = []
        for image, rng in zip(images, crop_rngs, strict=True):
            height, width = image.schedule.grids[-1]
            top = int(rng.integers(height - side + 1))
            left = int(rng.integers(width - side + 1))
            corners.append((top, left))
            rows = slice(cell_pixels * top, cell_pixels * (top + side))
            columns = slice(cell_pixels * left, cell_pixels * (left + side))
            crops.append(image.rgb[rows, columns])

        # The perceptual loss compares the crops at this random offset, in pixels.
        shift_y, shift_x = draws.rng("shift").integers(PIXELS_PER_CELL, size=2).tolist()
        return DecoderBatch(images, corners, to_unit(crops), crop_rngs, (shift_y, shift_x))

    def _crop_side(self, num_scales: int) -> int:
        """Return the side of the crops in grid cells, limited to fit every aspect ratio."""
        # `ROWS` has one schedule per aspect ratio. Its grid at `num_scales` is the finest in use.
        max_side = min(min(row.grids[num_scales - 1]) for row in ROWS)
        requested = self.recipe.part_size // PIXELS_PER_CELL
        return min(requested, max_side) if requested else max_side

    def losses(self, stage: str, batch: DecoderBatch) -> dict[str, Tensor]:
        """Add noise to the crops, and return the error of the decoder's denoised prediction."""
        decoder = self.decoder
        device = self.ranks.device
        condition = self._crop_conditions(batch)
        target = decoder.network.encode(batch.pixels)

        shape = target.shape[1:]
        noise = np.stack([rng.standard_normal(shape, np.float32) for rng in batch.rngs])
        sigma_logits = np.array([rng.standard_normal() for rng in batch.rngs], np.float32)
        # `sigma` is the noise level, from 0 (clean) to 1. The sigmoid favours the middle of this
        # range, which is hardest (Esser et al. 2024).
        sigma = torch.from_numpy(sigma_logits).to(device).sigmoid()
        if decoder.settings.one_step:
            sigma = torch.ones_like(sigma)
        # The latents at sigma = 1 are pure noise, or the tokenizer's reconstruction plus noise.
        noisy_start = decoder.start(condition, torch.from_numpy(noise).to(device))
        latents = torch.lerp(target, noisy_start, sigma[:, None, None, None])

        captions = [image.caption for image in batch.images]
        velocity = decoder.velocity(latents, sigma, condition, captions)
        predicted = latents - sigma[:, None, None, None] * velocity
        losses = {"image": F.mse_loss(predicted, target)}

        if self.perceptual:
            # Without a random shift, the decoder learns artefacts that the strides of the
            # perceptual network skip.
            top, left = batch.shift
            decoded = decoder.network.decode(predicted)[..., top:, left:]
            distances = self.perceptual(decoded, batch.pixels[..., top:, left:])
            losses["perceptual"] = self.recipe.perceptual.weight * distances.mean()
        return losses

    def _crop_conditions(self, batch: DecoderBatch) -> DecoderCondition:
        """Decode each whole image with the tokenizer, and cut out the condition of each crop."""
        crops = []
        previous_image = None
        for image, (top, left) in zip(batch.images, batch.corners, strict=True):
            if image is not previous_image:  # The crops of one image are adjacent in the batch.
                codes = torch.from_numpy(image.codes.astype(np.int64))[None].to(self.ranks.device)
                image_condition = self.decoder.read(codes, image.schedule.grids)
                previous_image = image

            side = self._crop_side(image.schedule.num_scales)
            cropped_maps = []
            # The three maps of a condition have 1, 4 and 16 values along each side of a grid cell.
            for per_cell, feature_map in zip((1, 4, PIXELS_PER_CELL), image_condition, strict=True):
                rows = slice(per_cell * top, per_cell * (top + side))
                columns = slice(per_cell * left, per_cell * (left + side))
                cropped_maps.append(feature_map[:, :, rows, columns])
            crops.append(cropped_maps)

        features, fine_features, reconstructions = zip(*crops, strict=True)
        return DecoderCondition(
            torch.cat(features), torch.cat(fine_features), torch.cat(reconstructions)
        )

    def after_update(self, stage: str, step: int, batch: DecoderBatch) -> None:
        """Do nothing, because this task has no other state to update after an optimizer step."""

    def on_step(self, stage: str, step: int) -> None:
        """Do nothing, because this task has no periodic evaluation."""

    def samples(self, stage: str, step: int) -> dict[str, Sample]:
        """Return fixed training images next to their reconstructions, if samples are due."""
        if not self.recipe.sample_every or step % self.recipe.sample_every:
            return {}

        draws = StepDraws(Learning(seed=self.recipe.seed), stage, step=0)
        samples: dict[str, Sample] = {}
        for number in range(_NUM_SAMPLES):
            # `self.draw` picks a training image, and `decoder.draw` generates it from its codes.
            image = self.draw(
                draws.rng("image", number), draws.rng("row group"), self.decoder.factor
            )
            decoded = self.decoder.draw(image.codes, image.schedule, image.caption)
            samples[f"samples/{stage}_{number + 1}"] = np.hstack([image.rgb, decoded])
        return samples

    def pop_scale_metrics(self, stage: str) -> dict[str, Any]:
        return {}

    def state_dict(self) -> dict[str, Any]:
        return {name: parameter.detach() for name, parameter in self.decoder.trained().items()}

    def load_state_dict(self, stage: str, state: Mapping[str, Any]) -> None:
        self.prepare(stage)
        self.decoder.load_trained(dict(state))


def train_decoder(
    recipe: TrainDecoder, tokenizer: str, draw: Draw, images: str, log: Log = logger.info
) -> None:
    """Train a diffusion decoder or resume its training, and write it to the output folder.

    Args:
        recipe: The training settings.
        tokenizer: The checkpoint path of the tokenizer that created the codes.
        draw: Samples a training image with its codes.
        images: Identifies the training data, so that a run cannot resume on different images.
        log: Receives progress messages, on the first rank only.

    Raises:
        ConfigError: If the network or the checkpoint to resume from is invalid.
    """
    with (
        join_ranks(recipe.device, recipe.num_threads) as ranks,
        lock_folder(recipe.folder, ranks),
        TrainingLog(recipe.folder, recipe, ranks) as training_log,
    ):
        torch.manual_seed(recipe.seed)  # This determines the initial weights.
        with ranks.raise_on_all_ranks():
            decoder = DiffusionDecoder(recipe.decoder, checkpoint.load(tokenizer))
            settings = recipe.perceptual
            perceptual = load_perceptual(settings, ranks.device) if settings.weight else None
        decoder.to(ranks.device)

        log_on_first_rank = log if ranks.is_first else lambda line: None
        tokenizer_id = checkpoint.identity(tokenizer)
        task = DecoderTask(recipe, decoder, draw, ranks, perceptual)

        # A checkpoint does not contain the frozen networks. It stores their hashes instead, so that
        # a run refuses to resume if their files were replaced.
        frozen_checksums = [
            str(checksum(parameter))
            for parameter in decoder.parameters()
            if not parameter.requires_grad
        ]
        weight_hashes = {
            "frozen": digest(*frozen_checksums),
            "perceptual": hash_network(perceptual),
        }
        loop = Loop(recipe, task, training_log, log_on_first_rank)
        loop.train(recipe.identity(images, tokenizer_id) | {"weights": weight_hashes})
        if ranks.is_first:
            save(decoder, recipe.folder, tokenizer_id)
