"""Composition, cost and attention mask of a pack as numbers for templates/inspect_pack.html."""

import base64
import io
from collections.abc import Sequence as Items
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from nextscale.infra.sequence.layout import NO_TARGET, Counts, Sequence
from nextscale.packing.cost import Coefficients

SIDE = 640.0  # of the mask, in units of its view box
MAX_CELLS = 480  # rows and columns of the mask's image
INK = (47, 125, 117)  # visible on light and dark pages


class Piece(NamedTuple):
    """A piece of a bar."""

    name: str
    share: float
    amount: str
    colour: str  # a CSS class of the template


class DividedBar(NamedTuple):
    """A bar that is divided into pieces."""

    title: str
    pieces: list[Piece]


class Span(NamedTuple):
    """Consecutive positions of one kind, in units of the view box."""

    start: float
    length: float
    colour: str
    title: str


class Figure(NamedTuple):
    """Spans of positions along the sides of the mask."""

    side: float
    kinds: list[Span]
    losses: list[Span]  # positions that predict a token
    documents: list[Span]


@dataclass(frozen=True, eq=False)
class Mask:
    """An attention mask, reduced to cells of ``cell`` x ``cell`` positions."""

    num_tokens: int
    cell: int
    shares: NDArray[np.float64]  # [C, C] share of a cell's query-key pairs that attend

    @property
    def side(self) -> float:
        """Length of the sequence in cells. The last cell may be incomplete."""
        return self.num_tokens / self.cell

    def uri(self) -> str:
        """Return a PNG as a data URI: one pixel per cell, opaque where all pairs attend."""
        alpha = np.where(self.shares > 0, np.maximum(self.shares * 255, 12), 0).round()
        rgba = np.full((*alpha.shape, 4), (*INK, 0), np.uint8)
        rgba[..., 3] = alpha
        out = io.BytesIO()
        Image.fromarray(rgba).save(out, "PNG", optimize=True)
        return "data:image/png;base64," + base64.b64encode(out.getvalue()).decode("ascii")


def reduce_mask(sequence: Sequence, max_cells: int = MAX_CELLS) -> Mask:
    """Return the mask of a sequence with at most ``max_cells`` cells per side.

    The shares are exact and computed from the attention intervals, without a T x T array.
    """
    length = sequence.num_tokens
    cell = -(-length // max_cells)
    edges = np.append(np.arange(0, length, cell), length)
    sizes = np.diff(edges)
    shares = np.empty((len(sizes), len(sizes)))
    start, end = sequence.key_start.astype(np.int64), sequence.key_end.astype(np.int64)
    for row, first in enumerate(edges[:-1].tolist()):
        queries = slice(first, first + cell)
        # Visible keys before each edge, added up over the queries of the cell.
        visible = np.clip(edges, start[queries, None], end[queries, None]) - start[queries, None]
        shares[row] = np.diff(visible.sum(axis=0)) / (sizes[row] * sizes)
    return Mask(length, cell, shares)


def position_bars(sequence: Sequence) -> list[DividedBar]:
    """Return the kinds of positions, and what they predict."""
    is_condition = _of_conditions(sequence)
    is_code = sequence.scale > 0
    is_mark = (sequence.image >= 0) & ~is_code
    has_target = sequence.targets != NO_TARGET
    predicts_code = has_target & (sequence.target_scale > 0)
    kinds = [
        ("text", ~is_code & ~is_mark, "text"),
        ("<boi>, <eoi>", is_mark, "mark"),
        ("codes of targets", is_code & ~is_condition, "target"),
        ("codes of conditions", is_code & is_condition, "condition"),
    ]
    predictions = [
        ("text ids", has_target & ~predicts_code, "text"),
        ("codes", predicts_code, "target"),
        ("nothing", ~has_target, "none"),
    ]
    return [
        _bar(title, [(name, int(mask.sum()), colour) for name, mask, colour in masks])
        for title, masks in (("Positions", kinds), ("Predictions", predictions))
    ]


def cost_bar(counts: Counts, coefficients: Coefficients) -> DividedBar:
    """Return the cost of a pack by cause."""
    amounts = [
        ("linear layers", counts.num_tokens * coefficients.per_token, "text"),
        ("attention", counts.num_pairs * coefficients.per_pair, "target"),
        ("output head", counts.num_loss * coefficients.per_loss, "condition"),
        ("constant per pack", coefficients.per_pack, "mark"),
    ]
    return _bar("Cost", amounts, coefficients.unit)


def _bar(title: str, amounts: Items[tuple[str, float, str]], unit: str = "") -> DividedBar:
    total = sum(amount for _, amount, _ in amounts)
    pieces = [
        Piece(name, amount / total, f"{amount:.3g} {unit}" if unit else f"{amount:,}", colour)
        for name, amount, colour in amounts
        if amount
    ]
    return DividedBar(title, pieces)


def mask_figure(sequence: Sequence) -> Figure:
    """Return the spans along the sides of the mask."""
    is_code, is_mark = sequence.scale > 0, (sequence.image >= 0) & (sequence.scale == 0)
    is_condition = _of_conditions(sequence)
    predicted = np.where(sequence.target_scale > 0, 2, 1) * (sequence.targets != NO_TARGET)

    def kind(n: int) -> tuple[str, str]:
        if not is_code[n]:
            return ("mark", "<boi> or <eoi>") if is_mark[n] else ("text", "text")
        role, scale = "condition" if is_condition[n] else "target", int(sequence.scale[n])
        return f"{role} {'odd' if scale % 2 else 'even'}", f"scale {scale} of a {role}"

    losses = {1: ("text", "text ids predicted"), 2: ("target", "codes predicted")}
    return Figure(
        SIDE,
        kinds=[
            _span(sequence, start, stop, *kind(start))
            for start, stop in _runs(sequence.scale, is_mark, sequence.document, sequence.image)
        ],
        losses=[
            _span(sequence, start, stop, *losses[int(predicted[start])])
            for start, stop in _runs(predicted, sequence.document)
            if predicted[start]
        ],
        documents=[
            _span(sequence, start, stop, "", f"document {int(sequence.document[start])}")
            for start, stop in _runs(sequence.document)
        ],
    )


def _of_conditions(sequence: Sequence) -> NDArray[np.bool_]:
    """Return which positions belong to a condition image."""
    roles = np.array([span.role == "condition" for span in sequence.images] or [False])
    return roles[np.maximum(sequence.image, 0)] & (sequence.image >= 0)


def _runs(*keys: NDArray[np.generic]) -> list[tuple[int, int]]:
    """Return [start, stop) of consecutive positions for which all ``keys`` [T] are constant."""
    changes = np.any([key[1:] != key[:-1] for key in keys], axis=0)
    starts = [0, *(np.flatnonzero(changes) + 1).tolist()]
    return list(zip(starts, [*starts[1:], len(keys[0])], strict=True))


def _span(sequence: Sequence, start: int, stop: int, colour: str, name: str) -> Span:
    unit = SIDE / sequence.num_tokens
    title = f"{name}: positions {start:,} to {stop - 1:,}"
    return Span(round(start * unit, 2), round((stop - start) * unit, 2), colour, title)
