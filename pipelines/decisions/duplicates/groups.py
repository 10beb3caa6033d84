"""Divide linked sets of rows into duplicate groups, each with one representative to keep.

A linked set is not used as a group, because a chain A ~ B ~ C would merge images that differ.
Instead, the rows are processed greedily in order of preference, and a row is a duplicate if it is
similar to a representative. Each duplicate is therefore similar to its representative, and no two
representatives are similar. The groups of a linked set do not depend on any other row.

The rows of a reference source come first, and only identical ones share a group. Otherwise, a new
row that resembles only the second of two similar references would stay.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import islice

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from nextscale.pipelines.decisions.duplicates.buckets import Integers, Search, distinct_pairs

BATCH_PAIRS = 1 << 17  # How many pairs are converted to Python lists at once.
MAX_CHAIN = 4  # Images are compared if a chain of this many similar pairs connects their hashes.
MAX_COMPARED = 256  # An image's thumbnail is compared with at most this many representatives.
PREFERENCE = "preference_"  # The name prefix of the columns that rank rows.
IS_REFERENCE = "is_reference"  # This column only exists if a source is a reference.
TIE_BREAKER = "_tie_breaker"  # This column is optional (see `Modality.copy_columns`).


@dataclass(frozen=True)
class ThumbnailCheck:
    """How the thumbnails of images or clips confirm that rows with similar keys are copies."""

    column: str  # The score column with the thumbnails.
    # This function compares one thumbnail with several others.
    distances: Callable[[bytes, Sequence[bytes]], NDArray[np.float32]]
    max_distance: float  # The largest distance between two copies.
    # Whether a comparison is so expensive that only the pairs of the search are compared.
    is_expensive: bool = False

    def confirms(self, thumbnail: bytes | None, other: bytes | None) -> bool:
        """Return whether both thumbnails exist and show copies."""
        if not thumbnail or not other:
            return False
        return thumbnail == other or self.distances(thumbnail, [other])[0] <= self.max_distance


def sort_by_preference(rows: pa.Table) -> pa.Table:
    """Sort rows from best to worst by their columns ``preference_<n>``, where nulls rank last.

    In a tie, a row that ``was_kept`` before wins, and then the lowest `TIE_BREAKER` and id.
    """
    preferences = [name for name in rows.column_names if name.startswith(PREFERENCE)]
    sort_keys = [(name, "descending") for name in preferences]
    sort_keys.append(("was_kept", "descending"))
    if TIE_BREAKER in rows.column_names:
        sort_keys.append((TIE_BREAKER, "ascending"))
    sort_keys.append(("sample_id", "ascending"))
    return rows.sort_by(sort_keys)


def form_groups(rows: pa.Table, search: Search, check: ThumbnailCheck | None = None) -> pa.Table:
    """Divide rows into duplicate groups, whose best row is their representative.

    A key is the value that is compared, such as a perceptual hash. A linked set has all rows that
    are connected by chains of similar keys, and may contain several groups.

    Args:
        rows: Complete linked sets of distinct rows (see `blocks.write_distinct`), each with its
            ``linked_set``, and with ``is_cut`` if that is only a piece of a larger one.
        search: Finds the pairs of similar keys.
        check: If it is set, duplicates must also have similar thumbnails.

    Returns:
        For each ``row``, the id of its ``group``, the ``group_size`` and ``group_captions``, and
        whether it ``is_crowded``: too many rows were similar to compare them all.
    """
    rows = sort_by_preference(rows)

    first_rows, key_numbers = _number_keys(rows)
    keys = rows["key"].take(first_rows).combine_chunks()
    pairs = search.find_pairs(keys, rows["linked_set"].to_numpy()[first_rows])

    is_reference = np.zeros(len(rows), np.bool_)
    if IS_REFERENCE in rows.column_names:
        is_reference = rows[IS_REFERENCE].to_numpy()
    other_pairs = pairs[:, ~is_reference[first_rows[pairs]].all(axis=0)]

    # A group is identified by the row index of its representative.
    if check is None:
        best_keys = choose_representatives(other_pairs, len(first_rows))
    elif check.is_expensive:
        best_keys = confirm_pairs(other_pairs, rows[check.column].take(first_rows), check)
    else:
        # Form larger candidate groups, which `split_by_thumbnails` then splits in place.
        best_keys = follow_chains(pairs, len(first_rows))
    groups = first_rows[best_keys[key_numbers]]
    if check is not None and not check.is_expensive:
        split_by_thumbnails(groups, rows[check.column].combine_chunks(), check, is_reference)

    captions = rows["captions"].combine_chunks()
    caption_groups = groups[pc.list_parent_indices(captions).to_numpy()]
    caption_groups, _ = distinct_pairs(caption_groups, captions.flatten().to_numpy())
    sizes = np.bincount(groups, weights=rows["count"].to_numpy()).astype(np.int64)
    # `find_pairs` flags a crowded key by pairing it with itself.
    is_crowded = rows["is_cut"].to_numpy().copy()
    is_crowded[first_rows[pairs[0, pairs[0] == pairs[1]]]] = True
    columns = {
        "row": rows["row"],
        "group": rows["sample_id"].take(groups),
        "group_size": sizes[groups],
        "group_captions": np.bincount(caption_groups)[groups],
        "is_crowded": is_crowded,
    }
    return pa.table(columns)


def _number_keys(rows: pa.Table) -> tuple[Integers, Integers]:
    """Number the distinct keys of each linked set in the order of their first rows.

    Returns the first row of each key [keys], and the number of each row's key [rows].
    """
    codes = rows["key"].combine_chunks().dictionary_encode().indices.to_numpy()
    _, sets = np.unique(rows["linked_set"].to_numpy(), return_inverse=True)
    _, firsts, inverse = np.unique(sets * len(rows) + codes, return_index=True, return_inverse=True)
    first_rows = np.sort(firsts)
    return first_rows, np.searchsorted(first_rows, firsts[inverse])


def choose_representatives(pairs: Integers, count: int) -> Integers:
    """Greedily assign each key to the best similar representative, or make it a representative.

    The ``count`` keys are numbered from best to worst, and ``pairs`` [2, pairs] lists the similar
    ones. Returns the representative of each key [count].
    """
    representative_of = list(range(count))
    pairs = np.sort(pairs, axis=0)
    # Sorting by the worse key ensures that all better keys are decided before it.
    pairs = pairs[:, np.lexsort(pairs)]
    for start in range(0, pairs.shape[1], BATCH_PAIRS):
        better_keys, worse_keys = pairs[:, start : start + BATCH_PAIRS].tolist()
        for better, worse in zip(better_keys, worse_keys, strict=True):
            # A key that maps to itself is a representative (`better`) or unassigned (`worse`).
            if representative_of[better] == better and representative_of[worse] == worse:
                representative_of[worse] = better
    return np.array(representative_of, np.int64)


def confirm_pairs(pairs: Integers, thumbnails: pa.ChunkedArray, check: ThumbnailCheck) -> Integers:
    """Assign each key to the first representative of its candidates that the thumbnails confirm.

    Keys are numbered from best to worst. ``pairs`` [2, pairs] has ascending keys in row 0, and
    their better candidates in row 1. Returns the representative of each key [keys].
    """
    representative_of = np.arange(len(thumbnails))
    keys, starts = np.unique(pairs[0], return_index=True)
    for key, candidates in zip(keys, np.split(pairs[1], starts)[1:], strict=True):
        thumbnail = thumbnails[key].as_py()
        for representative in dict.fromkeys(representative_of[candidates]):
            if check.confirms(thumbnail, thumbnails[representative].as_py()):
                representative_of[key] = representative
                break
    return representative_of


def follow_chains(pairs: Integers, count: int) -> Integers:
    """Return for each of ``count`` keys the lowest key that is at most `MAX_CHAIN` pairs away.

    Keys are numbered from best to worst, and ``pairs`` [2, pairs] lists the similar ones.

    This forms generous candidate groups, which `split_by_thumbnails` then splits. With
    `choose_representatives`, a copy could join a different image with the same layout, and would
    then never be compared with its original.
    """
    best = np.arange(count)
    for _ in range(MAX_CHAIN):
        # Both keys of each pair take over the other key's value if it is lower.
        np.minimum.at(best, pairs.ravel(), best[pairs[::-1].ravel()])
    return best


def split_by_thumbnails(
    groups: Integers, thumbnails: pa.Array, check: ThumbnailCheck, is_reference: NDArray[np.bool_]
) -> None:
    """Split candidate groups in place, so that only images with similar thumbnails stay together.

    A row is compared with the latest `MAX_COMPARED` representatives, so that costs stay linear.

    Args:
        groups: The row index of each row's representative [rows]. Rows are sorted by preference.
        thumbnails: The thumbnail bytes of each row. A row without them keeps its group.
        check: Decides which thumbnails are similar.
        is_reference: Whether a row only joins a group with an identical thumbnail [rows].
    """
    order = np.argsort(groups, kind="stable")
    current_group = None
    representatives: dict[bytes, int] = {}  # Maps thumbnails to rows in the current group.
    for row, group in zip(order.tolist(), groups[order].tolist(), strict=True):
        if group != current_group:
            current_group = group
            representatives = {}
        thumbnail = thumbnails[row].as_py()
        if thumbnail and is_reference[row]:
            groups[row] = representatives.setdefault(thumbnail, row)
        elif thumbnail:
            groups[row] = _match_or_add(representatives, row, thumbnail, check)


def _match_or_add(
    representatives: dict[bytes, int], row: int, thumbnail: bytes, check: ThumbnailCheck
) -> int:
    """Return the row of the first representative that looks like ``thumbnail``.

    ``representatives`` maps thumbnails to rows. Only an identical thumbnail or one of the latest
    `MAX_COMPARED` can match. Without a match, ``row`` is added to the mapping and returned.
    """
    if representatives and thumbnail not in representatives:
        latest = list(islice(reversed(representatives), MAX_COMPARED))
        latest.reverse()
        similar = np.flatnonzero(check.distances(thumbnail, latest) <= check.max_distance)
        if len(similar):
            return representatives[latest[similar[0]]]
    return representatives.setdefault(thumbnail, row)
