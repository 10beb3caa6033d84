"""Segments of documents, the vocabulary of their ids, and the token counts of a document.

Counts are computed from lengths only; `infra.sequence.layout` defines the positions.
"""

from collections import abc
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Any, ClassVar, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.sequence.schedules import Schedule, parse_schedule

Int32 = NDArray[np.int32]
Codes = NDArray[np.int64]  # Files store codes unsigned. In memory, the highest bit is the sign.
Role = Literal["target", "condition"]

MAX_IDS = 2**31  # Ids are int32.
MAX_BITS = 64


@dataclass(frozen=True)
class Vocabulary:
    """The ids of the embedding table: text, ``<boi>``, ``<eoi>``, then visual codes.

    There are too many bitwise codes to give each one an id, so each bit has a row instead.
    """

    num_codes: int
    text_size: int = 152_064  # The default is the size of Qwen2.5's embedding table.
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
        """The id of the token that begins an image."""
        return self.text_size

    @property
    def eoi(self) -> int:
        """The id of the token that ends an image."""
        return self.text_size + 1

    @property
    def first_code(self) -> int:
        """The id of visual code 0, which follows the text ids, <boi> and <eoi>."""
        return self.text_size + 2

    @property
    def code_rows(self) -> int:
        """The embedding rows for visual codes: one per code, or one per bit if bitwise."""
        if self.bitwise:
            return self.num_codes.bit_length() - 1
        return self.num_codes

    @property
    def size(self) -> int:
        return self.first_code + self.code_rows


@dataclass(frozen=True, eq=False)
class Text:
    """A text segment."""

    kind: ClassVar[str] = "text"
    ids: Int32  # The token ids, as a 1-D array.
    loss: bool = True  # Whether the model is trained to predict these ids.

    def __post_init__(self) -> None:
        object.__setattr__(self, "ids", _as_integer_array(self.ids, "text ids", np.int32))

    @property
    def length(self) -> int:
        return len(self.ids)


@dataclass(frozen=True, eq=False)
class Image:
    """An image segment, with its codes ordered from coarse to fine and row by row.

    Raises ValueError if the number of codes does not match the schedule.
    """

    kind: ClassVar[str] = "image"
    schedule: Schedule
    input_codes: Codes  # The model reads these codes, which include the noise of self-correction.
    target_codes: Codes  # The model is trained to predict these codes.
    role: Role = "target"
    loss: bool = True

    def __post_init__(self) -> None:
        if self.role not in ("target", "condition"):
            raise ValueError(f"role is {self.role!r}: use 'target' or 'condition'")
        for name in ("input_codes", "target_codes"):
            codes = _as_integer_array(getattr(self, name), name, np.int64)
            if len(codes) != self.num_codes:
                raise ValueError(
                    f"{name} has {len(codes)} codes: schedule {self.schedule} has {self.num_codes}"
                )
            object.__setattr__(self, name, codes)

    @property
    def num_codes(self) -> int:
        """The total number of codes over all scales."""
        return self.schedule.num_codes

    length = num_codes  # `Text` has the same attribute.

    @property
    def has_loss(self) -> bool:
        """Whether the model is trained to predict this image. Condition images never are."""
        return self.loss and self.role == "target"


Segment = Text | Image


@dataclass(frozen=True, eq=False)
class PackSegments(abc.Sequence[tuple[Segment, ...]]):
    """The documents of a pack, with all text ids and all codes in flat arrays.

    Indexing returns a document's `Text` and `Image` objects, which are created on first access.
    `layout` avoids this cost, and reads the fields directly.
    """

    # For each document, its segments, or stored records that describe them without ids and codes.
    records: abc.Sequence[abc.Sequence[Any]]
    text_ids: NDArray[Any]  # The ids of all texts, concatenated in order.
    input_codes: NDArray[Any]  # The codes of all images, concatenated in order.
    target_codes: NDArray[Any]

    def __len__(self) -> int:
        return len(self.records)

    def __getitem__(self, index: Any) -> Any:
        return self._documents[index]

    @cached_property
    def _documents(self) -> list[tuple[Segment, ...]]:
        """The segments of each document, sliced from the flat arrays."""
        ids = self.text_ids.astype(np.int32)
        inputs = self.input_codes.astype(np.int64)
        targets = self.target_codes.astype(np.int64)

        documents = []
        id_end = 0
        code_end = 0
        for records in self.records:
            segments: list[Segment] = []
            for record in records:
                # The records are valid, so skip the constructors, which take three times as long.
                if record.kind == "text":
                    start = id_end
                    id_end += record.length
                    segment: Any = object.__new__(Text)
                    vars(segment).update(ids=ids[start:id_end], loss=record.loss)
                else:
                    start = code_end
                    code_end += record.length
                    segment = object.__new__(Image)
                    vars(segment).update(
                        schedule=schedule_of(record),
                        input_codes=inputs[start:code_end],
                        target_codes=targets[start:code_end],
                        role=record.role,
                        loss=record.loss,
                    )
                segments.append(segment)
            documents.append(tuple(segments))
        return documents


def schedule_of(record: Any) -> Schedule:
    """Return an `Image`'s schedule, or parse it from a stored record. Raises ValueError."""
    schedule = record.schedule
    return schedule if isinstance(schedule, Schedule) else parse_schedule(schedule)


