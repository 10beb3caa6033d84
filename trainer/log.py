"""What a training step reports: speed, and losses by modality, scale, task and source."""

from dataclasses import dataclass
from typing import Any, Literal

import torch
from torch import Tensor

from nextscale.infra.sequence.schedules import MAX_SCALES
from nextscale.infra.training.distributed import Ranks
from nextscale.infra.training.log import Curves
from nextscale.trainer.batch import Label, PackTensors
from nextscale.trainer.loss import TokenLoss

_BINS = MAX_SCALES + 1  # text, then the scales


@dataclass(frozen=True)
class Share:
    """Loss and accuracy over the positions with a target of a task or source."""

    num_targets: int
    loss: float  # weighted mean
    accuracy: float


@dataclass(frozen=True)
class StepLog:
    """A step over all ranks and micro-batches. Losses are in nats; None means no targets."""

    step: int  # 1-based
    loss: float  # the training loss: weighted mean over all positions with a target
    text_loss: float | None
    vision_loss: float | None  # weighted by equation 2
    text_accuracy: float | None
    scale_losses: list[float | None]  # unweighted means of scales 1 to 18
    scale_accuracies: list[float | None]
    tasks: dict[str, Share]
    sources: dict[str, Share]
    gradient_norm: float
    learning_rate: float
    num_tokens: int  # of all packs of the step
    tokens_per_s: float
    duration_s: float
    data_s: float  # part of duration_s that the first rank waited for packs
    mfu: float | None  # model FLOPs (without recomputation) as a share of the peak of all ranks
    packs_consumed: int
    # The fields from `loss` to `sources` for the validation packs, if the step has a checkpoint.
    validation: dict[str, Any] | None = None

    def curves(self) -> Curves:
        """Return the values in the groups of TensorBoard."""
        speed = ("tokens_per_s", "mfu", "num_tokens", "duration_s", "data_s")
        validation = _loss_curves(self.validation) if self.validation else {}
        return {
            **_loss_curves(vars(self)),
            **{f"validation_{group}": values for group, values in validation.items()},
            "optimizer": {"learning_rate": self.learning_rate, "gradient_norm": self.gradient_norm},
            "throughput": {name: getattr(self, name) for name in speed},
        }


def _loss_curves(losses: dict[str, Any]) -> Curves:
    """Return the groups for a result of `StepTotals.losses`."""
    curves = {
        "loss": {
            "all": losses["loss"],
            "text": losses["text_loss"],
            "vision": losses["vision_loss"],
        },
        "loss_by_scale": losses["scale_losses"],
        "accuracy": {"text": losses["text_accuracy"]},
        "accuracy_by_scale": losses["scale_accuracies"],
    }
    for label, shares in (("task", losses["tasks"]), ("source", losses["sources"])):
        curves[f"loss_by_{label}"] = {name: share.loss for name, share in shares.items()}
        curves[f"accuracy_by_{label}"] = {name: share.accuracy for name, share in shares.items()}
    return curves


class StepTotals:
    """Sums over a step by modality, scale and label. They stay on the device to avoid a sync."""

    def __init__(self, device: torch.device) -> None:
        # rows: count, weight, weight x loss, loss, correct; columns: text, scales, or a label
        self.sums = torch.zeros(5, _BINS, dtype=torch.float64, device=device)
        self.tokens = torch.zeros(1, dtype=torch.float64, device=device)
        self.by_label: dict[Label, Tensor] = {}

    def add(self, pack: PackTensors, result: TokenLoss) -> None:
        """Add the losses of a pack."""
        loss = result.cross_entropy.double()
        weight = pack.weights.double()
        rows = torch.stack(
            [torch.ones_like(loss), weight, weight * loss, loss, result.correct.double()]
        )
        self.sums.index_add_(1, pack.target_scale, rows)
        self.tokens += pack.num_tokens
        if pack.labels:
            documents = rows.new_zeros(len(rows), len(pack.labels))
            documents.index_add_(1, pack.loss_document, rows)
            for label, sums in zip(pack.labels, documents.T, strict=True):
                self.by_label[label] = self.by_label.get(label, 0) + sums

    def reduce(self, ranks: Ranks) -> "StepTotals":
        """Sum over the ranks, which may have different labels."""
        self.sums, self.tokens = ranks.total(self.sums), ranks.total(self.tokens)
        by_label = {label: sums.cpu() for label, sums in self.by_label.items()}
        self.by_label = {}
        for labels in ranks.gather_objects(by_label):
            for label, sums in labels.items():
                self.by_label[label] = self.by_label.get(label, 0) + sums
        return self

    def log(self, duration_s: float, **measured: Any) -> StepLog:
        """Return the log entry of the step; ``measured`` has its remaining fields."""
        num_tokens = int(self.tokens)
        return StepLog(
            num_tokens=num_tokens,
            tokens_per_s=num_tokens / duration_s,
            duration_s=duration_s,
            **self.losses(),
            **measured,
        )

    def losses(self) -> dict[str, Any]:
        """Return the fields of `StepLog` from ``loss`` to ``sources``."""
        count, weight, weighted, loss, correct = self.sums.cpu()
        means, accuracies = _ratios(loss, count), _ratios(correct, count)
        return {
            "loss": _ratios(weighted.sum()[None], weight.sum()[None])[0] or 0.0,
            "text_loss": means[0],
            "vision_loss": _ratios(weighted[1:].sum()[None], weight[1:].sum()[None])[0],
            "text_accuracy": accuracies[0],
            "scale_losses": means[1:],
            "scale_accuracies": accuracies[1:],
            "tasks": self._shares(0),
            "sources": self._shares(1),
        }

    def _shares(self, part: Literal[0, 1]) -> dict[str, Share]:
        """Return the results by task (part 0) or source (part 1) with a target in this step."""
        totals: dict[str, Tensor] = {}
        for label, sums in sorted(self.by_label.items()):
            name = label[part]
            totals[name] = totals.get(name, 0) + sums
        shares = {}
        for name, sums in totals.items():
            count, weight, weighted, _, correct = sums.tolist()
            if count:
                shares[name] = Share(int(count), weighted / weight, correct / count)
        return shares


def _ratios(sums: Tensor, counts: Tensor) -> list[float | None]:
    pairs = zip(sums.tolist(), counts.tolist(), strict=True)
    return [total / count if count else None for total, count in pairs]
