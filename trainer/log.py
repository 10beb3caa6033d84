"""What a training step reports: speed, and losses by modality, scale, task and source.

The forward and backward passes never read values from the device. A step's metrics, signals and
failed reads all use a single all-reduce and a single copy to the host (`StepTotals.reduce`).
"""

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
from nextscale.packing.loss import TokenLoss
from nextscale.packing.tensors import Label, PackTensors

_BINS = MAX_SCALES + 1  # One column for text, followed by one for each scale.


@dataclass(frozen=True)
class GroupMetrics:
    """The loss and accuracy over the targets that belong to one task or source."""

    num_targets: int
    loss: float  # The weighted mean, in nats.
    accuracy: float


@dataclass(frozen=True)
class StepLog:
    """The metrics of a step over all ranks. Losses are in nats, and None means no targets."""

    step: int  # Steps count from 1.
    loss: float  # The training loss, which is the weighted mean over all targets.
    text_loss: float | None
    vision_loss: float | None  # Codes are weighted by their scale (paper, equation 2).
    text_accuracy: float | None
    scale_losses: list[float | None]  # The unweighted mean for each of the scales 1 to 18.
    scale_accuracies: list[float | None]
    tasks: dict[str, GroupMetrics]
    sources: dict[str, GroupMetrics]
    gradient_norm: float
    learning_rate: float
    num_tokens: int  # Tokens in all packs of the step.
    tokens_per_s: float
    duration_s: float
    data_s: float  # The part of `duration_s` that the first rank spent waiting for packs.
    mfu: float | None  # Model FLOPs, without recomputation, as a fraction of all ranks' peak.
    packs_consumed: int
    packs_per_step: int  # The size of this step, over all ranks.
    num_packs: int  # The size of the pack set, which grows if packs are appended.
    # The fields from `loss` to `sources` for the validation packs, if the step has a checkpoint.
    validation: dict[str, Any] | None = None

    def curves(self) -> Curves:
        """Return the metrics, grouped into TensorBoard's sections."""
        speed = ("tokens_per_s", "mfu", "num_tokens", "duration_s", "data_s")
        validation = _loss_curves(self.validation) if self.validation else {}
        return {
            **_loss_curves(vars(self)),
            **{f"validation_{group}": values for group, values in validation.items()},
            "optimizer": {"learning_rate": self.learning_rate, "gradient_norm": self.gradient_norm},
            "throughput": {name: getattr(self, name) for name in speed},
        }


def _loss_curves(losses: dict[str, Any]) -> Curves:
    """Group the result of `StepTotals.losses` into TensorBoard's sections."""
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
    for kind, groups in (("task", losses["tasks"]), ("source", losses["sources"])):
        curves[f"loss_by_{kind}"] = {name: group.loss for name, group in groups.items()}
        curves[f"accuracy_by_{kind}"] = {name: group.accuracy for name, group in groups.items()}
    return curves


