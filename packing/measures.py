"""Count tokens, targets and pairs of segments, and of any range of segments in constant time."""

from dataclasses import dataclass
from functools import cached_property
from typing import get_args

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from nextscale.infra.sequence.schedules import parse_schedule
from nextscale.infra.sequence.segments import Role, count_image
from nextscale.packing.strategies import Int64

_ROLES = get_args(Role)
_NAMES = ("kind", "role", "loss", "text_ids", "schedule")
SEGMENT_COLUMNS = [f"segments.list.element.{name}" for name in _NAMES]
"""Parquet columns of the tokens that `measure_rows` needs.

They exclude the codes, which are nearly all bytes. Text ids are read for the lengths of the lists.
"""


@dataclass(frozen=True, eq=False)
class Measures:
    """Counts of segments, each array [segments]."""

    num_tokens: Int64
    num_loss: Int64  # positions that predict the segment, if other tokens precede it
    num_pairs: Int64  # query-key pairs within the segment
    is_image: NDArray[np.bool_]

    def __len__(self) -> int:
        return len(self.num_tokens)

    @cached_property
    def is_input(self) -> NDArray[np.bool_]:
        """[segments]: whether the model only reads a segment, such as an instruction."""
        return (self.num_tokens > 0) & (self.num_loss == 0)

    def without_text(self, is_removed: NDArray[np.bool_]) -> "Measures":
        """Return the measures if the selected texts are empty, except those that are predicted."""
        is_kept = self.is_image | (self.num_loss > 0) | ~is_removed
        return Measures(
            self.num_tokens * is_kept, self.num_loss, self.num_pairs * is_kept, self.is_image
        )

    @cached_property
    def tokens_before(self) -> Int64:
        """[segments + 1]: number of tokens before each segment, and the total."""
        return _sum_before(self.num_tokens)

    @cached_property
    def _sums(self) -> tuple[Int64, Int64, Int64]:
        return tuple(map(_sum_before, (self.num_loss, self.num_pairs, self.num_tokens**2)))  # type: ignore[return-value]

    @cached_property
    def _unpredicted(self) -> tuple[Int64, Int64]:
        """For a document that starts at each segment: its first segment with tokens, and the number
        of this segment's targets that no token predicts. Both [segments + 1]."""
        non_empty = np.flatnonzero(self.num_tokens)
        places = np.searchsorted(non_empty, np.arange(len(self) + 1))
        first = np.append(non_empty, len(self))[places]
        return first, np.append(self.num_loss > 0, False).astype(np.int64)[first]

    def count(self, start: Int64, stop: Int64) -> Int64:
        """Return tokens, targets and pairs [n, 3] of n documents of segments [start, stop)."""
        loss, pairs, squares = (sums[stop] - sums[start] for sums in self._sums)
        tokens = self.tokens_before[stop] - self.tokens_before[start]
        # Every position attends to all earlier segments, in addition to its own.
        pairs = pairs + (tokens**2 - squares) // 2
        first, num_unpredicted = self._unpredicted
        loss = loss - np.where(first[start] < stop, num_unpredicted[start], 0)
        return np.stack([tokens, loss, pairs], axis=-1)


def measure_rows(segments: pa.ListArray) -> tuple[Measures, Int64]:
    """Return the measures of all segments in a column, and the offsets of the rows [rows + 1].

    Raises ValueError for an image with an invalid role or schedule.
    """
    lengths = pc.fill_null(pc.list_value_length(segments), 0).to_numpy().astype(np.int64)
    flat = segments.flatten()  # unlike `values`, respects offsets and nulls
    names = [field.name for field in flat.type]
    columns = dict(zip(names, flat.flatten(), strict=True))
    is_image = _to_mask(pc.equal(columns["kind"], "image"))
    counts = np.zeros((len(flat), 3), np.int64)
    num_ids = pc.fill_null(pc.list_value_length(columns["text_ids"]), 0).to_numpy()
    num_ids = num_ids.astype(np.int64)
    loss = _to_mask(columns["loss"])
    counts[:, 0], counts[:, 1] = num_ids, np.where(loss, num_ids, 0)
    counts[:, 2] = num_ids * (num_ids + 1) // 2

    images = np.flatnonzero(is_image)
    counts[images] = _count_images(*(columns[name].take(images) for name in ("role", "schedule")))
    counts[images, 1] *= loss[images]
    num_tokens, num_loss, num_pairs = np.ascontiguousarray(counts.T)
    return Measures(num_tokens, num_loss, num_pairs, is_image), _sum_before(lengths)


def _count_images(roles: pa.Array, schedules: pa.Array) -> Int64:
    """Return the counts [images, 3] of conditions and of targets with loss. Raises ValueError."""
    role = pc.index_in(roles, pa.array(_ROLES))
    schedule = pc.dictionary_encode(schedules, null_encoding="encode")
    try:
        if role.null_count:
            raise ValueError(f"role is {roles.filter(role.is_null())[0]}")
        distinct = [parse_schedule(text) for text in schedule.dictionary.to_pylist()]
    except ValueError as error:
        raise ValueError(f"invalid image ({error}): tokenize the documents again") from None
    table = np.array([[count_image(s, name) for name in _ROLES] for s in distinct], np.int64)
    return table.reshape(-1, len(_ROLES), 3)[schedule.indices.to_numpy(), role.to_numpy()]


def _to_mask(values: pa.Array) -> NDArray[np.bool_]:
    return np.asarray(pc.fill_null(values, False).to_numpy(zero_copy_only=False), bool)


def _sum_before(values: Int64) -> Int64:
    return np.concatenate([np.zeros(1, np.int64), np.cumsum(values)])
