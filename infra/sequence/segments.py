"""Segments of documents, the vocabulary of their ids, and the token counts of a document.

Counts are computed from lengths only; `infra.sequence.layout` defines the positions.
"""

from collections import abc
from dataclasses import dataclass, fields
from functools import cached_property, lru_cache
from typing import Any, ClassVar, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.sequence.schedules import Schedule, parse_schedule

Int32 = NDArray[np.int32]
Codes = NDArray[np.int64]  # stored as unsigned integers; the first of 64 bits is the sign here
Role = Literal["target", "condition"]

MAX_IDS = 2**31  # ids are int32
MAX_BITS = 64


@dataclass(frozen=True)
class Vocabulary:
    """The ids of the embedding table: text, ``<boi>``, ``<eoi>``, then visual codes.

    Bitwise codes are too many for ids. Each of their bits has a row instead.
    """

    num_codes: int
    text_size: int = 152_064  # Qwen2.5
    bitwise: bool = False

    def __post_init__(self) -> None:
        if self.text_size < 1:
            raise ValueError(f"text_size is {self.text_size}: use at least 1")
        limit = MAX_IDS - self.first_code
        if self.bitwise:
            if not 1 <= self.code_rows <= MAX_BITS or self.num_codes != 2**self.code_rows:
                raise ValueError(
                    f"num_codes is {self.num_codes}: use 2 ** bits, with 1 to {MAX_BITS} bits"
                )
        elif not 1 <= self.num_codes <= limit:
            raise ValueError(
                f"num_codes is {self.num_codes}: use 1 to {limit} with {self.text_size} text ids"
            )

    @property
    def boi(self) -> int:
        return self.text_size

    @property
    def eoi(self) -> int:
        return self.text_size + 1

    @property
    def first_code(self) -> int:
        return self.text_size + 2

    @property
    def code_rows(self) -> int:
        """The number of codes, or of their bits."""
        return self.num_codes.bit_length() - 1 if self.bitwise else self.num_codes

    @property
    def size(self) -> int:
        return self.first_code + self.code_rows


@dataclass(frozen=True, eq=False)
class Text:
    """A text segment."""

    kind: ClassVar[str] = "text"
    ids: Int32  # 1-D
    loss: bool = True  # whether predictions of these ids have loss

    def __post_init__(self) -> None:
        object.__setattr__(self, "ids", _integers(self.ids, "text ids", np.int32))

    length = property(lambda self: len(self.ids))


@dataclass(frozen=True, eq=False)
class Image:
    """An image segment: N codes, coarse to fine and row-major. Raises ValueError for another N."""

    kind: ClassVar[str] = "image"
    schedule: Schedule
    input_codes: Codes  # the model's input; self-correction changes some of them
    target_codes: Codes  # to predict
    role: Role = "target"
    loss: bool = True

    def __post_init__(self) -> None:
        if self.role not in ("target", "condition"):
            raise ValueError(f"role is {self.role!r}: use 'target' or 'condition'")
        for name, given in ("input_codes", self.input_codes), ("target_codes", self.target_codes):
            codes = _integers(given, name, np.int64)
            if len(codes) != self.num_codes:
                raise ValueError(
                    f"{name} has {len(codes)} codes: schedule {self.schedule} has {self.num_codes}"
                )
            object.__setattr__(self, name, codes)

    @property
    def num_codes(self) -> int:
        """N, the number of codes of all scales."""
        return self.schedule.num_codes

    length = num_codes  # as in `Text`

    @property
    def has_loss(self) -> bool:
        """Whether predictions of ``<boi>`` and the codes have loss; never for a condition."""
        return self.loss and self.role == "target"


Segment = Text | Image
_IMAGE_FIELDS = tuple(field.name for field in fields(Image))


