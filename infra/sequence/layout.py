"""Convert the segments of documents to a sequence: positions, targets and attention.

The tokenizer, the packer and the trainer all use this definition (paper, sections 2 and 3). T is a
number of positions, and the special tokens ``<boi>`` and ``<eoi>`` begin and end an image.

- A **target** image of K scales and N codes consists of ``<boi>``, the inputs of scales 2 .. K, and
  ``<eoi>``: T = N + 1. The input of a scale is computed from the input codes of the previous scale.
  ``<boi>`` predicts the 1 x 1 code, and each position of scale s the target code of the same cell.
- A **condition** image consists of ``<boi>``, the codes of scales 1 .. K on their own grids, and
  ``<eoi>``: T = N + 2. It does not have targets.
- The last text id or ``<eoi>`` before a segment predicts the first token of that segment: a text id
  or the ``<boi>`` of a target image. The first token of a document is not predicted.
- A prediction has loss if the segment that contains the predicted token has ``loss``.
- A query attends to one interval of keys, from the start of its document to itself. Within an image
  scale, the interval ends at the end of the scale.
"""

from collections import abc
from dataclasses import dataclass
from functools import cached_property, lru_cache
from itertools import chain, pairwise
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.sequence.schedules import Schedule
from nextscale.infra.sequence.segments import (
    Codes,
    Counts,
    Image,
    Int32,
    PackSegments,
    Role,
    Segment,
    Text,
    Vocabulary,
    count,
    is_in_range,
    join_segments,
    schedule_of,
)

# Other modules import these names from here.
__all__ = ["Counts", "Image", "Segment", "Text", "Vocabulary", "count"]

Int8 = NDArray[np.int8]

NO_TARGET = -100
BITWISE_TARGET = -1
"""The target id of a bitwise code, which has none. PyTorch's cross-entropy rejects this value."""

# The rows of `image_template`.
_CELL_ROWS = slice(0, 4)
_KEY_END_ROW = 4
_SCALE_ROW = 5
_NUM_SCALES_ROW = 6


class ImageSpan(NamedTuple):
    """An image of a pack, at the positions [start, stop), including ``<boi>`` and ``<eoi>``."""

    document: int
    schedule: Schedule
    role: Role
    loss: bool
    start: int
    stop: int
    first_code: int  # The index at which this image starts in `Sequence.input_codes`.
    # The complete schedule during sampling, when `schedule` contains only the first scales.
    whole_schedule: Schedule | None = None


@dataclass(frozen=True, eq=False)
class Sequence:
    """A pack as arrays over its T positions, and its images. All indices refer to the pack.

    A *vision position* is a grid cell of an image, as opposed to a text id, <boi> or <eoi>.
    """

    token_ids: Int32  # The text id, <boi> or <eoi>. Vision positions have -1.
    # The vocabulary id to predict, or NO_TARGET, or BITWISE_TARGET for a bitwise code.
    targets: Int32
    target_scale: Int8  # The scale of a target code, from 1. Text and <boi> have 0, no target -1.
    document: Int32  # The index of the position's document.
    image: Int32  # The index into `images`, also for <boi> and <eoi>. Text has -1.
    scale: Int8  # The scale of a vision position, from 1. Other positions have 0.
    # The image's number of scales at vision positions and at <boi>, which predicts the 1 x 1 code.
    # Other positions have 0.
    num_scales: Int8
    # The position in the document, not counting vision positions, which share the value of <boi>.
    text_position: Int32
    key_start: Int32  # Each position attends to the positions [key_start, key_end).
    key_end: Int32
    input_codes: Codes  # The codes of all images, concatenated, without the vocabulary's offset.
    target_codes: Codes
    images: tuple[ImageSpan, ...]
    vocabulary: Vocabulary

    @property
    def num_tokens(self) -> int:
        return len(self.token_ids)

    @cached_property
    def cells(self) -> Int32:
        """Row, column, grid height and grid width [4, T] of vision positions. Others have 0."""
        cells = np.zeros((4, self.num_tokens), np.int32)
        for image in self.images:
            template = image_template(image.schedule, image.role)
            cells[:, image.start : image.stop] = template[_CELL_ROWS]
        return cells

    @property
    def counts(self) -> Counts:
        """The pack's numbers of positions, of targets, and of query-key pairs in attention."""
        pairs = (self.key_end.astype(np.int64) - self.key_start).sum()
        num_targets = (self.targets != NO_TARGET).sum()
        return Counts(
            num_tokens=self.num_tokens,
            num_loss=int(num_targets),
            num_pairs=int(pairs),
            num_cells=int((self.scale > 0).sum()),
            num_code_targets=int((self.target_scale > 0).sum()),
        )


