"""The tensors of a pack for the decoder and the loss.

They contain index lists for each kind of position of `infra.sequence.layout`, so that the model
processes each kind with a single operation.
"""

from collections import abc
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from nextscale.infra.sequence.layout import NO_TARGET, ImageSpan, Sequence
from nextscale.infra.sequence.schedules import Schedule
from nextscale.trainer.config import ModelConfig
from nextscale.trainer.loss import scale_weights
from nextscale.trainer.rope import positions_3d
from nextscale.trainer.vision_inputs import sequence_taps

Label = tuple[str, str]
"""Task and source of a document. The log reports a loss for each."""


@dataclass(frozen=True, eq=False)
class PackTensors:
    """A pack of T positions: T_t text-like, T_v vision, T_l with a target."""

    text_index: Tensor  # [T_t] positions of text, <boi>, <eoi>
    text_ids: Tensor  # [T_t]
    vision_index: Tensor  # [T_v]
    input_codes: Tensor  # of all images, without offset
    tap_index: Tensor  # [T_v, taps] indices of input codes, see `vision_inputs`
    tap_weights: Tensor  # [T_v, taps] fp32
    cell_centres: Tensor  # [T_v, 2] fp32: y and x as shares of the image's height and width
    scale: Tensor  # [T_v] scale of the position's grid, 1-based
    length_index: Tensor  # positions with a scale-length embedding: <boi> and vision
    length: Tensor  # K, their number of scales
    positions: Tensor  # [T, 3] fp32
    key_start: Tensor  # [T]
    key_end: Tensor  # [T]
    loss_index: Tensor  # [T_l] positions with a target
    targets: Tensor  # [T_l] vocabulary ids
    target_codes: Tensor  # of the positions that predict a code, without offset
    weights: Tensor  # [T_l] fp32: 1 for text, equation 2 for codes
    target_scale: Tensor  # [T_l] 0 for text, s for a code of scale s
    loss_document: Tensor  # [T_l] index of the document in the pack
    images: tuple[ImageSpan, ...]
    labels: tuple[Label, ...] = ()  # one per document, or empty

    @property
    def num_tokens(self) -> int:
        return len(self.positions)

    def to(self, device: torch.device) -> "PackTensors":
        """Return a copy on ``device``, without waiting for its earlier operations."""
        tensors: Any = {
            name: value.to(device, non_blocking=device.type == "cuda")
            for name, value in vars(self).items()
            if isinstance(value, Tensor)
        }
        return replace(self, **tensors)


def pack_tensors(
    sequence: Sequence,
    config: ModelConfig,
    scale_alpha: float,
    labels: abc.Iterable[Label] = (),
    answer_weight: float = 1.0,
) -> PackTensors:
    """Return the tensors of a pack on the CPU. ``scale_alpha`` is the exponent of equation 2."""
    tap_index, tap_weights = sequence_taps(sequence, config.image_inputs == "accumulated")
    is_vision, has_length = sequence.scale > 0, sequence.num_scales > 0
    has_target, is_text = sequence.targets != NO_TARGET, ~is_vision
    cells = sequence.cells.T[is_vision].astype(np.float32)  # row, column, height, width
    has_loss = np.array([image.loss for image in sequence.images], bool)
    lengths = np.array([image.schedule.num_codes for image in sequence.images], np.int64)

    def integers(values: NDArray[np.integer]) -> Tensor:
        return torch.from_numpy(values.astype(np.int64, copy=False))

    return PackTensors(
        text_index=integers(np.flatnonzero(is_text)),
        text_ids=integers(sequence.token_ids[is_text]),
        vision_index=integers(np.flatnonzero(is_vision)),
        input_codes=integers(sequence.input_codes),
        tap_index=torch.from_numpy(tap_index),
        tap_weights=torch.from_numpy(tap_weights),
        cell_centres=torch.from_numpy((cells[:, :2] + np.float32(0.5)) / cells[:, 2:]),
        scale=integers(sequence.scale[is_vision]),
        length_index=integers(np.flatnonzero(has_length)),
        length=integers(sequence.num_scales[has_length]),
        positions=torch.from_numpy(positions_3d(sequence, config)),
        key_start=integers(sequence.key_start),
        key_end=integers(sequence.key_end),
        loss_index=integers(np.flatnonzero(has_target)),
        targets=integers(sequence.targets[has_target]),
        target_codes=integers(sequence.target_codes[np.repeat(has_loss, lengths)]),
        weights=torch.from_numpy(loss_weights(sequence, scale_alpha, answer_weight)[has_target]),
        target_scale=integers(sequence.target_scale[has_target]),
        loss_document=integers(sequence.document[has_target]),
        images=sequence.images,
        labels=tuple(labels),
    )


def loss_weights(
    sequence: Sequence, scale_alpha: float, answer_weight: float = 1.0
) -> NDArray[np.float32]:
    """Return [T] weights of the cross-entropy: equation 2 for codes, and 1 for text.

    Text after a condition image has ``answer_weight`` instead.
    """
    weights = np.ones(sequence.num_tokens, np.float32)
    for image in sequence.images:
        if image.role == "condition":
            end = np.searchsorted(sequence.document, image.document, side="right")
            weights[image.stop - 1 : end] = answer_weight
        elif image.loss:  # <boi> predicts the 1 x 1 code
            codes = _code_weights(image.schedule, scale_alpha)
            weights[image.start : image.stop - 1] = codes
    return weights


@lru_cache(maxsize=256)
def _code_weights(schedule: Schedule, scale_alpha: float) -> NDArray[np.float64]:
    grids = schedule.grids
    return np.repeat(scale_weights(grids, scale_alpha), [h * w for h, w in grids])
