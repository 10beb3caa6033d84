"""Train a diffusion decoder, in the training loop of the tokenizer: ``nextscale train``.

The first stage draws images of the tokenizer's size, and the second stage of twice the size (paper,
section 3.3). All random choices are functions of the seed, the step and the image's number in the
step, so that training resumes exactly.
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
from nextscale.infra.networks.weight_files import content
from nextscale.infra.recipe_paths import FilePath, PathOrName
from nextscale.infra.schema import digest
from nextscale.infra.sequence.paper_schedules import ROWS
from nextscale.infra.sequence.schedules import PIXELS_PER_CELL, Schedule
from nextscale.infra.training.checkpoint import checksum, lock_folder
from nextscale.infra.training.distributed import Ranks, join_ranks, num_processes
from nextscale.infra.training.log import TrainingLog
from nextscale.infra.training.trackers import Sample
from nextscale.tokenize_offline import checkpoint
from nextscale.tokenize_offline.codes import to_unit
from nextscale.tokenize_offline.diffusion.decoder import (
    DecoderCondition,
    DecoderSettings,
    DiffusionDecoder,
    save,
)
from nextscale.tokenize_offline.training.batches import StepDraws
from nextscale.tokenize_offline.training.loop import Loop, warm_cosine
from nextscale.tokenize_offline.training.perceptual import (
    PerceptualDistance,
    PerceptualSettings,
    load_perceptual,
)
from nextscale.tokenize_offline.training.recipe import Learning
from nextscale.tokenize_offline.training.stages import Log

logger = logging.getLogger(__name__)

_STEPS_PER_GROUP = 256  # steps whose images come from the same row group of tokens
_NUM_SAMPLES = 2  # images in the log
_NOT_IN_IDENTITY = (
    *("tokenized_dataset", "output", "device", "num_threads", "read_ahead"),
    *("batch_size", "gradient_accumulation", "log_every", "save_every"),
    *("sample_every", "wandb_project"),
)


@dataclass(frozen=True, kw_only=True)
class TrainDecoder:
    """A recipe with ``kind: diffusion_training``."""

    tokenized_dataset: PathOrName  # its recipe: images after `nextscale run --until tokenize`
    output: FilePath  # a folder for the decoder, its log and its checkpoints
    steps: int = 50_000  # at the images' size
    double_steps: int = 0  # after that, at twice the size; 0: the decoder keeps the size
    batch_size: int = 8  # parts of images per process and pass
    part_size: int = 0  # side of the parts at the images' size, in pixels; 0: as large as possible
    parts_per_image: int = 4  # in a batch; more are faster, because each image is decoded once
    gradient_accumulation: int = 1  # passes per process and step
    learning_rate: float = 2e-4
    warmup_steps: int = 100  # in each stage
    seed: int = 0
    num_threads: int = 1  # per process, on the CPU
    device: str = "auto"  # cpu, cuda or cuda:N; auto: a GPU if one is available
    read_ahead: int = 2  # threads per process that read images
    log_every: int = 100  # steps
    save_every: int = 500  # steps
    sample_every: int = 0  # steps between sample images in the log; 0: none
    wandb_project: str | None = None  # also log to this project of Weights & Biases
    decoder: DecoderSettings = field(default_factory=DecoderSettings)
    perceptual: PerceptualSettings = field(default_factory=PerceptualSettings)  # a second loss

    def __post_init__(self) -> None:
        names = ("steps", "batch_size", "gradient_accumulation", "num_threads", "read_ahead")
        check_range(self, (*names, "log_every", "save_every", "parts_per_image"), 1)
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
        """Return the settings that must not change when training resumes."""
        tree = {k: v for k, v in config.as_dict(self).items() if k not in _NOT_IN_IDENTITY}
        per_step = self.batch_size * self.gradient_accumulation * num_processes()
        return tree | {"images_per_step": per_step, "images": images, "tokenizer": tokenizer}


class TrainingImage(NamedTuple):
    """An image and its codes."""

    schedule: Schedule
    codes: NDArray[np.integer]  # [N]
    rgb: Pixels  # [H, W, 3] of one or two times the size of the codes
    caption: str


Draw = Callable[[np.random.Generator, np.random.Generator, int], TrainingImage]
"""Samples an image by (a generator, that of the row group, the factor of the size)."""


@dataclass(frozen=True, eq=False)
class DecoderBatch:
    """Square parts of images, so that images of all shapes fit into one batch."""

    images: Sequence[TrainingImage]
    corners: Sequence[tuple[int, int]]  # top and left cell of each part
    pixels: Tensor  # [B, 3, S, S] in [-1, 1]
    rngs: Sequence[np.random.Generator]  # for the noise of each image
    shift: tuple[int, int]  # pixels at the top and the left that the perceptual loss leaves out

    def __len__(self) -> int:
        return len(self.images)

    def to(self, device: torch.device) -> "DecoderBatch":
        return replace(self, pixels=self.pixels.to(device))


@dataclass(frozen=True, eq=False)
class DecoderTask:
    """The training of a diffusion decoder for the `Loop`."""

    recipe: TrainDecoder
    decoder: DiffusionDecoder
    draw: Draw
    ranks: Ranks
    perceptual: PerceptualDistance | None

    @property
    def steps(self) -> Mapping[str, int]:
        stages = {"base": self.recipe.steps, "double": self.recipe.double_steps}
        return {stage: steps for stage, steps in stages.items() if steps}

    @property
    def passes(self) -> int:
        return self.recipe.gradient_accumulation

    @property
    def network(self) -> DiffusionDecoder:
        return self.decoder

    def prepare(self, stage: str) -> None:
        self.decoder.factor = 2 if stage == "double" else 1

    def parameter_groups(self, stage: str) -> list[dict[str, Any]]:
        return [{"params": list(self.decoder.trained().values()), "scale": 1.0}]

    def learning_rate(self, stage: str, step: int) -> float:
        recipe = self.recipe
        return warm_cosine(recipe.learning_rate, recipe.warmup_steps, step, self.steps[stage])

    def batch(self, stage: str, step: int, part: int) -> DecoderBatch:
        learning, factor = Learning(seed=self.recipe.seed), 2 if stage == "double" else 1
        draws = StepDraws(learning, stage, step)
        groups = StepDraws(learning, stage, step // _STEPS_PER_GROUP)
        first = part * self.recipe.batch_size
        numbers = range(first, first + self.recipe.batch_size)
        rngs = [draws.rng("part", number) for number in numbers]
        # By the number in the step, so that the images do not depend on the size of a batch.
        owners = [number // self.recipe.parts_per_image for number in numbers]
        drawn = {
            owner: self.draw(draws.rng("image", owner), groups.rng("row group"), factor)
            for owner in dict.fromkeys(owners)
        }
        images = [drawn[owner] for owner in owners]
        side = self._side(images[0].schedule.num_scales)
        corners, parts = [], []
        for image, rng in zip(images, rngs, strict=True):
            height, width = image.schedule.grids[-1]
            top, left = (int(rng.integers(n - side + 1)) for n in (height, width))
            corners.append((top, left))
            scale = PIXELS_PER_CELL * factor
            rows, columns = (slice(scale * i, scale * (i + side)) for i in (top, left))
            parts.append(image.rgb[rows, columns])
        top, left = draws.rng("shift").integers(PIXELS_PER_CELL, size=2).tolist()
        return DecoderBatch(images, corners, to_unit(parts), rngs, (top, left))

    def _side(self, num_scales: int) -> int:
        """Return the side of the parts in cells, at most of the smallest side of all schedules."""
        largest = min(min(row.grids[num_scales - 1]) for row in ROWS)
        return min(self.recipe.part_size // PIXELS_PER_CELL or largest, largest)

    def losses(self, stage: str, batch: DecoderBatch) -> dict[str, Tensor]:
        decoder, device = self.decoder, self.ranks.device
        condition = self._condition(batch)
        target = decoder.network.encode(batch.pixels)
        shape = target.shape[1:]
        noise = np.stack([rng.standard_normal(shape, np.float32) for rng in batch.rngs])
        levels = np.array([rng.standard_normal() for rng in batch.rngs], np.float32)
        # Most steps train the middle of the flow, which is hardest (Esser et al. 2024).
        sigma = torch.from_numpy(levels).to(device).sigmoid()
        if decoder.settings.one_step:
            sigma = torch.ones_like(sigma)
        start = decoder.start(condition, torch.from_numpy(noise).to(device))
        latents = torch.lerp(target, start, sigma[:, None, None, None])
        captions = [image.caption for image in batch.images]
        velocity = decoder.velocity(latents, sigma, condition, captions)
        predicted = latents - sigma[:, None, None, None] * velocity
        losses = {"image": F.mse_loss(predicted, target)}
        if self.perceptual:
            # At a fixed position, the decoder learns artefacts that the network's strides skip.
            top, left = batch.shift
            drawn = decoder.network.decode(predicted)[..., top:, left:]
            distances = self.perceptual(drawn, batch.pixels[..., top:, left:])
            losses["perceptual"] = self.recipe.perceptual.weight * distances.mean()
        return losses

    def _condition(self, batch: DecoderBatch) -> DecoderCondition:
        """Return the condition of the images' parts."""
        parts, previous = [], None
        for image, (top, left) in zip(batch.images, batch.corners, strict=True):
            if image is not previous:
                codes = torch.from_numpy(image.codes.astype(np.int64))[None].to(self.ranks.device)
                whole = self.decoder.read(codes, image.schedule.grids)
                previous = image
            bottom, right = (start + self._side(image.schedule.num_scales) for start in (top, left))
            parts.append(
                [
                    maps[:, :, scale * top : scale * bottom, scale * left : scale * right]
                    for scale, maps in zip((1, 4, PIXELS_PER_CELL), whole, strict=True)
                ]
            )
        return DecoderCondition(*map(torch.cat, zip(*parts, strict=True)))

    def after_update(self, stage: str, step: int, batch: DecoderBatch) -> None:
        """Nothing else depends on the weights."""

    def on_step(self, stage: str, step: int) -> None:
        """The log contains everything."""

    def samples(self, stage: str, step: int) -> dict[str, Sample]:
        """Return the same training images at every call, each next to the decoder's version."""
        if not self.recipe.sample_every or step % self.recipe.sample_every:
            return {}
        draws, samples = StepDraws(Learning(seed=self.recipe.seed), stage, 0), dict[str, Sample]()
        for number in range(_NUM_SAMPLES):
            rngs = draws.rng("image", number), draws.rng("row group")
            image = self.draw(*rngs, self.decoder.factor)
            decoded = self.decoder.draw(image.codes, image.schedule, image.caption)
            samples[f"samples/{stage}_{number + 1}"] = np.hstack([image.rgb, decoded])
        return samples

    def log_values(self, stage: str) -> dict[str, Any]:
        return {}

    def state_dict(self) -> dict[str, Any]:
        return {name: p.detach() for name, p in self.decoder.trained().items()}

    def load_state_dict(self, stage: str, state: Mapping[str, Any]) -> None:
        self.prepare(stage)
        self.decoder.load_trained(dict(state))