def layout(documents: abc.Sequence[abc.Sequence[Segment]], vocabulary: Vocabulary) -> Sequence:
    """Concatenate a pack's documents, and compute each position's input, target and attention.

    Documents do not attend to each other. Raises ValueError for a document without tokens, and
    for ids outside the vocabulary.
    """
    pack = documents if isinstance(documents, PackSegments) else join_segments(documents)
    _check_range(pack.text_ids, vocabulary.text_size, "text ids")
    _check_range(pack.input_codes, vocabulary.num_codes, "input codes")
    _check_range(pack.target_codes, vocabulary.num_codes, "target codes")
    images, bounds = _locate_images(pack)  # Document i covers `bounds[i]:bounds[i + 1]`.

    # The initial values describe text without loss and with causal attention. A position attends to
    # `key_start:key_end`. `target_scale` is -1 for no target, 0 for text or <boi>, else the scale.
    num_tokens = bounds[-1]
    scale, num_scales, target_scale = np.zeros((3, num_tokens), np.int8)
    token_ids, targets, image, document, key_start = np.empty((5, num_tokens), np.int32)
    key_end = np.arange(1, num_tokens + 1, dtype=np.int32)
    token_ids.fill(-1)
    targets.fill(NO_TARGET)
    image.fill(-1)
    target_scale.fill(-1)

    input_codes = pack.input_codes.astype(np.int64)
    target_codes = pack.target_codes.astype(np.int64)
    # A code's target id is its row in the vocabulary. Bitwise codes have no rows of their own.
    if vocabulary.bitwise:
        code_ids = np.full_like(target_codes, BITWISE_TARGET)
    else:
        code_ids = target_codes + vocabulary.first_code

    for number, span in enumerate(images):
        positions = slice(span.start, span.stop)
        template = image_template(span.schedule, span.role)
        key_end[positions] = template[_KEY_END_ROW] + span.start
        scale[positions] = template[_SCALE_ROW]
        num_scales[positions] = template[_NUM_SCALES_ROW]
        image[positions] = number
        token_ids[span.start] = vocabulary.boi
        token_ids[span.stop - 1] = vocabulary.eoi
        if span.loss:
            # Each position before <eoi> predicts one code. <boi> predicts the 1 x 1 scale.
            predictors = slice(span.start, span.stop - 1)
            num_codes = span.stop - 1 - span.start
            targets[predictors] = code_ids[span.first_code : span.first_code + num_codes]
            target_scale[predictors] = scale[predictors]
            target_scale[span.start] = 1
            # The previous position predicts <boi>, unless the image starts its document.
            if span.start > bounds[span.document]:
                targets[span.start - 1] = vocabulary.boi
                target_scale[span.start - 1] = 0

    # Vision positions do not advance the text position, so they share the value of <boi>.
    text_position = np.cumsum(scale == 0, dtype=np.int32)
    for number, (start, stop) in enumerate(pairwise(bounds)):
        document[start:stop] = number
        key_start[start:stop] = start
        text_position[start:stop] -= text_position[start]

    # A text id is the target of the previous position, unless it starts its document.
    text_indices = np.flatnonzero(image < 0)
    token_ids[text_indices] = pack.text_ids
    is_predicted = _text_loss_mask(pack) & (text_indices > key_start[text_indices])
    previous_indices = text_indices[is_predicted] - 1
    targets[previous_indices] = pack.text_ids[is_predicted]
    target_scale[previous_indices] = 0

    return Sequence(
        token_ids=token_ids,
        targets=targets,
        target_scale=target_scale,
        document=document,
        image=image,
        scale=scale,
        num_scales=num_scales,
        text_position=text_position,
        key_start=key_start,
        key_end=key_end,
        input_codes=input_codes,
        target_codes=target_codes,
        images=tuple(images),
        vocabulary=vocabulary,
    )


def _locate_images(pack: PackSegments) -> tuple[list[ImageSpan], list[int]]:
    """Return the positions of a pack's images, and the boundaries of its documents.

    Document i covers the positions ``bounds[i]:bounds[i + 1]``. Raises ValueError if it is empty.
    """
    images = []
    bounds = [0]
    first_code = 0
    for index, segments in enumerate(pack.records):
        stop = bounds[-1]
        for segment in segments:
            start = stop
            stop += segment.length
            if segment.kind == "image":
                # The tokens <boi> and <eoi> enclose an image, and add two positions. In a target
                # (predicted) image, <boi> replaces the first code, so only one is added.
                is_target = segment.role == "target"
                stop += 1 if is_target else 2
                has_loss = segment.loss and is_target
                schedule = schedule_of(segment)
                span = ImageSpan(index, schedule, segment.role, has_loss, start, stop, first_code)
                images.append(span)
                first_code += segment.length
        if stop == bounds[-1]:
            raise ValueError(f"document {index} of the pack does not have any tokens: remove it")
        bounds.append(stop)
    return images, bounds


def _text_loss_mask(pack: PackSegments) -> NDArray[np.bool_]:
    """Return for each of ``pack.text_ids`` whether its segment counts towards the loss."""
    texts = [segment for segment in chain.from_iterable(pack.records) if segment.kind == "text"]
    lengths = np.array([text.length for text in texts], np.int64)
    has_loss = np.array([text.loss for text in texts], np.bool_)
    return np.repeat(has_loss, lengths)


@lru_cache(maxsize=256)
def image_template(schedule: Schedule, role: Role) -> Int32:
    """Return the values [7, T] at an image's positions that do not depend on its codes.

    The seven rows are the cell's row and column, the grid's height and width, the end of the
    attended keys (counted from <boi>), the scale (from 1), and the number of scales.
    """
    num_scales = schedule.num_scales
    key_end = 1
    boi = np.array([0, 0, 0, 0, key_end, 0, num_scales])
    parts = [boi[:, None]]

    for scale, (height, width) in enumerate(schedule.grids, start=1):
        if scale == 1 and role != "condition":
            continue  # <boi> takes the place of a target's first scale.
        num_cells = height * width
        key_end += num_cells
        rows, columns = np.divmod(np.arange(num_cells), width)
        constants = np.array([height, width, key_end, scale, num_scales])
        parts.append(np.vstack([rows, columns, constants[:, None].repeat(num_cells, axis=1)]))

    eoi = np.array([0, 0, 0, 0, key_end + 1, 0, 0])
    parts.append(eoi[:, None])
    return np.concatenate(parts, axis=1, dtype=np.int32)


def _check_range(values: NDArray[np.integer], size: int, what: str) -> None:
    if not is_in_range(values, size):
        raise ValueError(
            f"{what} are between {values.min()} and {values.max()}: expected 0 to {size - 1}"
        )
