"""The random choices of a training step: level, schedule, images, crops, dropped scales and noise.

Each choice is a function of (seed, stage, step) and, if it belongs to one image, of the image's
number in the step, counted over processes and passes. Therefore, training resumes exactly without
stored random states, and two processes with 32 images choose the same as one with 64. At levels 512
and 1024, a pass has a quarter and a sixteenth of the images, but at least one. The choices are then
only equal if the number of images is, which `TrainTokenizer.identity` records.
"""

from collections import deque
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from nextscale.infra.schema import digest
from nextscale.infra.sequence.paper_schedules import ROWS
from nextscale.infra.sequence.schedules import Grid
from nextscale.lab.tokenizer_training.images import ImageDataset, draw_crop
from nextscale.lab.tokenizer_training.recipe import Learning
from nextscale.tokenize_offline.codes import to_unit

_STEPS_PER_GROUP = 16  # This many consecutive steps sample from the same row groups of documents.


@dataclass(frozen=True, eq=False)
class Batch:
    """The images of one process in one pass, with their random choices."""

    pixels: Tensor  # The images [B, 3, H, W] in [-1, 1].
    grids: Sequence[Grid]  # The grid of each scale, ending with (H/16, W/16).
    keep: list[bool] | None  # Whether scale dropout keeps each scale. None keeps all.
    draws: "StepDraws"
    numbers: range  # The indices of these images within the whole step.

    def __len__(self) -> int:
        return len(self.numbers)

    def noise(self, channels: int) -> Tensor:
        """Return reproducible Gaussian noise for the features, [B, channels, H/16, W/16]."""
        shape = (channels, *self.grids[-1])
        rows = [
            self.draws.rng("noise", number).standard_normal(shape, np.float32)
            for number in self.numbers
        ]
        return torch.from_numpy(np.stack(rows)).to(self.pixels.device)

    def to(self, device: torch.device) -> "Batch":
        """Copy the batch to a device. The copy to a GPU is asynchronous."""
        if device.type == "cpu":
            return self
        pixels = self.pixels.pin_memory().to(device, non_blocking=True)
        return Batch(pixels, self.grids, self.keep, self.draws, self.numbers)


@dataclass(frozen=True)
class StepDraws:
    """The random choices of one step of one stage."""

    learning: Learning
    stage: str
    step: int

    def rng(self, purpose: str, number: int = 0) -> np.random.Generator:
        """Return a generator that depends only on seed, stage, step, purpose and image number."""
        parts = (str(self.learning.seed), self.stage, str(self.step), purpose, str(number))
        return np.random.default_rng(int(digest("tokenizer-step", *parts), 16))

    def group_rng(self, number: int) -> np.random.Generator:
        """Return the generator that picks the Parquet row group for image ``number`` of a step.

        It stays the same for 16 steps, so that cached row groups are reused. The images of a batch
        switch to a new row group in different steps, which spreads the reads.
        """
        window = (self.step + number) // _STEPS_PER_GROUP
        return StepDraws(self.learning, self.stage, window).rng("row group", number)

    def torch_generator(self, purpose: str) -> torch.Generator:
        """Return a torch generator for one purpose, on the CPU."""
        seed = int(self.rng(purpose).integers(2**63))
        return torch.Generator().manual_seed(seed)

    def level(self) -> int:
        """Sample this step's image resolution: 256, 512 or 1024."""
        uniform = self.rng("level").random()
        if uniform < self.learning.level_1024_share:
            return 1024
        if uniform < self.learning.level_1024_share + self.learning.level_512_share:
            return 512
        return 256

    def batch(
        self, images: ImageDataset, part: int, *, dropout: bool = False, level: int | None = None
    ) -> Batch:
        """Sample the random crops of one micro-batch.

        All micro-batches of a step have the same level, schedule and dropped scales, so their mean
        gradient equals the gradient of one large batch.

        Args:
            images: The training images.
            part: The index of the micro-batch in the step, ``pass_index * num_ranks + rank``.
            dropout: Whether this step may drop scales.
            level: The image resolution. If None, it is sampled.
        """
        level = level or self.level()
        row = ROWS[int(self.rng("schedule").integers(len(ROWS)))]

        size = self.learning.images_at(level)
        numbers = range(part * size, (part + 1) * size)
        crops = [
            draw_crop(images, self.rng("image", number), row, level, self.group_rng(number))
            for number in numbers
        ]

        grids = row.at(level).grids
        keep = self._sample_kept_scales(len(grids)) if dropout else None
        return Batch(to_unit(crops), grids, keep, self, numbers)

    def _sample_kept_scales(self, num_scales: int) -> list[bool] | None:
        """Return whether each scale survives scale dropout, or None if this step has no dropout.

        The first scale is always kept.
        """
        rng = self.rng("scales")
        if rng.random() >= self.learning.scale_dropout_share:
            return None
        kept = rng.random(num_scales - 1) >= self.learning.scale_dropout
        return [True, *kept.tolist()]


def prefetch[T](
    create: Callable[[int], T], start: int, stop: int, num_threads: int
) -> Generator[T]:
    """Yield ``create(start)`` to ``create(stop - 1)`` in order, computed in advance by threads.

    Closing the iterator (`contextlib.closing`) ends the threads.

    Args:
        create: Computes one result. Its exception is raised when this result is due.
        start: The first argument for ``create``.
        stop: The end of the range, which is excluded.
        num_threads: Each thread is at most two results ahead. With 0, nothing is prefetched.
    """
    if num_threads == 0:
        yield from map(create, range(start, stop))
        return

    waiting = deque[Future[T]]()
    with ThreadPoolExecutor(num_threads, thread_name_prefix="prefetch") as pool:
        try:
            for number in range(start, stop):
                waiting.append(pool.submit(create, number))
                if len(waiting) > 2 * num_threads:
                    yield waiting.popleft().result()
            while waiting:
                yield waiting.popleft().result()
        finally:
            for future in waiting:
                future.cancel()
