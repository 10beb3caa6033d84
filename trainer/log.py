"""What a training step reports: speed, and losses by modality, scale, task and source."""

from dataclasses import dataclass
from typing import Any, Literal

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional as F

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
    """Sums over a step by modality, scale and label. They stay on the device until `reduce`.

    ``shared_labels`` numbers the earlier labels, equally on all ranks. `reduce` extends it.
    """

    def __init__(self, device: torch.device, shared_labels: list[Label]) -> None:
        self.shared_labels, self.num_tokens = shared_labels, 0
        self.columns = {label: _BINS + number for number, label in enumerate(shared_labels)}
        # rows: count, weight, weight x loss, loss, correct; columns: text, scales, and labels
        self.sums = torch.zeros(5, _BINS + len(shared_labels), dtype=torch.float64, device=device)
        self.by_label: dict[Label, NDArray[np.float64]] = {}

    def add(self, pack: PackTensors, result: TokenLoss) -> None:
        """Add the losses of a pack."""
        loss = result.cross_entropy.double()
        weight = pack.weights.double()
        rows = torch.stack(
            [torch.ones_like(loss), weight, weight * loss, loss, result.correct.double()]
        )
        self.num_tokens += pack.num_tokens
        self.sums.index_add_(1, pack.target_scale, rows)
        if pack.labels:
            columns = [self.columns.setdefault(x, _BINS + len(self.columns)) for x in pack.labels]
            of_document = torch.tensor(columns).to(rows.device, non_blocking=True)
            self.sums = F.pad(self.sums, (0, _BINS + len(self.columns) - self.sums.shape[1]))
            self.sums.index_add_(1, of_document[pack.loss_document], rows)

    def reduce(self, ranks: Ranks, *numbers: float | Tensor) -> list[float]:
        """Sum the totals and other ``numbers`` over the ranks, and return the sums of the latter.

        This takes one `all_reduce` and one copy to the host. Only a step in which a label occurs
        for the first time also gathers objects. All ranks must call this.
        """
        width, new_labels = (
            _BINS + len(self.shared_labels),
            [*self.columns][len(self.shared_labels) :],
        )
        scalars = [
            value.to(self.sums).view(1)
            if isinstance(value, Tensor)
            else self.sums.new_full([1], value)
            for value in (self.num_tokens, len(new_labels), *numbers)
        ]
        totals = ranks.all_reduce_sum(torch.cat([*scalars, self.sums[:, :width].flatten()])).cpu()
        num_tokens, num_new_labels, *others = totals[: len(scalars)].tolist()
        of_new_labels, self.sums = self.sums[:, width:], totals[len(scalars) :].view(-1, width)
        self.num_tokens = int(num_tokens)
        self.by_label = dict(zip(self.shared_labels, self.sums[:, _BINS:].T.numpy(), strict=True))
        if num_new_labels:
            own = dict(zip(new_labels, of_new_labels.T.tolist(), strict=True))
            for of_rank in ranks.all_gather_objects(own):
                for label, sums in of_rank.items():
                    self.by_label[label] = self.by_label.get(label, 0) + np.array(sums)
            self.shared_labels[:] = self.by_label
        return others

    def log(self, duration_s: float, **measured: Any) -> StepLog:
        """Return the log entry of the step; ``measured`` has its remaining fields."""
        return StepLog(
            num_tokens=self.num_tokens,
            tokens_per_s=self.num_tokens / duration_s,
            duration_s=duration_s,
            **self.losses(),
            **measured,
        )

    def losses(self) -> dict[str, Any]:
        """Return the fields of `StepLog` from ``loss`` to ``sources``, after `reduce`."""
        count, weight, weighted, loss, correct = self.sums[:, :_BINS]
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
        totals: dict[str, NDArray[np.float64]] = {}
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