@dataclass(frozen=True, eq=False)
class PackSegments(abc.Sequence[tuple[Segment, ...]]):
    """The segments of each document, created on first access. `layout` only reads the fields."""

    records: abc.Sequence[abc.Sequence[Any]]  # segments, or objects with their other fields
    text_ids: NDArray[Any]  # of all texts, in order
    input_codes: NDArray[Any]  # of all images, in order
    target_codes: NDArray[Any]

    def __len__(self) -> int:
        return len(self.records)

    def __getitem__(self, index: Any) -> Any:
        return self._documents[index]

    @cached_property
    def _documents(self) -> list[tuple[Segment, ...]]:
        ids = self.text_ids.astype(np.int32)
        inputs, targets = self.input_codes.astype(np.int64), self.target_codes.astype(np.int64)
        documents, id_end, code_end = [], 0, 0
        for records in self.records:
            segments: list[Segment] = []
            for record in records:
                # The records are valid, and constructors would take three times as long.
                if record.kind == "text":
                    start, id_end = id_end, id_end + record.length
                    segment: Any = object.__new__(Text)
                    vars(segment).update(ids=ids[start:id_end], loss=record.loss)
                else:
                    start, code_end = code_end, code_end + record.length
                    codes = inputs[start:code_end], targets[start:code_end]
                    segment = object.__new__(Image)
                    values = schedule_of(record), *codes, record.role, record.loss
                    vars(segment).update(zip(_IMAGE_FIELDS, values, strict=True))
                segments.append(segment)
            documents.append(tuple(segments))
        return documents


def schedule_of(record: Any) -> Schedule:
    """Return the schedule of an image, or of its stored record. Raises ValueError."""
    schedule = record.schedule
    return schedule if isinstance(schedule, Schedule) else parse_schedule(schedule)


def join_segments(documents: abc.Sequence[abc.Sequence[Segment]]) -> PackSegments:
    """Return the segments of documents with their ids and codes in one array each."""
    segments = [segment for document in documents for segment in document]
    texts = [segment.ids for segment in segments if isinstance(segment, Text)]
    images = [segment for segment in segments if isinstance(segment, Image)]
    arrays = texts, [i.input_codes for i in images], [i.target_codes for i in images]
    return PackSegments(documents, *(np.concatenate([np.empty(0, "i4"), *a]) for a in arrays))


class Counts(NamedTuple):
    """The token counts of a document, which determine its cost."""

    num_tokens: int  # positions, T
    num_loss: int  # positions with a target
    num_pairs: int  # attended query-key pairs


def count(segments: abc.Iterable[Segment]) -> Counts:
    """Return the counts of a document, equal to those of its `layout`."""
    tokens = loss = pairs = 0
    for segment in segments:
        length, predicted, alone = count_alone(segment)
        if tokens == 0 and predicted:
            predicted -= 1  # no position predicts the first token of a document
        pairs += alone + tokens * length  # every position attends to all earlier segments
        loss += predicted
        tokens += length
    return Counts(tokens, loss, pairs)


def count_alone(segment: Segment) -> Counts:
    """Return the counts of a segment after another one, without the pairs between segments."""
    if isinstance(segment, Text):
        length = len(segment.ids)
        return Counts(length, length if segment.loss else 0, length * (length + 1) // 2)
    counts = count_image(segment.schedule, segment.role)
    return counts if segment.has_loss else counts._replace(num_loss=0)


def count_image(schedule: Schedule, role: Role) -> Counts:
    """Return `count_alone` of an image, which has loss if it is a target."""
    num_codes, pairs = schedule.num_codes, _image_pairs(schedule, role)
    if role == "target":
        return Counts(num_codes + 1, num_codes + 1, pairs)
    return Counts(num_codes + 2, 0, pairs)


@lru_cache(maxsize=256)
def _image_pairs(schedule: Schedule, role: Role) -> int:
    """Return the pairs within an image: 1 for <boi>, area x end per scale, T for <eoi>."""
    grids = schedule.grids
    end, pairs = 1, 1
    for height, width in grids[1:] if role == "target" else grids:
        end += height * width
        pairs += height * width * end
    return pairs + end + 1


def is_in_range(values: NDArray[np.integer], size: int) -> bool:
    """Return whether all ids or codes are between 0 and ``size`` - 1."""
    if not values.size or size == 2**MAX_BITS:
        return True
    return bool(values.min() >= 0 and int(values.max()) < size)


def _integers(values: Any, what: str, dtype: type[np.integer]) -> NDArray[Any]:
    array = np.asarray(values)
    if array.ndim != 1 or (array.size and array.dtype.kind not in "iu"):
        raise ValueError(f"{what} must be a 1-D array of integers, not {array.dtype}{array.shape}")
    return array.astype(dtype, copy=False)
