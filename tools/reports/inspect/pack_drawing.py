"""Composition, cost and attention mask of a pack as numbers for templates/inspect_pack.html."""

import base64
import io
from collections.abc import Collection
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.sequence.layout import NO_TARGET, Counts, Sequence
from nextscale.packing.cost import Coefficients, cost_terms

SIDE = 640.0  # Side length of the drawn mask, in view box units.
MAX_CELLS = 480  # The mask's image has at most this many rows and columns.
INK = (47, 125, 117)  # This RGB colour is visible on light and dark pages.
_MIN_ALPHA = 12  # A cell stays visible even if very few of its pairs attend.


class Piece(NamedTuple):
    """A piece of a bar."""

    name: str
    fraction: float
    amount: str
    colour: str  # A CSS class of the template.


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
    losses: list[Span]  # Positions that predict a token.
    documents: list[Span]


@dataclass(frozen=True, eq=False)
class Mask:
    """An attention mask, reduced to cells of ``cell`` x ``cell`` positions."""

    num_tokens: int
    cell: int
    fractions: NDArray[np.float64]  # The fraction of attending query-key pairs per cell [C, C].

    @property
    def side(self) -> float:
        """Length of the sequence in cells. The last cell may be incomplete."""
        return self.num_tokens / self.cell

    def uri(self) -> str:
        """Return a PNG as a data URI: one pixel per cell, opaque where all pairs attend."""
        alpha = np.where(self.fractions > 0, np.maximum(self.fractions * 255, _MIN_ALPHA), 0)
        rgba = np.empty((*alpha.shape, 4), np.uint8)
        rgba[..., :3] = INK
        rgba[..., 3] = alpha.round()

        file = io.BytesIO()
        Image.fromarray(rgba).save(file, "PNG", optimize=True)
        return "data:image/png;base64," + base64.b64encode(file.getvalue()).decode("ascii")


def reduce_mask(sequence: Sequence, max_cells: int = MAX_CELLS) -> Mask:
    """Downsample a sequence's attention mask to at most ``max_cells`` cells per side.

    Each query attends to one interval of keys. The exact fraction of attending pairs in each cell
    follows from these intervals, so the full T x T mask is never built.
    """
    length = sequence.num_tokens
    cell_size = ceil_div(length, max_cells)
    edges = np.append(np.arange(0, length, cell_size), length)
    sizes = np.diff(edges)
    key_start = sequence.key_start.astype(np.int64)
    key_end = sequence.key_end.astype(np.int64)

    fractions = np.empty((len(sizes), len(sizes)))
    for row, first_query in enumerate(edges[:-1].tolist()):
        queries = slice(first_query, first_query + cell_size)
        start = key_start[queries, None]
        end = key_end[queries, None]
        visible_before_edge = np.clip(edges, start, end) - start  # [queries, edges]
        pairs_per_cell = np.diff(visible_before_edge.sum(axis=0))
        fractions[row] = pairs_per_cell / (sizes[row] * sizes)
    return Mask(length, cell_size, fractions)


def position_bars(sequence: Sequence) -> list[DividedBar]:
    """Return two stacked bars that count a pack's positions: by content, and by prediction."""
    is_condition = _in_condition_image(sequence)
    # Only image codes have a scale above 0. An image's other positions are <boi> and <eoi>.
    is_code = sequence.scale > 0
    is_special = (sequence.image >= 0) & ~is_code
    has_target = sequence.targets != NO_TARGET
    predicts_code = has_target & (sequence.target_scale > 0)

    kinds = [
        ("text", int(np.sum(~is_code & ~is_special)), "text"),
        ("<boi>, <eoi>", int(np.sum(is_special)), "special"),
        ("codes of targets", int(np.sum(is_code & ~is_condition)), "target"),
        ("codes of conditions", int(np.sum(is_code & is_condition)), "condition"),
    ]
    predictions = [
        ("text ids", int(np.sum(has_target & ~predicts_code)), "text"),
        ("codes", int(np.sum(predicts_code)), "target"),
        ("nothing", int(np.sum(~has_target)), "none"),
    ]
    return [_bar("Positions", kinds), _bar("Predictions", predictions)]


