"""Count the tokens, targets and attended pairs of any range of segments in constant time.

The counts come from prefix sums over the segments, so slicing can try many ranges cheaply.
"""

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
"""The Parquet columns of a tokens table that `measure_rows` needs.

They exclude the codes, which are nearly all bytes. Text ids are read only to count them.
"""


@dataclass(frozen=True, eq=False)
class Measures:
    """The counts of consecutive segments. Each array has one value per segment."""

    num_tokens: Int64
    num_loss: Int64  # Positions that predict the segment, assuming that other tokens precede it.
    num_pairs: Int64  # Attended query-key pairs within the segment.
    is_image: NDArray[np.bool_]

    def __len__(self) -> int:
        return len(self.num_tokens)

    @cached_property
    def is_input(self) -> NDArray[np.bool_]:
        """Whether each segment is only read and not predicted, such as an instruction."""
        return (self.num_tokens > 0) & (self.num_loss == 0)

    def without_text(self, is_removed: NDArray[np.bool_]) -> "Measures":
        """Return the counts after emptying the segments that ``is_removed`` selects.

        Images, and texts that have a loss, are never emptied.
        """
        is_kept = self.is_image | (self.num_loss > 0) | ~is_removed
        return Measures(
            self.num_tokens * is_kept, self.num_loss, self.num_pairs * is_kept, self.is_image
        )

    @cached_property
    def tokens_before(self) -> Int64:
        """The number of tokens before each segment, followed by the total."""
        return _sum_before(self.num_tokens)

    @cached_property
    def _prefix_sums(self) -> tuple[Int64, Int64, Int64]:
        """The prefix sums of the segments' targets, pairs and squared lengths."""
        return (
            _sum_before(self.num_loss),
            _sum_before(self.num_pairs),
            _sum_before(self.num_tokens**2),
        )

    @cached_property
    def _unpredicted(self) -> tuple[Int64, Int64]:
        """The correction for a document's first token, which no earlier position predicts.

        Both arrays have the shape [segments + 1]. Element i describes a document that starts at
        segment i: the index of its first non-empty segment, and the targets (0 or 1) to subtract.
        """
        non_empty = np.flatnonzero(self.num_tokens)
        num_non_empty_before = np.searchsorted(non_empty, np.arange(len(self) + 1))
        first_non_empty = np.append(non_empty, len(self))[num_non_empty_before]
        has_targets = np.append(self.num_loss > 0, False)
        return first_non_empty, has_targets.astype(np.int64)[first_non_empty]

    def count(self, start: Int64, stop: Int64) -> Int64:
        """Count the tokens, targets and attended pairs of n documents, as an array [n, 3].

        Document i consists of the segments from ``start[i]`` up to, but excluding, ``stop[i]``.
        """
        targets_before, pairs_before, squares_before = self._prefix_sums
        targets = targets_before[stop] - targets_before[start]
        pairs = pairs_before[stop] - pairs_before[start]
        squares = squares_before[stop] - squares_before[start]
        tokens = self.tokens_before[stop] - self.tokens_before[start]

        # Every position also attends to all earlier segments. This adds the product of the lengths
        # for each two segments, and the products sum to (total^2 - sum of squares) / 2.
        pairs = pairs + (tokens**2 - squares) // 2

        # Nothing predicts a document's first token, so its first non-empty segment may lose a
        # target.
        first_non_empty, num_unpredicted = self._unpredicted
        targets = targets - np.where(first_non_empty[start] < stop, num_unpredicted[start], 0)
        return np.stack([tokens, targets, pairs], axis=-1)


def measure_rows(segments: pa.ListArray) -> tuple[Measures, Int64]:
    """Count the tokens, targets and attended pairs of all segments in a tokens column.

    Returns:
        The counts of all segments, and the offsets [rows + 1] at which each row's segments start.

    Raises:
        ValueError: An image has an invalid role or schedule.
    """
    lengths = pc.fill_null(pc.list_value_length(segments), 0).to_numpy().astype(np.int64)
    flat = segments.flatten()  # Unlike `values`, this respects offsets and nulls.
    names = [field.name for field in flat.type]
    columns = dict(zip(names, flat.flatten(), strict=True))
    is_image = _to_mask(pc.equal(columns["kind"], "image"))

    # Count every segment as causal text first, and then overwrite the rows of images.
    counts = np.zeros((len(flat), 3), np.int64)  # The columns are tokens, targets and pairs.
    num_ids = pc.fill_null(pc.list_value_length(columns["text_ids"]), 0).to_numpy()
    num_ids = num_ids.astype(np.int64)
    loss = _to_mask(columns["loss"])
    counts[:, 0] = num_ids
    counts[:, 1] = np.where(loss, num_ids, 0)
    counts[:, 2] = num_ids * (num_ids + 1) // 2

    images = np.flatnonzero(is_image)
    counts[images] = _count_images(columns["role"].take(images), columns["schedule"].take(images))
    counts[images, 1] *= loss[images]
    num_tokens, num_loss, num_pairs = np.ascontiguousarray(counts.T)
    return Measures(num_tokens, num_loss, num_pairs, is_image), _sum_before(lengths)


def _count_images(roles: pa.Array, schedules: pa.Array) -> Int64:
    """Return the tokens, targets and attended pairs [images, 3] of images.

    Every target image is assumed to have a loss. Raises ValueError for an invalid role or schedule.
    """
    role = pc.index_in(roles, pa.array(_ROLES))
    schedule = pc.dictionary_encode(schedules, null_encoding="encode")
    try:
        if role.null_count:
            raise ValueError(f"role is {roles.filter(role.is_null())[0]}")
        distinct = [parse_schedule(text) for text in schedule.dictionary.to_pylist()]
    except ValueError as error:
        raise ValueError(f"invalid image ({error}): tokenize the documents again") from None

    # There are few distinct schedules, so count each once per role and look the images up.
    table = np.zeros((len(distinct), len(_ROLES), 3), np.int64)
    for number, parsed in enumerate(distinct):
        table[number] = [count_image(parsed, name) for name in _ROLES]
    return table[schedule.indices.to_numpy(), role.to_numpy()]


def _to_mask(values: pa.Array) -> NDArray[np.bool_]:
    """Convert Arrow booleans to a NumPy mask, with False for null."""
    return np.asarray(pc.fill_null(values, False).to_numpy(zero_copy_only=False), bool)


def _sum_before(values: Int64) -> Int64:
    """Return the prefix sums of ``values``, which start with 0 and end with the total."""
    return np.concatenate([np.zeros(1, np.int64), np.cumsum(values)])
