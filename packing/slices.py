"""Select the segments of each document that are packed: one or more slices per repeat.

A slice is a contiguous range of segments. Most documents are one slice with all their segments. A
text-to-image document that loses its prompt (for classifier-free guidance) is the slice from its
first image on. An edit that loses its instructions keeps all segments, but these texts are empty.

A video or web page that does not fit into a pack may be cut after images. Other documents are never
cut, because their targets would lose their inputs.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import ArrayLike, NDArray

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import make_schema, uniform
from nextscale.infra.sequence.segments import Counts
from nextscale.packing.choices import CHOICE_COLUMN, choose_texts, has_choices
from nextscale.packing.cost import Coefficients, cost
from nextscale.packing.measures import SEGMENT_COLUMNS, Measures, measure_rows
from nextscale.packing.strategies import REASONS, Int64, rejection_codes

EDITS = ("edit", "subject")
"""Tasks whose instructions follow the images to which they refer."""

CANNOT_BE_CUT = "cannot_be_cut"
"""Reason for a document with images that does not fit into a pack, and needs all its segments."""

COUNTS = Counts._fields
COLUMNS = ["doc_id", "task", *COUNTS, *SEGMENT_COLUMNS, CHOICE_COLUMN]
"""Parquet columns of the tokens that `slice_documents` needs, without the codes."""

SLICES = make_schema(
    ("row", pa.int64()),
    ("repeat", pa.int32()),
    ("piece", pa.int32()),
    ("first_segment", pa.int32()),
    ("num_segments", pa.int32()),
    ("without_text", pa.bool_()),
    *((name, pa.int64()) for name in COUNTS),
    ("reason", pa.string()),
)


@dataclass(frozen=True, kw_only=True)
class Slicing:
    """Which documents are packed in part."""

    drop_captions: float = 0.1  # share of repeats that lose their prompt or their instructions
    split_at_images: bool = False  # cut videos and web pages that do not fit into a pack
    seed: int = 0  # for drop_captions

    def __post_init__(self) -> None:
        if not 0 <= self.drop_captions <= 1:  # also rejects NaN
            raise ConfigError(f"drop_captions is {self.drop_captions}: use a share from 0 to 1")


def slice_documents(
    tokens: pa.Table,
    repeats: ArrayLike,
    slicing: Slicing,
    token_cap: int,
    budget: float,
    coefficients: Coefficients,
    *,
    first_repeat: ArrayLike = 0,
) -> pa.Table:
    """Return the slices of a tokens table with the schema `SLICES`, by row, repeat and piece.

    ``tokens`` needs the columns that Parquet returns for `COLUMNS`. ``repeats`` is the number of
    repeats of each row; it must be 0 for failed rows. Repeats are numbered from ``first_repeat``. A
    document above ``token_cap`` or ``budget`` that is not cut is one slice with a ``reason``.

    Only rows that lose a prompt or do not fit into a pack have their segments inspected. Raises
    ValueError for a row without segments, and if inspected segments do not match the row's counts.
    """
    num_repeats = np.broadcast_to(np.asarray(repeats, np.int64), len(tokens))
    row = np.repeat(np.arange(len(tokens)), num_repeats)
    repeat = np.arange(len(row)) - np.repeat(np.cumsum(num_repeats) - num_repeats, num_repeats)
    repeat += np.broadcast_to(np.asarray(first_repeat, np.int64), len(tokens))[row]
    segments = tokens["segments"].combine_chunks()
    if (num_repeats[segments.is_null().to_numpy(zero_copy_only=False)] > 0).any():
        raise ValueError("a row of tokens has no segments: exclude failed documents")
    if has_choices(tokens):  # the repeats of a document have different lengths
        chosen = _with_counts(choose_texts(tokens.take(pa.array(row)), repeat))
        limits = token_cap, budget, coefficients
        slices = slice_documents(chosen, 1, slicing, *limits, first_repeat=repeat)
        return slices.set_column(0, "row", pa.array(row[slices["row"].to_numpy()]))
    row_counts = np.stack(
        [pc.fill_null(tokens[name], 0).to_numpy().astype(np.int64) for name in COUNTS], axis=1
    )
    counts = row_counts[row]
    first = np.zeros(len(row), np.int64)
    stop = pc.fill_null(pc.list_value_length(segments), 0).to_numpy().astype(np.int64)[row]

    rejections = _rejections(counts, token_cap, budget, coefficients)
    # A document that only fits without its prompt would never be trained with it.
    loses_caption = _sample_caption_drops(tokens, row, repeat, slicing) & (rejections == 0)
    is_inspected = loses_caption | (rejections > 0)
    loses_text = loses_caption & _is_task(tokens, EDITS)[row]
    # Repeats with and without instructions have different measures.
    inspected, place = np.unique((2 * row + loses_text)[is_inspected], return_inverse=True)
    inspected_rows = inspected // 2
    measures, starts = measure_rows(segments.take(pa.array(inspected_rows)))
    measured_counts = measures.count(starts[:-1], starts[1:])
    _check_counts(tokens["doc_id"], inspected_rows, row_counts[inspected_rows], measured_counts)
    measures = measures.without_text(np.repeat(inspected % 2 == 1, np.diff(starts)))
    offset = np.zeros(len(row), np.int64)  # of the row's first segment in `measures`
    offset[is_inspected] = starts[:-1][place]

    counts[loses_text] = measures.count(offset[loses_text], (offset + stop)[loses_text])
    shortened = np.flatnonzero(loses_caption & ~loses_text)
    image = _first_prompted_image(measures, offset[shortened], (offset + stop)[shortened])
    shortened, image = shortened[image >= 0], image[image >= 0]
    first[shortened] = image - offset[shortened]
    counts[shortened] = measures.count(image, (offset + stop)[shortened])

    num_pieces = np.ones(len(row), np.int64)
    bounds_by_range: dict[tuple[int, int], Int64 | None] = {}  # repeats share their cuts
    cuts: dict[int, Int64] = {}
    is_interleaved = _is_task(tokens, ("interleaved",))[row]
    for i in np.flatnonzero(rejections).tolist() if slicing.split_at_images else ():
        key = int(offset[i]), int(offset[i] + stop[i])
        if not measures.is_image[slice(*key)].any():
            continue
        if not is_interleaved[i] or measures.is_input[slice(*key)].any():
            rejections[i] = len(REASONS)
            continue
        if key not in bounds_by_range:
            bounds_by_range[key] = _cut(measures, *key, token_cap, budget, coefficients)
        if (bounds := bounds_by_range[key]) is not None:
            cuts[i], num_pieces[i], rejections[i] = bounds, len(bounds) - 1, 0

    source = np.repeat(np.arange(len(row)), num_pieces)
    first_piece = np.cumsum(num_pieces) - num_pieces
    piece = np.arange(len(source)) - first_piece[source]
    first, stop, counts = first[source], stop[source], counts[source]
    for i, bounds in cuts.items():
        pieces = slice(first_piece[i], first_piece[i] + num_pieces[i])
        counts[pieces] = measures.count(bounds[:-1], bounds[1:])
        first[pieces], stop[pieces] = bounds[:-1] - offset[i], bounds[1:] - offset[i]
    columns = (
        row[source],
        repeat[source],
        piece,
        first,
        stop - first,
        loses_text[source],
        *counts.T,
    )
    reasons = pa.array([None, *REASONS[1:], CANNOT_BE_CUT]).take(pa.array(rejections[source]))
    return pa.table([*map(pa.array, columns), reasons], names=SLICES.names).cast(SLICES)


def _with_counts(tokens: pa.Table) -> pa.Table:
    """Return rows of tokens with the counts of their segments."""
    measures, starts = measure_rows(tokens["segments"].combine_chunks())
    for name, counts in zip(COUNTS, measures.count(starts[:-1], starts[1:]).T, strict=True):
        tokens = tokens.set_column(tokens.column_names.index(name), name, pa.array(counts))
    return tokens


def _sample_caption_drops(
    tokens: pa.Table, row: Int64, repeat: Int64, slicing: Slicing
) -> NDArray[np.bool_]:
    """Return for each repeat whether it loses its prompt or its instructions.

    Repeats are sampled independently, so that a document with many repeats occurs both ways.
    """
    is_dropped = np.zeros(len(row), bool)
    if slicing.drop_captions:
        prompted = np.flatnonzero(_is_task(tokens, ("t2i", *EDITS))[row])
        doc_ids = tokens["doc_id"].take(pa.array(row[prompted])).to_pylist()
        is_dropped[prompted] = [
            uniform(f"{doc_id}/{number}" if number else doc_id, slicing.seed)
            < slicing.drop_captions
            for doc_id, number in zip(doc_ids, repeat[prompted].tolist(), strict=True)
        ]
    return is_dropped


def _is_task(tokens: pa.Table, tasks: Sequence[str]) -> NDArray[np.bool_]:
    return np.asarray(pc.is_in(tokens["task"], pa.array(tasks)).to_numpy(), bool)


def _first_prompted_image(measures: Measures, start: Int64, stop: Int64) -> Int64:
    """Return the first image of each range, or -1 if it has no loss or no text precedes it."""
    images = np.flatnonzero(measures.is_image)
    first = np.append(images, len(measures))[np.searchsorted(images, start)]
    has_prompt = (first > start) & (first < stop)
    has_prompt[has_prompt] = measures.num_loss[first[has_prompt]] > 0
    return np.where(has_prompt, first, -1)


def _cut(
    measures: Measures,
    start: int,
    stop: int,
    token_cap: int,
    budget: float,
    coefficients: Coefficients,
) -> Int64 | None:
    """Return the bounds of the slices of [start, stop), or None if they cannot fit into packs.

    Cuts are after images, so that text stays with the image that follows it. Every slice has loss.
    The result has the fewest slices, then the longest first slice, and so on.
    """
    after_images = np.flatnonzero(measures.is_image[start:stop]) + start + 1
    bounds = np.unique(np.concatenate([[start], after_images, [stop]]))
    num_bounds = len(bounds)
    tokens = measures.tokens_before[bounds]
    num_slices = np.append(np.full(num_bounds - 1, np.inf), 0)  # fewest after each bound
    following = np.zeros(num_bounds, np.int64)
    for i in range(num_bounds - 2, -1, -1):
        end = int(np.searchsorted(tokens, tokens[i] + token_cap, side="right"))
        ends = np.arange(i + 1, end)
        counts = measures.count(np.full(len(ends), bounds[i]), bounds[ends])
        fits = _rejections(counts, token_cap, budget, coefficients) == 0
        ends = ends[fits & (counts[:, 1] > 0)][::-1]  # the longest slice first
        if len(ends):
            following[i] = ends[np.argmin(num_slices[ends])]
            num_slices[i] = num_slices[following[i]] + 1
    if np.isinf(num_slices[0]):
        return None
    path = [0]
    while path[-1] < num_bounds - 1:
        path.append(int(following[path[-1]]))
    cuts: Int64 = bounds[path]
    return cuts


def _rejections(
    counts: Int64, token_cap: int, budget: float, coefficients: Coefficients
) -> NDArray[np.int8]:
    """Return the `rejection_codes` for counts [n, 3]."""
    costs = cost(counts[:, 0], counts[:, 1], counts[:, 2], coefficients)
    return rejection_codes(counts[:, 0], costs, token_cap, budget)


def _check_counts(doc_ids: pa.ChunkedArray, rows: Int64, expected: Int64, measured: Int64) -> None:
    """Raise ConfigError if a row's counts, which determine its cost, do not match its segments."""
    differing = np.flatnonzero((expected != measured).any(axis=1))
    if len(differing):
        i = int(differing[0])
        raise ConfigError(
            f"document {doc_ids[int(rows[i])]}: its segments have {measured[i].tolist()} tokens, "
            f"targets and pairs, but its row has {expected[i].tolist()}: tokenize it again"
        )
