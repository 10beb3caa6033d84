"""The training of the tokenizer as a `Task` of the training loop."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from nextscale.infra.training.distributed import Ranks
from nextscale.infra.training.trackers import Sample
from nextscale.lab.tokenizer_training.batches import Batch, StepDraws
from nextscale.lab.tokenizer_training.evaluation import codebook_usage
from nextscale.lab.tokenizer_training.images import ImageDataset
from nextscale.lab.tokenizer_training.loop import warm_cosine
from nextscale.lab.tokenizer_training.recipe import Learning
from nextscale.lab.tokenizer_training.stages import STAGES, Log, StageLosses, prepare
from nextscale.tokenize_offline.model.tokenizer import Tokenizer


@dataclass(frozen=True, eq=False)
class TokenizerTask:
    """The three training stages of a tokenizer. `Task` documents the methods."""

    stages: StageLosses
    images: ImageDataset
    # Both functions receive tokenizer, stage and step after every step, and decide if they are due.
    evaluate: Callable[[Tokenizer, str, int], None]
    draw: Callable[[Tokenizer, str, int], Mapping[str, Sample]]  # This returns images for the log.
    read_ahead: int  # The number of threads that prefetch batches.
    log: Log

    @property
    def learning(self) -> Learning:
        return self.stages.learning

    @property
    def ranks(self) -> Ranks:
        return self.stages.ranks

    @property
    def steps(self) -> Mapping[str, int]:
        return {stage: self.learning.steps_of(stage) for stage in STAGES}

    @property
    def passes(self) -> int:
        return self.learning.gradient_accumulation

    @property
    def network(self) -> Tokenizer:
        return self.stages.tokenizer

    def prepare(self, stage: str) -> None:
        prepare(self.stages, stage, self.images, self.log, self.read_ahead)

    def parameter_groups(self, stage: str) -> list[dict[str, Any]]:
        return self.stages.parameter_groups(stage)

    def learning_rate(self, stage: str, step: int) -> float:
        """Return the learning rate of a step. Stages after the first have half the peak rate."""
        peak = self.learning.learning_rate * (1.0 if stage == "branches" else 0.5)
        return warm_cosine(peak, self.learning.warmup_steps, step, self.steps[stage])

    def batch(self, stage: str, step: int, part: int) -> Batch:
        """Sample micro-batch number ``part`` of a step. Only the joint stage drops scales."""
        draws = StepDraws(self.learning, stage, step)
        return draws.batch(self.images, part, dropout=stage == "joint")

    def losses(self, stage: str, batch: Batch) -> dict[str, Tensor]:
        return self.stages.losses(stage, batch)

    def after_update(self, stage: str, step: int, batch: Batch) -> None:
        """Update the discriminator, and periodically restart unused codes in the joint stage."""
        if self.stages.adversarial:
            self.stages.adversarial.step()

        # Codes are not restarted after the last step, because they would never be trained.
        is_due = step % self.learning.restart_every == 0
        if stage == "joint" and is_due and step < self.steps[stage]:
            self.stages.restart_codes(batch, self.log)

    def on_step(self, stage: str, step: int) -> None:
        self.evaluate(self.network, stage, step)

    def samples(self, stage: str, step: int) -> Mapping[str, Sample]:
        return self.draw(self.network, stage, step)

    def pop_scale_metrics(self, stage: str) -> dict[str, Any]:
        """Return each scale's codebook usage and perplexity since the last call, over all ranks."""
        counts = self.ranks.all_reduce_sum(self.stages.counts)
        self.stages.counts.zero_()
        return {} if stage == "branches" else codebook_usage(counts)

    def state_dict(self) -> dict[str, Any]:
        """Return the state for a checkpoint. All ranks must call this, because they communicate."""
        self.stages.sync_used_codes()
        return self.stages.state_dict()

    def load_state_dict(self, stage: str, state: Mapping[str, Any]) -> None:
        self.stages.load_state_dict(stage, state)