def join_segments(documents: abc.Sequence[abc.Sequence[Segment]]) -> PackSegments:
    """Concatenate the text ids, input codes and target codes of documents into one array each."""
    segments = [segment for document in documents for segment in document]
    texts = [segment.ids for segment in segments if isinstance(segment, Text)]
    images = [segment for segment in segments if isinstance(segment, Image)]
    return PackSegments(
        records=documents,
        text_ids=_concatenate(texts),
        input_codes=_concatenate([image.input_codes for image in images]),
        target_codes=_concatenate([image.target_codes for image in images]),
    )


def _concatenate(arrays: abc.Sequence[NDArray[Any]]) -> NDArray[Any]:
    """Concatenate 1-D integer arrays. Unlike NumPy's function, this accepts an empty list."""
    return np.concatenate([np.empty(0, np.int32), *arrays])


class Counts(NamedTuple):
    """The token counts of a document, which determine its cost."""

    num_tokens: int  # The number of positions in the sequence.
    num_loss: int  # The number of positions that have a target.
    num_pairs: int  # The number of query-key pairs in attention.
    num_cells: int = 0  # The positions among `num_tokens` whose input is a cell of an image.
    num_code_targets: int = 0  # The targets among `num_loss` that are image codes.


STORED_COUNTS = ("num_tokens", "num_loss", "num_pairs")
"""The counts that tokens tables and pack indexes store. The others follow from the schedules."""


def stored_input_codes(segment: abc.Mapping[str, Any]) -> Codes:
    """Return the input codes [N] of an image segment of the table ``tokens``."""
    targets = np.array(segment["target_codes"], np.uint64)
    return (targets ^ np.array(segment["input_xor"], np.uint64)).astype(np.int64)


def count(segments: abc.Iterable[Segment]) -> Counts:
    """Count a document's tokens, targets and attention pairs, without building its `layout`."""
    num_tokens = 0
    num_loss = 0
    num_pairs = 0
    num_cells = 0
    num_code_targets = 0
    for segment in segments:
        alone = count_alone(segment)
        num_loss += alone.num_loss
        if num_tokens == 0 and alone.num_loss:
            num_loss -= 1  # No position predicts the first token of a document.
        # Every position also attends to all earlier segments.
        num_pairs += alone.num_pairs + num_tokens * alone.num_tokens
        num_tokens += alone.num_tokens
        num_cells += alone.num_cells
        num_code_targets += alone.num_code_targets
    return Counts(num_tokens, num_loss, num_pairs, num_cells, num_code_targets)


def add_counts(counts: abc.Iterable[Counts]) -> Counts:
    """Add up the counts of documents, which do not attend to each other."""
    by_field = zip(Counts(0, 0, 0), *counts, strict=True)
    return Counts(*map(sum, by_field))


def count_alone(segment: Segment) -> Counts:
    """Count one segment's tokens and targets, and the attention pairs inside it.

    Its first token counts as a target, as if another segment came before it.
    """
    if isinstance(segment, Text):
        length = len(segment.ids)
        causal_pairs = length * (length + 1) // 2
        return Counts(length, length if segment.loss else 0, causal_pairs)
    counts = count_image(segment.schedule, segment.role)
    return counts if segment.has_loss else counts._replace(num_loss=0, num_code_targets=0)


def count_image(schedule: Schedule, role: Role) -> Counts:
    """Count an image's tokens and targets, and the attention pairs inside it.

    A condition image consists of <boi>, its codes and <eoi>. In a target image, <boi> replaces the
    first code as an input, and <boi> and all codes are predicted.
    """
    num_codes = schedule.num_codes
    pairs = _count_image_pairs(schedule, role)
    if role == "target":
        return Counts(
            num_codes + 1, num_codes + 1, pairs, num_cells=num_codes - 1, num_code_targets=num_codes
        )
    return Counts(num_codes + 2, 0, pairs, num_cells=num_codes)


@lru_cache(maxsize=256)
def _count_image_pairs(schedule: Schedule, role: Role) -> int:
    """Count the query-key pairs inside an image. A cell attends up to the end of its own scale."""
    # In a target image, <boi> takes the place of the first scale.
    grids = schedule.grids[1:] if role == "target" else schedule.grids
    num_keys = 1
    pairs = 1  # <boi> attends only to itself.
    for height, width in grids:
        num_keys += height * width
        pairs += height * width * num_keys
    return pairs + num_keys + 1  # <eoi> attends to the whole image and to itself.


def is_in_range(values: NDArray[np.integer], size: int) -> bool:
    """Return whether all ids or codes are between 0 and ``size`` - 1."""
    if not values.size or size == 2**MAX_BITS:  # Every int64 is a valid code of 64 bits.
        return True
    return bool(values.min() >= 0 and int(values.max()) < size)


def _as_integer_array(values: Any, what: str, dtype: type[np.integer]) -> NDArray[Any]:
    """Convert ``values`` to a 1-D integer array, or raise a ValueError that names ``what``."""
    array = np.asarray(values)
    if array.ndim != 1 or (array.size and array.dtype.kind not in "iu"):
        raise ValueError(f"{what} must be a 1-D array of integers, not {array.dtype}{array.shape}")
    return array.astype(dtype, copy=False)