def cost_bar(counts: Counts, coefficients: Coefficients) -> DividedBar:
    """Return a stacked bar that splits a pack's compute cost into the terms of the cost model."""
    terms = cost_terms(counts)
    costs = {name: float(factor * terms[name]) for name, factor in coefficients.per_term.items()}
    amounts = [
        ("linear layers", costs["token"] + costs["image cell"], "text"),
        ("attention", costs["pair"], "target"),
        ("output head", costs["text target"] + costs["code target"], "condition"),
        ("constant per pack", coefficients.per_pack, "special"),
    ]
    return _bar("Cost", amounts, coefficients.unit)


def _bar(title: str, amounts: Collection[tuple[str, float, str]], unit: str = "") -> DividedBar:
    """Build a stacked bar from (name, amount, CSS class) entries, leaving out amounts of zero."""
    total = sum(amount for _, amount, _ in amounts)
    pieces = [
        Piece(name, amount / total, f"{amount:.3g} {unit}" if unit else f"{amount:,}", colour)
        for name, amount, colour in amounts
        if amount
    ]
    return DividedBar(title, pieces)


def mask_figure(sequence: Sequence) -> Figure:
    """Return the coloured bands along the attention mask: token kinds, losses and documents."""
    # Only image codes have a scale above 0. An image's other positions are <boi> and <eoi>.
    is_code = sequence.scale > 0
    is_special = (sequence.image >= 0) & (sequence.scale == 0)
    is_condition = _in_condition_image(sequence)
    has_target = sequence.targets != NO_TARGET
    predicts_code = has_target & (sequence.target_scale > 0)

    def describe_position(position: int) -> tuple[str, str]:
        """Return the CSS classes and the tooltip for the token at a position."""
        if is_special[position]:
            return "special", "<boi> or <eoi>"
        if not is_code[position]:
            return "text", "text"
        role = "condition" if is_condition[position] else "target"
        scale = int(sequence.scale[position])
        parity = "odd" if scale % 2 else "even"
        return f"{role} {parity}", f"scale {scale} of a {role}"

    kinds = []
    for start, stop in _runs(sequence.scale, is_special, sequence.document, sequence.image):
        colour, name = describe_position(start)
        kinds.append(_span(sequence, start, stop, colour, name))

    losses = []
    for start, stop in _runs(has_target, predicts_code, sequence.document):
        if predicts_code[start]:
            losses.append(_span(sequence, start, stop, "target", "codes predicted"))
        elif has_target[start]:
            losses.append(_span(sequence, start, stop, "text", "text ids predicted"))

    documents = [
        _span(sequence, start, stop, "", f"document {int(sequence.document[start])}")
        for start, stop in _runs(sequence.document)
    ]
    return Figure(SIDE, kinds, losses, documents)


def _in_condition_image(sequence: Sequence) -> NDArray[np.bool_]:
    """Return a mask [T] of the positions in condition images, which the model only reads."""
    conditions = [index for index, image in enumerate(sequence.images) if image.role == "condition"]
    return np.isin(sequence.image, conditions)


def _runs(*keys: NDArray[np.generic]) -> list[tuple[int, int]]:
    """Split the positions into ranges [start, stop) within which all ``keys`` [T] are constant."""
    changes = np.any([key[1:] != key[:-1] for key in keys], axis=0)
    boundaries = (np.flatnonzero(changes) + 1).tolist()
    starts = [0, *boundaries]
    stops = [*boundaries, len(keys[0])]
    return list(zip(starts, stops, strict=True))


def _span(sequence: Sequence, start: int, stop: int, colour: str, name: str) -> Span:
    """Convert the positions [start, stop) to a band along the drawn mask, with a tooltip."""
    unit = SIDE / sequence.num_tokens
    title = f"{name}: tokens {start:,} to {stop - 1:,}"
    return Span(round(start * unit, 2), round((stop - start) * unit, 2), colour, title)
