"""The tensors of a pack, for any decoder and its loss. Unlike the reader, this needs PyTorch.

They contain an index list for each kind of position in `infra.sequence.layout`, so that the model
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

from nextscale.infra.sequence.layout import (
    NO_TARGET,
    Counts,
    ImageSpan,
    Sequence,
    Text,
    Vocabulary,
    layout,
)
from nextscale.infra.sequence.schedules import Grid, Schedule
from nextscale.infra.tables.traces import TracedDocument
from nextscale.packing.packs import Pack
from nextscale.packing.positions import positions_3d

Label = tuple[str, str]
"""Task and source of a document. The log reports a loss for each."""


@dataclass(frozen=True, eq=False)
class PackTensors:
    """The model's inputs and targets for a pack of T positions.

    T_t positions are text or special tokens, T_v are image cells, and T_l have a target.
    """

    text_index: Tensor  # [T_t] Positions of text, <boi> and <eoi>.
    text_ids: Tensor  # [T_t] Vocabulary ids at the text positions.
    vision_index: Tensor  # [T_v] Positions of image cells.
    input_codes: Tensor  # The input codes of all images, without the vocabulary offset.
    cell_centres: Tensor  # [T_v, 2] The y and x of each cell as fractions of the image, in fp32.
    scale: Tensor  # [T_v] The scale of each cell's grid, from 1.
    length_index: Tensor  # Positions with a scale-length embedding: <boi> and image cells.
    length: Tensor  # The image's number of scales K, for each position in `length_index`.
    positions: Tensor  # [T, 3] Rotary coordinates, in fp32.
    key_start: Tensor  # [T] The first key that each position attends to.
    key_end: Tensor  # [T] The key after the last one that each position attends to.
    loss_index: Tensor  # [T_l] Positions with a target.
    text_target_index: Tensor  # The indices into `loss_index` whose targets are text or <boi>.
    text_targets: Tensor  # The vocabulary ids of these targets.
    code_target_index: Tensor  # The indices into `loss_index` whose targets are codes.
    target_codes: Tensor  # These codes, without the vocabulary offset.
    weights: Tensor  # [T_l] Loss weights in fp32 (see `loss_weights`).
    target_scale: Tensor  # [T_l] The scale of each target code, or 0 for text.
    loss_document: Tensor  # [T_l] Index of each target's document in the pack.
    images: tuple[ImageSpan, ...]
    vocabulary: Vocabulary
    labels: tuple[Label, ...] = ()  # The task and source of each document. This may be empty.
    number: int = 0  # The pack's number, for the trace.
    documents: tuple[TracedDocument, ...] = ()  # Only the trace needs them.

    @property
    def num_tokens(self) -> int:
        return len(self.positions)

    @property
    def counts(self) -> Counts:
        """The counts that determine the pack's cost. On a GPU, this waits for the device."""
        return Counts(
            num_tokens=self.num_tokens,
            num_loss=len(self.loss_index),
            num_pairs=int((self.key_end - self.key_start).sum()),
            num_cells=len(self.vision_index),
            num_code_targets=len(self.target_codes),
        )

    @property
    def targets(self) -> Tensor:
        """The vocabulary ids [T_l] of all targets. Raises AttributeError for bitwise codes."""
        if self.vocabulary.bitwise:
            raise AttributeError(
                "these packs have no `targets`, because bitwise codes have no vocabulary ids: use "
                "`nextscale.pack_loss`, or `text_targets` and `target_codes`"
            )
        code_ids = self.target_codes + self.vocabulary.first_code
        targets = torch.empty_like(self.loss_index)
        targets.index_copy_(0, self.text_target_index, self.text_targets)
        return targets.index_copy_(0, self.code_target_index, code_ids)

    def without_text_targets(self) -> "PackTensors":
        """Return a copy in which only the codes are targets."""
        codes = self.code_target_index
        return replace(
            self,
            loss_index=self.loss_index[codes],
            weights=self.weights[codes],
            target_scale=self.target_scale[codes],
            loss_document=self.loss_document[codes],
            text_target_index=codes[:0],
            text_targets=codes[:0],
            code_target_index=torch.arange(len(codes), device=codes.device),
        )

    def to(self, device: torch.device) -> "PackTensors":
        """Return a copy on ``device``. The transfer to a GPU does not block the host."""
        tensors: Any = {
            name: value.to(device, non_blocking=device.type == "cuda")
            for name, value in vars(self).items()
            if isinstance(value, Tensor)
        }
        return replace(self, **tensors)


