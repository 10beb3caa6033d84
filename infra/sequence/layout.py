"""Convert the segments of documents to a sequence: positions, targets and attention.

The tokenizer, the packer and the trainer all use this definition (paper, sections 2 and 3):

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
from itertools import pairwise
from typing import Any, NamedTuple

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


class ImageSpan(NamedTuple):
    """An image of a pack, at the positions [start, stop), including ``<boi>`` and ``<eoi>``."""

    document: int
    schedule: Schedule
    role: Role
    loss: bool
    start: int
    stop: int
    first_code: int  # start of its codes in `Sequence.input_codes`
    whole_schedule: Schedule | None = None  # during sampling, `schedule` has only its first scales


@dataclass(frozen=True, eq=False)
class Sequence:
    """A pack as arrays over its T positions, and its images. All indices refer to the pack."""

    token_ids: Int32  # text id, <boi> or <eoi>; -1 for vision positions
    targets: Int32  # vocabulary id to predict, `first_code` for all bitwise codes; or NO_TARGET
    target_scale: Int8  # 0: a text id, <boi> included; s >= 1: a code of scale s; -1: no target
    document: Int32  # index of the document
    image: Int32  # index into `images`, for <boi>, vision and <eoi>; -1 for text
    scale: Int8  # s of a vision position; 0 for text, <boi> and <eoi>
    num_scales: Int8  # K of the image on <boi> (it predicts the 1 x 1 code) and vision; else 0
    text_position: Int32  # t: text-like positions before this one in its document; vision: <boi>'s
    key_start: Int32  # a query attends to the keys [key_start, key_end)
    key_end: Int32
    input_codes: Codes  # flat input codes of all images, without offset
    target_codes: Codes
    images: tuple[ImageSpan, ...]

    @property
    def num_tokens(self) -> int:
        return len(self.token_ids)

    @cached_property
    def cells(self) -> Int32:
        """Return [4, T]: row, column, grid height and grid width of vision positions; else 0."""
        cells = np.zeros((4, self.num_tokens), np.int32)
        for image in self.images:
            template = image_template(image.schedule, image.role)
            cells[:, image.start : image.stop] = template[:4]
        return cells

    @property
    def counts(self) -> Counts:
        """T, positions with a target and attended pairs, summed over the pack."""
        pairs = (self.key_end.astype(np.int64) - self.key_start).sum()
        return Counts(self.num_tokens, int((self.targets != NO_TARGET).sum()), int(pairs))

    def dense_mask(self) -> NDArray[np.bool_]:
        """Return [T, T], whether a query (row) attends to a key (column). Only for small packs."""
        keys = np.arange(self.num_tokens)
        return (keys >= self.key_start[:, None]) & (keys < self.key_end[:, None])


def layout(documents: abc.Sequence[abc.Sequence[Segment]], vocabulary: Vocabulary) -> Sequence:
    """Concatenate the documents of a pack; documents do not attend to each other.

    Raises ValueError for a document without tokens and for ids outside the vocabulary.
    """
    pack = documents if isinstance(documents, PackSegments) else join_segments(documents)
    _check_range(pack.text_ids, vocabulary.text_size, "text ids")
    _check_range(pack.input_codes, vocabulary.num_codes, "input codes")
    _check_range(pack.target_codes, vocabulary.num_codes, "target codes")
    images: list[ImageSpan] = []
    bounds, first_code = [0], 0  # of the documents
    for index, segments in enumerate(pack.records):
        stop = bounds[-1]
        for segment in segments:
            start, stop = stop, stop + segment.length
            if segment.kind == "image":
                is_target = segment.role == "target"
                stop += 1 if is_target else 2
                kind = schedule_of(segment), segment.role
                has_loss = segment.loss and is_target
                images.append(ImageSpan(index, *kind, has_loss, start, stop, first_code))
                first_code += segment.length
        if stop == bounds[-1]:
            raise ValueError(f"document {index} of the pack does not have any tokens: remove it")
        bounds.append(stop)

    num_tokens = bounds[-1]
    scale, num_scales, target_scale = np.zeros((3, num_tokens), np.int8)
    token_ids, targets, image, document, key_start = np.empty((5, num_tokens), np.int32)
    key_end = np.arange(1, num_tokens + 1, dtype=np.int32)
    for values, empty in (token_ids, -1), (targets, NO_TARGET), (image, -1), (target_scale, -1):
        values.fill(empty)

    inputs, outputs = pack.input_codes.astype(np.int64), pack.target_codes.astype(np.int64)
    code_ids = (np.zeros_like(outputs) if vocabulary.bitwise else outputs) + vocabulary.first_code
    for number, span in enumerate(images):
        here, predictors = slice(span.start, span.stop), slice(span.start, span.stop - 1)
        template = image_template(span.schedule, span.role)
        key_end[here] = template[4] + span.start
        scale[here], num_scales[here] = template[5:]
        image[here] = number
        token_ids[span.start], token_ids[span.stop - 1] = vocabulary.boi, vocabulary.eoi
        if span.loss:
            # The positions before <eoi> correspond to the codes; <boi> replaces the 1 x 1 input.
            targets[predictors] = code_ids[span.first_code :][: span.stop - 1 - span.start]
            target_scale[predictors] = scale[predictors]
            target_scale[span.start] = 1
            if span.start > bounds[span.document]:
                targets[span.start - 1], target_scale[span.start - 1] = vocabulary.boi, 0

    # The position of <boi> is also that of its vision positions.
    text_position = np.cumsum(scale == 0, dtype=np.int32)
    for number, (start, stop) in enumerate(pairwise(bounds)):
        document[start:stop], key_start[start:stop] = number, start
        text_position[start:stop] -= text_position[start]

    text = np.flatnonzero(image < 0)
    token_ids[text] = pack.text_ids
    texts = [(s.length, s.loss) for segments in pack.records for s in segments if s.kind == "text"]
    lengths, has_loss = np.array(texts, np.int64).reshape(-1, 2).T
    predicted = np.repeat(has_loss > 0, lengths)
    predicted &= text > key_start[text]  # the first token of a document is not predicted
    targets[text[predicted] - 1] = pack.text_ids[predicted]
    target_scale[text[predicted] - 1] = 0
    arrays = token_ids, targets, target_scale, document, image, scale, num_scales, text_position
    return Sequence(*arrays, key_start, key_end, inputs, outputs, tuple(images))


@lru_cache(maxsize=256)
def image_template(schedule: Schedule, role: Role) -> Int32:
    """Return [7, T] row, column, height, width, key_end, scale and num_scales of an image."""
    end, num_scales = 1, schedule.num_scales
    parts: list[Any] = [[[0], [0], [0], [0], [end], [0], [num_scales]]]  # <boi>
    for scale, (height, width) in enumerate(schedule.grids, 1):
        if scale > 1 or role == "condition":
            end += height * width
            same = np.array([height, width, end, scale, num_scales]).repeat(height * width)
            parts.append([*np.divmod(np.arange(height * width), width), *same.reshape(5, -1)])
    parts.append([[0], [0], [0], [0], [end + 1], [0], [0]])  # <eoi>
    return np.concatenate(parts, axis=1, dtype=np.int32)


def _check_range(values: NDArray[np.integer], size: int, what: str) -> None:
    if not is_in_range(values, size):
        raise ValueError(
            f"{what} are between {values.min()} and {values.max()}: expected 0 to {size - 1}"
        )
