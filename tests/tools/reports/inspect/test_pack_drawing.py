"""Bars, spans and the reduced attention mask of a pack."""

import base64
import io
import itertools

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from PIL import Image as PillowImage

from nextscale.infra.sequence.layout import Image, Text, Vocabulary, layout
from nextscale.packing.cost import Coefficients
from nextscale.tools.reports.inspect.pack_drawing import (
    INK,
    SIDE,
    Mask,
    cost_bar,
    mask_figure,
    position_bars,
    reduce_mask,
)
from tests.attention_masks import dense_mask
from tests.schedules import first_scales

VOCABULARY = Vocabulary(64, 100)


def image(role: str, num_scales: int = 4, schedule: int = 3) -> Image:
    codes = np.zeros(first_scales(schedule, num_scales).num_codes, np.int32)
    return Image(first_scales(schedule, num_scales), codes, codes, role)


def text(length: int, loss: bool = True) -> Text:
    return Text(np.zeros(length, np.int32), loss)


@pytest.fixture
def sequence():
    documents = [[text(7, False), image("condition"), text(5), image("target")], [text(9)]]
    return layout(documents, VOCABULARY)


def test_bars_count_every_position_once(sequence):
    kinds, predictions = position_bars(sequence)
    # The sequence has a condition and a target image, both with this schedule.
    num_codes = first_scales(3, 4).num_codes
    # The texts have 7 + 5 + 9 ids. A target image has one position less than it has codes.
    assert {piece.name: piece.amount for piece in kinds.pieces} == {
        "text": "21",
        # Each of the two images has both markers.
        "<boi>, <eoi>": "4",
        "codes of targets": str(num_codes - 1),
        "codes of conditions": str(num_codes),
    }
    counts = sequence.counts
    assert {piece.name: piece.amount for piece in predictions.pieces} == {
        # These are the text of 5 ids, the target's <boi>, and the text of 9 without its first id.
        "text ids": str(5 + 1 + 8),
        "codes": str(num_codes),
        "nothing": str(counts.num_tokens - counts.num_loss),
    }
    for bar in (kinds, predictions):
        assert sum(piece.fraction for piece in bar.pieces) == pytest.approx(1)


def test_the_cost_bar_has_pieces_for_layers_attention_heads_and_the_pack(sequence):
    # The first three coefficients are the costs per token, per pair and per text target.
    coefficients = Coefficients(2.0, 0.5, 3.0, 10.0, "s", per_cell=0.25, per_code_target=7.0)
    bar = cost_bar(sequence.counts, coefficients)
    tokens, loss, pairs, cells, codes = sequence.counts
    assert 0 < codes < loss
    costs = [2.0 * tokens + 0.25 * cells, 0.5 * pairs, 3.0 * (loss - codes) + 7.0 * codes, 10.0]
    assert [piece.fraction for piece in bar.pieces] == pytest.approx(np.divide(costs, sum(costs)))
    assert all(piece.amount.endswith(" s") for piece in bar.pieces)
    # Without a cost per pack, the fourth piece is left out.
    assert len(cost_bar(sequence.counts, Coefficients(2.0, 0.5, 3.0)).pieces) == 3


def test_spans_cover_all_positions(sequence):
    figure = mask_figure(sequence)
    length_per_token = SIDE / sequence.num_tokens

    # The spans follow each other without gaps. The tolerances allow for rounded coordinates.
    for spans in (figure.kinds, figure.documents):
        end = 0.0
        for span in spans:
            assert span.start == pytest.approx(end, abs=0.02)
            end = span.start + span.length
        assert end == pytest.approx(SIDE, abs=0.02)
    assert len(figure.documents) == 2

    # The spans are text, <boi>, 4 scales, <eoi>, text, <boi>, 3 scales, <eoi>, and another text.
    colours = [span.colour for span in figure.kinds]
    odd_even = ["odd", "even"] * 2
    assert colours == [
        *("text", "special", *(f"condition {c}" for c in odd_even), "special", "text", "special"),
        *(f"target {c}" for c in odd_even[1:]),
        *("special", "text"),
    ]

    # The spans of the losses cover as many positions as have a target.
    loss_length = sum(span.length for span in figure.losses)
    assert loss_length == pytest.approx(sequence.counts.num_loss * length_per_token, abs=0.1)


def test_adjacent_images_have_separate_spans():
    # A target image of one scale consists only of <boi> and <eoi>.
    two_images = layout([[image("target", 1), image("target", 1)]], VOCABULARY)
    kinds = mask_figure(two_images).kinds
    assert [span.colour for span in kinds] == ["special", "special"]
    assert kinds[0].length == kinds[1].length


SEGMENTS = st.one_of(
    st.integers(1, 40).map(lambda n: Text(np.zeros(n, np.int32))),
    st.builds(
        image, st.sampled_from(("target", "condition")), st.integers(1, 5), st.integers(0, 40)
    ),
)


@settings(max_examples=40, deadline=None)
@given(st.lists(st.lists(SEGMENTS, min_size=1, max_size=4), min_size=1, max_size=4), st.data())
def test_cells_are_means_of_the_full_mask(documents, data):
    sequence = layout(documents, VOCABULARY)
    length = sequence.num_tokens
    # The maximum number of cells per side is random, and may exceed the number of positions.
    mask = reduce_mask(sequence, data.draw(st.integers(1, length + 3)))
    dense = dense_mask(sequence)
    edges = [*range(0, length, mask.cell), length]
    for i, (top, bottom) in enumerate(itertools.pairwise(edges)):
        for j, (left, right) in enumerate(itertools.pairwise(edges)):
            share = dense[top:bottom, left:right].mean()
            assert mask.fractions[i, j] == pytest.approx(share, abs=1e-12)

    # The cells add up to all attended pairs.
    sizes = np.diff(edges)
    pairs = (mask.fractions * sizes[:, None] * sizes).sum()
    assert pairs == pytest.approx(sequence.counts.num_pairs)
    # The number of cells is rounded up, because the last cell may be incomplete.
    assert len(edges) - 1 == -(-length // mask.cell)
    assert mask.side == length / mask.cell


def test_opacity_is_the_share_of_attended_pairs():
    sequence = layout([[Text(np.zeros(1000, np.int32))]], VOCABULARY)
    # The causal mask of 1,000 tokens is reduced to 10 x 10 cells, which are RGBA pixels.
    mask = reduce_mask(sequence, 10)
    data = base64.b64decode(mask.uri().removeprefix("data:image/png;base64,"))
    pixels = np.asarray(PillowImage.open(io.BytesIO(data)))
    assert pixels.shape == (10, 10, 4)
    assert (pixels[..., :3] == INK).all()
    alpha = pixels[..., 3]
    # Cells above the diagonal are transparent, and cells below it are opaque.
    assert (alpha[np.triu_indices(10, 1)] == 0).all()
    assert (alpha[np.tril_indices(10, -1)] == 255).all()
    # In a diagonal cell, 5,050 of 100 x 100 pairs attend, and 0.505 * 255 rounds to 129.
    assert set(np.diag(alpha).tolist()) == {129}

    # Cells with very few attended pairs are still visible, with an alpha of at least 12.
    # This mask has 20 tokens in cells of 10.
    faint_mask = Mask(20, 10, np.array([[1e-4, 0.0], [0.0, 1.0]]))
    data = base64.b64decode(faint_mask.uri().removeprefix("data:image/png;base64,"))
    assert np.asarray(PillowImage.open(io.BytesIO(data)))[..., 3].tolist() == [[12, 0], [0, 255]]