def pack_tensors(
    pack: Pack,
    vocabulary: Vocabulary,
    scale_alpha: float,
    *,
    answer_weight: float = 1.0,
) -> PackTensors:
    """Lay out a pack's documents as one sequence, and return its tensors on the CPU.

    Args:
        pack: A pack from `open_packs` or `PackStream`.
        vocabulary: The vocabulary of the packs, which is ``packs.metadata.vocabulary``.
        scale_alpha: The exponent of the loss weights by scale (paper, equation 2).
        answer_weight: The loss weight of text after a condition image.
    """
    # A takedown may have removed all documents, but a model needs at least one position.
    placeholder = (Text(np.zeros(1, np.int32), loss=False),)
    sequence = layout(pack.segments or [placeholder], vocabulary)
    labels = ((record.task, record.source) for record in pack.records)
    tensors = sequence_tensors(sequence, scale_alpha, labels=labels, answer_weight=answer_weight)
    documents = tuple(
        TracedDocument(record.doc_id, record.repeat, without_text=bool(record.dropped))
        for record in pack.records
    )
    return replace(tensors, number=pack.index, documents=documents)


def sequence_tensors(
    sequence: Sequence,
    scale_alpha: float,
    *,
    labels: abc.Iterable[Label] = (),
    answer_weight: float = 1.0,
) -> PackTensors:
    """Convert documents that `layout` has laid out to a model's inputs and targets, on the CPU.

    ``labels`` has the task and source of each document. `pack_tensors` explains the other
    arguments.
    """
    is_vision = sequence.scale > 0
    # "Length" is an image's number of scales, which is embedded at its <boi> and at its cells.
    has_length = sequence.num_scales > 0
    has_target = sequence.targets != NO_TARGET
    is_text = ~is_vision
    target_scale = sequence.target_scale[has_target]  # Text and <boi> have the scale 0.

    cells = sequence.cells.T[is_vision].astype(np.float32)
    row_and_column = cells[:, :2]
    height_and_width = cells[:, 2:]
    cell_centres = (row_and_column + np.float32(0.5)) / height_and_width

    image_has_loss = np.array([image.loss for image in sequence.images], bool)
    codes_per_image = np.array([image.schedule.num_codes for image in sequence.images], np.int64)
    code_has_loss = np.repeat(image_has_loss, codes_per_image)

    def integers(values: NDArray[np.integer]) -> Tensor:
        return torch.from_numpy(values.astype(np.int64, copy=False))

    return PackTensors(
        text_index=integers(np.flatnonzero(is_text)),
        text_ids=integers(sequence.token_ids[is_text]),
        vision_index=integers(np.flatnonzero(is_vision)),
        input_codes=integers(sequence.input_codes),
        cell_centres=torch.from_numpy(cell_centres),
        scale=integers(sequence.scale[is_vision]),
        length_index=integers(np.flatnonzero(has_length)),
        length=integers(sequence.num_scales[has_length]),
        positions=torch.from_numpy(positions_3d(sequence)),
        key_start=integers(sequence.key_start),
        key_end=integers(sequence.key_end),
        loss_index=integers(np.flatnonzero(has_target)),
        text_target_index=integers(np.flatnonzero(target_scale == 0)),
        text_targets=integers(sequence.targets[sequence.target_scale == 0]),
        code_target_index=integers(np.flatnonzero(target_scale > 0)),
        target_codes=integers(sequence.target_codes[code_has_loss]),
        weights=torch.from_numpy(loss_weights(sequence, scale_alpha, answer_weight)[has_target]),
        target_scale=integers(target_scale),
        loss_document=integers(sequence.document[has_target]),
        images=sequence.images,
        vocabulary=sequence.vocabulary,
        labels=tuple(labels),
    )


def loss_weights(
    sequence: Sequence, scale_alpha: float, answer_weight: float = 1.0
) -> NDArray[np.float32]:
    """Return the weight of each position's cross-entropy, as an array [T].

    Codes are weighted by their scale, with the exponent ``scale_alpha`` (paper, equation 2). Text
    has the weight 1, or ``answer_weight`` if it follows a condition image.
    """
    weights = np.ones(sequence.num_tokens, np.float32)
    for image in sequence.images:
        if image.role == "condition":
            document_end = np.searchsorted(sequence.document, image.document, side="right")
            # The answer starts at <eoi>, the image's last position, which predicts its first token.
            weights[image.stop - 1 : document_end] = answer_weight
        elif image.loss:  # The weights start at <boi>, which predicts the 1 x 1 code.
            code_weights = _code_weights(image.schedule, scale_alpha)
            weights[image.start : image.stop - 1] = code_weights
    return weights


def scale_weights(grids: abc.Sequence[Grid], alpha: float) -> NDArray[np.float64]:
    """Return the loss weight of a code at each scale (paper section 2.2, equation 2).

    The weight is proportional to (height x width)^-alpha, which favours coarse grids. The mean over
    all codes of the image is 1, so an image has the same total weight for every ``alpha``.
    """
    areas = np.array([height * width for height, width in grids], np.float64)
    weights = areas**-alpha
    return weights * (areas.sum() / (weights * areas).sum())


@lru_cache(maxsize=256)
def _code_weights(schedule: Schedule, scale_alpha: float) -> NDArray[np.float64]:
    """Return the loss weight of each code in an image, which is the same within each scale."""
    codes_per_scale = [height * width for height, width in schedule.grids]
    return np.repeat(scale_weights(schedule.grids, scale_alpha), codes_per_scale)
