"""Count the tokens, targets and attended pairs of any range of segments in constant time.

The counts come from prefix sums over the segments, so slicing can try many ranges cheaply.
"""

from dataclasses import dataclass, replace
from functools import cached_property
from typing import get_args

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from nextscale.infra.sequence.schedules import parse_schedule
from nextscale.infra.sequence.segments import STORED_COUNTS, Counts, Role, count_image
from nextscale.packing.strategies import Int64

_ROLES = get_args(Role)
COUNTS = Counts._fields
_IMAGE_COLUMNS = [f"segments.list.element.{name}" for name in ("kind", "role", "loss", "schedule")]
COUNT_COLUMNS = [*STORED_COUNTS, *_IMAGE_COLUMNS]
"""The Parquet columns of a tokens table that `count_rows` needs. They exclude ids and codes."""
SEGMENT_COLUMNS = [*_IMAGE_COLUMNS, "segments.list.element.text_ids"]
"""The Parquet columns of a tokens table that `measure_rows` needs.

They exclude the codes, which are nearly all bytes. Text ids are read only to count them.
"""


@dataclass(frozen=True, eq=False)
class Measures:
    """The counts of consecutive segments. Each array has one value per segment."""

    num_tokens: Int64
    num_loss: Int64  # Positions that predict the segment, assuming that other tokens precede it.
    num_pairs: Int64  # Attended query-key pairs within the segment.
    num_cells: Int64
    num_code_targets: Int64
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
        return replace(
            self, num_tokens=self.num_tokens * is_kept, num_pairs=self.num_pairs * is_kept
        )

    @cached_property
    def tokens_before(self) -> Int64:
        """The number of tokens before each segment, followed by the total."""
        return _sum_before(self.num_tokens)

    @cached_property
    def _prefix_sums(self) -> list[Int64]:
        """The prefix sums of the targets, pairs, cells, code targets and squared lengths."""
        counts = (self.num_loss, self.num_pairs, self.num_cells, self.num_code_targets)
        return [_sum_before(values) for values in (*counts, self.num_tokens**2)]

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
        """Return the `COUNTS` of n documents, as an array [n, 5].

        Document i consists of the segments from ``start[i]`` up to, but excluding, ``stop[i]``.
        """
        sums = (before[stop] - before[start] for before in self._prefix_sums)
        targets, pairs, cells, code_targets, squares = sums
        tokens = self.tokens_before[stop] - self.tokens_before[start]

        # Every position also attends to all earlier segments. This adds the product of the lengths
        # for each two segments, and the products sum to (total^2 - sum of squares) / 2.
        pairs = pairs + (tokens**2 - squares) // 2

        # Nothing predicts a document's first token, so its first non-empty segment may lose a
        # target.
        first_non_empty, num_unpredicted = self._unpredicted
        targets = targets - np.where(first_non_empty[start] < stop, num_unpredicted[start], 0)
        return np.stack([tokens, targets, pairs, cells, code_targets], axis=-1)


def count_rows(tokens: pa.Table) -> Int64:
    """Return the `COUNTS` [rows, 5] of the documents in a tokens table with `COUNT_COLUMNS`.

    Failed rows count 0. Raises ValueError if an image has an invalid role or schedule.
    """
    segments = tokens["segments"].combine_chunks()
    image_counts, _ = _count_image_segments(segments.flatten())
    starts = _first_segments(segments)
    columns = []
    for name, values in zip(COUNTS, image_counts.T, strict=True):
        if name in STORED_COUNTS:
            columns.append(pc.fill_null(tokens[name], 0).to_numpy().astype(np.int64))
        else:
            columns.append(np.diff(_sum_before(values)[starts]))
    return np.stack(columns, axis=1)


def measure_rows(segments: pa.ListArray) -> tuple[Measures, Int64]:
    """Count the tokens, targets and attended pairs of all segments in a tokens column.

    Returns:
        The counts of all segments, and the offsets [rows + 1] at which each row's segments start.

    Raises:
        ValueError: An image has an invalid role or schedule.
    """
    flat = segments.flatten()  # Unlike `values`, this respects offsets and nulls.
    counts, is_image = _count_image_segments(flat)
    tokens, targets, pairs, cells, code_targets = np.ascontiguousarray(counts.T)

    # All other segments are causal text.
    num_ids = pc.fill_null(pc.list_value_length(pc.struct_field(flat, "text_ids")), 0).to_numpy()
    num_ids = np.where(is_image, 0, num_ids).astype(np.int64)
    tokens += num_ids
    targets += num_ids * _to_mask(pc.struct_field(flat, "loss"))
    pairs += num_ids * (num_ids + 1) // 2
    measures = Measures(tokens, targets, pairs, cells, code_targets, is_image)
    return measures, _first_segments(segments)


def _first_segments(segments: pa.ListArray) -> Int64:
    """Return the offsets [rows + 1] at which the rows start in the flattened segments."""
    return _sum_before(pc.fill_null(pc.list_value_length(segments), 0).to_numpy().astype(np.int64))


def _count_image_segments(flat: pa.StructArray) -> tuple[Int64, NDArray[np.bool_]]:
    """Return the `COUNTS` [segments, 5], which are 0 for texts, and a mask of the images."""
    is_image = _to_mask(pc.equal(pc.struct_field(flat, "kind"), "image"))
    images = np.flatnonzero(is_image)
    roles = pc.struct_field(flat, "role").take(images)
    schedules = pc.struct_field(flat, "schedule").take(images)

    counts = np.zeros((len(flat), len(COUNTS)), np.int64)
    counts[images] = _count_images(roles, schedules)
    has_loss = _to_mask(pc.struct_field(flat, "loss"))
    for name in ("num_loss", "num_code_targets"):
        counts[:, COUNTS.index(name)] *= has_loss
    return counts, is_image


def _count_images(roles: pa.Array, schedules: pa.Array) -> Int64:
    """Return the `COUNTS` [images, 5] of images.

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
    table = np.zeros((len(distinct), len(_ROLES), len(COUNTS)), np.int64)
    for number, parsed in enumerate(distinct):
        table[number] = [count_image(parsed, name) for name in _ROLES]
    return table[schedule.indices.to_numpy(), role.to_numpy()]


def _to_mask(values: pa.Array) -> NDArray[np.bool_]:
    """Convert Arrow booleans to a NumPy mask, with False for null."""
    return np.asarray(pc.fill_null(values, False).to_numpy(zero_copy_only=False), bool)


def _sum_before(values: Int64) -> Int64:
    """Return the prefix sums of ``values``, which start with 0 and end with the total."""
    return np.concatenate([np.zeros(1, np.int64), np.cumsum(values)])
