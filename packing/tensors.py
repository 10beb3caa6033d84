"""The tensors of a pack, for any decoder and its loss. Unlike the reader, this needs PyTorch.

They contain an index list for each kind of position in `infra.sequence.layout`, so that the model
processes each kind with a single operation.
"""

from collections import abc
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional as F

from nextscale.infra.sequence.layout import NO_TARGET, ImageSpan, Sequence, Text, Vocabulary, layout
from nextscale.infra.sequence.schedules import Grid, Schedule
from nextscale.infra.tables.traces import TracedDocument
from nextscale.packing.packs import Pack
from nextscale.packing.positions import positions_3d
from nextscale.packing.scale_inputs import ImageInputs, sequence_taps

if TYPE_CHECKING:  # This module needs safetensors, which other tokenizers' packs do not.
    from nextscale.infra.networks.latent_codebook import LatentCodebook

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
    tap_index: Tensor  # [T_v, taps] The input codes that each cell reads (`scale_inputs`).
    tap_weights: Tensor  # [T_v, taps] Interpolation weights for `tap_index`, in fp32.
    cell_centres: Tensor  # [T_v, 2] The y and x of each cell as fractions of the image, in fp32.
    scale: Tensor  # [T_v] The scale of each cell's grid, from 1.
    length_index: Tensor  # Positions with a scale-length embedding: <boi> and image cells.
    length: Tensor  # The image's number of scales K, for each position in `length_index`.
    positions: Tensor  # [T, 3] Rotary coordinates, in fp32.
    key_start: Tensor  # [T] The first key that each position attends to.
    key_end: Tensor  # [T] The key after the last one that each position attends to.
    loss_index: Tensor  # [T_l] Positions with a target.
    targets: Tensor  # [T_l] Vocabulary ids of the targets.
    target_codes: Tensor  # The targets that are codes, without the vocabulary offset.
    weights: Tensor  # [T_l] Loss weights in fp32 (see `loss_weights`).
    target_scale: Tensor  # [T_l] The scale of each target code, or 0 for text.
    loss_document: Tensor  # [T_l] Index of each target's document in the pack.
    images: tuple[ImageSpan, ...]
    labels: tuple[Label, ...] = ()  # The task and source of each document. This may be empty.
    number: int = 0  # The pack's number, for the trace.
    documents: tuple[TracedDocument, ...] = ()  # Only the trace needs them.

    @property
    def num_tokens(self) -> int:
        return len(self.positions)

    def to(self, device: torch.device) -> "PackTensors":
        """Return a copy on ``device``. The transfer to a GPU does not block the host."""
        tensors: Any = {
            name: value.to(device, non_blocking=device.type == "cuda")
            for name, value in vars(self).items()
            if isinstance(value, Tensor)
        }
        return replace(self, **tensors)

    def upsample_embeddings(self, embeddings: Tensor) -> Tensor:
        """Return each image cell's input [T_v, D], given the fp32 embeddings of `input_codes`."""
        # Each cell is a weighted sum over its taps, the source cells of the interpolation.
        return F.embedding_bag(
            self.tap_index, embeddings, mode="sum", per_sample_weights=self.tap_weights
        )

    def upsample_latents(self, latents: "LatentCodebook") -> Tensor:
        """Return each image cell's input [T_v, D] for the tokenizer `latent`, on its device."""
        inputs = [latents.vectors[:0]]  # `cat` needs a tensor, even in a pack without images.
        for image in self.images:
            code_end = image.first_code + image.schedule.num_codes
            codes = self.input_codes[image.first_code : code_end]
            # An image with only its first scales, as in sampling, needs the complete image's grids.
            grids = (image.whole_schedule or image.schedule).grids
            is_target = image.role == "target"
            inputs.append(latents.model_inputs(codes, grids, is_target))
        return torch.cat(inputs)


def pack_tensors(
    pack: Pack,
    vocabulary: Vocabulary,
    scale_alpha: float,
    image_inputs: ImageInputs = "previous_scale",
    answer_weight: float = 1.0,
) -> PackTensors:
    """Lay out a pack's documents as one sequence, and return its tensors on the CPU.

    Args:
        pack: A pack from `open_packs` or `PackStream`.
        vocabulary: The vocabulary of the packs, which is ``packs.metadata.vocabulary``.
        scale_alpha: The exponent of the loss weights by scale (paper, equation 2).
        image_inputs: Which earlier scales the cells of an image read.
        answer_weight: The loss weight of text after a condition image.
    """
    # A takedown may have removed all documents, but a model needs at least one position.
    placeholder = (Text(np.zeros(1, np.int32), loss=False),)
    sequence = layout(pack.segments or [placeholder], vocabulary)
    labels = ((record.task, record.source) for record in pack.records)
    tensors = sequence_tensors(sequence, scale_alpha, image_inputs, labels, answer_weight)
    documents = tuple(
        TracedDocument(record.doc_id, record.repeat, without_text=bool(record.dropped))
        for record in pack.records
    )
    return replace(tensors, number=pack.index, documents=documents)


def sequence_tensors(
    sequence: Sequence,
    scale_alpha: float,
    image_inputs: ImageInputs = "previous_scale",
    labels: abc.Iterable[Label] = (),
    answer_weight: float = 1.0,
) -> PackTensors:
    """Convert documents that `layout` has laid out to a model's inputs and targets, on the CPU.

    ``labels`` has the task and source of each document. `pack_tensors` explains the other
    arguments.
    """
    # An image cell's input is interpolated from several input codes, which are called its taps.
    tap_index, tap_weights = sequence_taps(sequence, accumulated=image_inputs == "accumulated")
    is_vision = sequence.scale > 0
    # "Length" is an image's number of scales, which is embedded at its <boi> and at its cells.
    has_length = sequence.num_scales > 0
    has_target = sequence.targets != NO_TARGET
    is_text = ~is_vision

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
        tap_index=torch.from_numpy(tap_index),
        tap_weights=torch.from_numpy(tap_weights),
        cell_centres=torch.from_numpy(cell_centres),
        scale=integers(sequence.scale[is_vision]),
        length_index=integers(np.flatnonzero(has_length)),
        length=integers(sequence.num_scales[has_length]),
        positions=torch.from_numpy(positions_3d(sequence)),
        key_start=integers(sequence.key_start),
        key_end=integers(sequence.key_end),
        loss_index=integers(np.flatnonzero(has_target)),
        targets=integers(sequence.targets[has_target]),
        target_codes=integers(sequence.target_codes[code_has_loss]),
        weights=torch.from_numpy(loss_weights(sequence, scale_alpha, answer_weight)[has_target]),
        target_scale=integers(sequence.target_scale[has_target]),
        loss_document=integers(sequence.document[has_target]),
        images=sequence.images,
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
