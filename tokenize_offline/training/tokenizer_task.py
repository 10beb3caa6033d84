"""The training of the tokenizer as a `Task` of the training loop."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from nextscale.infra.training.distributed import Ranks
from nextscale.infra.training.trackers import Sample
from nextscale.tokenize_offline.model.tokenizer import Tokenizer
from nextscale.tokenize_offline.training.batches import Batch, StepDraws
from nextscale.tokenize_offline.training.evaluation import codebook_usage
from nextscale.tokenize_offline.training.images import ImageDataset
from nextscale.tokenize_offline.training.loop import warm_cosine
from nextscale.tokenize_offline.training.recipe import Learning
from nextscale.tokenize_offline.training.stages import STAGES, Log, StageLosses, prepare


@dataclass(frozen=True, eq=False)
class TokenizerTask:
    """All stages over one set of images."""

    stages: StageLosses
    images: ImageDataset
    evaluate: Callable[[Tokenizer, str, int], None]  # called after every step
    draw: Callable[[Tokenizer, str, int], Mapping[str, Sample]]  # likewise
    read_ahead: int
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
        peak = self.learning.learning_rate * (1.0 if stage == "branches" else 0.5)
        return warm_cosine(peak, self.learning.warmup_steps, step, self.steps[stage])

    def batch(self, stage: str, step: int, part: int) -> Batch:
        draws = StepDraws(self.learning, stage, step)
        return draws.batch(self.images, part, dropout=stage == "joint")

    def losses(self, stage: str, batch: Batch) -> dict[str, Tensor]:
        return self.stages.losses(stage, batch)

    def after_update(self, stage: str, step: int, batch: Batch) -> None:
        if self.stages.adversarial:
            self.stages.adversarial.step()
        # Not after the last step, because the restarted codes would never be trained.
        is_due = step % self.learning.restart_every == 0
        if stage == "joint" and is_due and step < self.steps[stage]:
            self.stages.restart_codes(batch, self.log)

    def on_step(self, stage: str, step: int) -> None:
        self.evaluate(self.network, stage, step)

    def samples(self, stage: str, step: int) -> Mapping[str, Sample]:
        return self.draw(self.network, stage, step)

    def log_values(self, stage: str) -> dict[str, Any]:
        """Return the shares and perplexities by scale; null without codes of a scale."""
        counts = self.ranks.all_reduce_sum(self.stages.counts)
        self.stages.counts.zero_()
        return {} if stage == "branches" else codebook_usage(counts)

    def state_dict(self) -> dict[str, Any]:
        self.stages.sync_used_codes()
        return self.stages.state_dict()

    def load_state_dict(self, stage: str, state: Mapping[str, Any]) -> None:
        self.stages.load_state_dict(stage, state)
