"""Count tokens, targets and pairs of segments, and of any range of segments in constant time."""

from dataclasses import dataclass
from functools import cached_property, lru_cache

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from nextscale.infra.sequence.schedules import MAX_SCALES, SCHEDULES
from nextscale.infra.sequence.segments import count_image
from nextscale.packing.strategies import Int64

_NAMES = ("kind", "role", "loss", "text_ids", "schedule", "num_scales")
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

    Raises ValueError for an image with an invalid role, schedule or number of scales.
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
    schedule, num_scales = (
        pc.fill_null(columns[name].cast(pa.int64()), -1).to_numpy()[images]
        for name in ("schedule", "num_scales")
    )
    is_target = _to_mask(pc.equal(columns["role"], "target"))[images]
    is_valid = is_target | _to_mask(pc.equal(columns["role"], "condition"))[images]
    is_valid &= (schedule >= 0) & (schedule < len(SCHEDULES))
    is_valid &= (num_scales >= 1) & (num_scales <= MAX_SCALES)
    if not is_valid.all():
        i = int(np.flatnonzero(~is_valid)[0])
        raise ValueError(
            f"invalid image with role {columns['role'][int(images[i])]}, schedule {schedule[i]} "
            f"and {num_scales[i]} scales: tokenize the documents again"
        )
    counts[images] = _image_counts()[is_target.astype(np.int64), schedule, num_scales - 1]
    counts[images, 1] *= loss[images]
    num_tokens, num_loss, num_pairs = np.ascontiguousarray(counts.T)
    return Measures(num_tokens, num_loss, num_pairs, is_image), _sum_before(lengths)


@lru_cache(maxsize=1)
def _image_counts() -> Int64:
    """Return the counts of conditions and of targets with loss [2, schedules, scales, 3]."""
    table = [
        [
            [count_image(schedule, k, role) for k in range(1, MAX_SCALES + 1)]
            for schedule in range(len(SCHEDULES))
        ]
        for role in ("condition", "target")
    ]
    return np.array(table, np.int64)


def _to_mask(values: pa.Array) -> NDArray[np.bool_]:
    return np.asarray(pc.fill_null(values, False).to_numpy(zero_copy_only=False), bool)


def _sum_before(values: Int64) -> Int64:
    return np.concatenate([np.zeros(1, np.int64), np.cumsum(values)])