class StepTotals:
    """Loss sums over a step by modality, scale and label. They stay on the device until `reduce`.

    A label is a pair of task and source. ``shared_labels`` lists the labels from earlier steps, in
    the same order on all ranks, so that their sums can be all-reduced. `reduce` extends the list.
    """

    def __init__(self, device: torch.device, shared_labels: list[Label]) -> None:
        self.shared_labels = shared_labels
        self.num_tokens = 0
        self.columns = {label: _BINS + number for number, label in enumerate(shared_labels)}
        # The rows are the sums of 1, weight, weight x loss, loss and correct predictions.
        # The columns are text, then each scale, and then each label.
        self.sums = torch.zeros(5, _BINS + len(shared_labels), dtype=torch.float64, device=device)
        self.by_label: dict[Label, NDArray[np.float64]] = {}
        # Each pack of this rank has a tensor [documents, 2] with sums of weight and weight x loss.
        self.by_document: list[Tensor] = []

    def add(self, pack: PackTensors, result: TokenLoss) -> None:
        """Add the losses of a pack to the sums for their scales, and for their task and source."""
        loss = result.cross_entropy.double()
        weight = pack.weights.double()
        # Each target adds (1, weight, weighted loss, loss, is correct) to the column of its scale.
        # Text has column 0.
        rows = torch.stack(
            [torch.ones_like(loss), weight, weight * loss, loss, result.correct.double()]
        )
        self.num_tokens += pack.num_tokens
        self.sums.index_add_(1, pack.target_scale, rows)

        document_sums = rows.new_zeros(2, len(pack.documents))
        if pack.documents:
            document_sums.index_add_(1, pack.loss_document, rows[1:3])
        self.by_document.append(document_sums.T)

        # It also adds them to the column of its label (task and source). New labels get new
        # columns.
        if pack.labels:
            for label in pack.labels:
                self.columns.setdefault(label, _BINS + len(self.columns))
            num_new_columns = _BINS + len(self.columns) - self.sums.shape[1]
            self.sums = F.pad(self.sums, (0, num_new_columns))

            columns = [self.columns[label] for label in pack.labels]
            document_columns = torch.tensor(columns).to(rows.device, non_blocking=True)
            self.sums.index_add_(1, document_columns[pack.loss_document], rows)

    def reduce(self, ranks: Ranks, *numbers: float | Tensor) -> list[float]:
        """Sum the totals over all ranks, in place. All ranks must call this.

        This takes one all-reduce and one copy to the host. Only a step in which a task or source
        occurs for the first time also needs an all-gather.

        Args:
            ranks: The process group.
            numbers: Further scalars to sum in the same all-reduce.

        Returns:
            The sum over all ranks for each of the ``numbers``.
        """
        # The sums have columns for text and the scales, then for the labels (task and source) that
        # all ranks share from earlier steps, and then for the labels that are new on this rank.
        num_shared_labels = len(self.shared_labels)
        num_shared_columns = _BINS + num_shared_labels
        new_labels = list(self.columns)[num_shared_labels:]
        shared_sums = self.sums[:, :num_shared_columns]
        new_label_sums = self.sums[:, num_shared_columns:]

        scalars = []
        for value in (self.num_tokens, len(new_labels), *numbers):
            if isinstance(value, Tensor):
                scalars.append(value.to(self.sums).view(1))
            else:
                scalars.append(self.sums.new_full([1], value))
        totals = ranks.all_reduce_sum(torch.cat([*scalars, shared_sums.flatten()]))

        # The sums of this rank's documents are not reduced, but share the copy to the host.
        tensors = [totals, *(sums.flatten() for sums in self.by_document)]
        on_host = torch.cat(tensors).cpu()
        totals, *by_document = torch.split(on_host, [len(part) for part in tensors])
        self.by_document = [sums.view(-1, 2) for sums in by_document]

        num_tokens, num_new_labels, *summed_numbers = totals[: len(scalars)].tolist()
        self.sums = totals[len(scalars) :].view(-1, num_shared_columns)
        self.num_tokens = int(num_tokens)
        self.by_label = dict(zip(self.shared_labels, self.sums[:, _BINS:].T.numpy(), strict=True))

        # New labels have different columns on each rank, so their sums are exchanged by name.
        if num_new_labels:
            local_sums = dict(zip(new_labels, new_label_sums.T.tolist(), strict=True))
            for rank_sums in ranks.all_gather_objects(local_sums):
                for label, sums in rank_sums.items():
                    self.by_label[label] = self.by_label.get(label, 0) + np.array(sums)
            # Update the caller's list in place, so that later steps share the new labels.
            self.shared_labels[:] = self.by_label.keys()
        return summed_numbers

    def log(self, duration_s: float, **measured: Any) -> StepLog:
        """Return the step's log entry. ``measured`` has the fields that the sums do not provide."""
        return StepLog(
            num_tokens=self.num_tokens,
            tokens_per_s=self.num_tokens / duration_s,
            duration_s=duration_s,
            **self.losses(),
            **measured,
        )

    def losses(self) -> dict[str, Any]:
        """Return the mean losses and accuracies, named as in `StepLog`. Call `reduce` first."""
        # In each row of sums, element 0 is text, and element s is image scale s.
        count, weight, weighted, loss, correct = self.sums[:, :_BINS]
        means = _ratios(loss, count)
        accuracies = _ratios(correct, count)
        return {
            "loss": _ratio(weighted.sum().item(), weight.sum().item()) or 0.0,
            "text_loss": means[0],
            "vision_loss": _ratio(weighted[1:].sum().item(), weight[1:].sum().item()),
            "text_accuracy": accuracies[0],
            "scale_losses": means[1:],
            "scale_accuracies": accuracies[1:],
            "tasks": self._metrics_by("task"),
            "sources": self._metrics_by("source"),
        }

    def _metrics_by(self, kind: Literal["task", "source"]) -> dict[str, GroupMetrics]:
        """Return the loss and accuracy of each task or source that has a target in this step."""
        totals: dict[str, NDArray[np.float64]] = {}
        for (task, source), sums in sorted(self.by_label.items()):
            name = task if kind == "task" else source
            totals[name] = totals.get(name, 0) + sums

        metrics = {}
        for name, sums in totals.items():
            count, weight, weighted, _, correct = sums.tolist()
            if count:
                metrics[name] = GroupMetrics(int(count), weighted / weight, correct / count)
        return metrics


def _ratios(sums: Tensor, counts: Tensor) -> list[float | None]:
    """Divide two vectors element by element, with None wherever the count is 0."""
    pairs = zip(sums.tolist(), counts.tolist(), strict=True)
    return [_ratio(total, count) for total, count in pairs]


def _ratio(total: float, count: float) -> float | None:
    return total / count if count else None