def train_decoder(
    recipe: TrainDecoder, tokenizer: str, draw: Draw, images: str, log: Log = logger.info
) -> None:
    """Train or resume, and write the decoder to the output folder.

    ``tokenizer`` is the path of the one that created the codes, and ``images`` identifies their
    table. Raises ConfigError if the network or the checkpoint to resume from is invalid.
    """
    torch.set_num_threads(recipe.num_threads)
    with (
        join_ranks(recipe.device) as ranks,
        lock_folder(recipe.folder, ranks),
        TrainingLog(recipe.folder, recipe, ranks) as training_log,
    ):
        torch.manual_seed(recipe.seed)  # of the initial weights
        with ranks.raise_on_all_ranks():
            decoder = DiffusionDecoder(recipe.decoder, checkpoint.load(tokenizer))
            settings = recipe.perceptual
            perceptual = load_perceptual(settings, ranks.device) if settings.weight else None
        decoder.to(ranks.device)
        say = log if ranks.is_first else lambda line: None
        tokenizer_id = checkpoint.identity(tokenizer)
        task = DecoderTask(recipe, decoder, draw, ranks, perceptual)
        # A checkpoint does not contain the frozen networks, whose files may have been replaced.
        frozen = [str(checksum(p)) for p in decoder.parameters() if not p.requires_grad]
        weights = {"frozen": digest(*frozen), "perceptual": content(perceptual)}
        loop = Loop(recipe, task, training_log, say)
        loop.train(recipe.identity(images, tokenizer_id) | {"weights": weights})
        if ranks.is_first:
            save(decoder, recipe.folder, tokenizer_id)
