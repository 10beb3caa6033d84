"""The rotary coordinates of a pack follow equation 1 of the paper."""

import numpy as np

from nextscale.infra.sequence.layout import Image, Text, Vocabulary, layout
from nextscale.packing.positions import positions_3d
from tests.schedules import SQUARE_ROW, first_scales

SCHEDULE = first_scales(SQUARE_ROW, 3)  # Its grids are 1 x 1, 2 x 2 and 3 x 3.
CODES = np.zeros(SCHEDULE.num_codes, np.int32)
IMAGE = Image(SCHEDULE, CODES, CODES)
VOCABULARY = Vocabulary(num_codes=9, text_size=9)


def test_text_is_on_the_diagonal_and_cells_follow_equation_1():
    positions = positions_3d(layout([[Text(np.arange(4)), IMAGE, Text(np.arange(2))]], VOCABULARY))
    # There are 4 text tokens and <boi>, then 2 x 2 cells, then 3 x 3 cells.
    text_and_boi, scale_2, scale_3, eoi_and_text = np.split(positions, [5, 9, 18])

    assert positions.dtype == np.float32
    assert text_and_boi.tolist() == [[t, t, t] for t in range(5)]
    assert eoi_and_text.tolist() == [[t, t, t] for t in range(5, 8)]
    # A cell is at (scale, y, x), where y and x are its centre in a square of side 64.
    assert scale_2.tolist() == [[2, 16, 16], [2, 16, 48], [2, 48, 16], [2, 48, 48]]
    # The centres of three cells are at 1/6, 3/6 and 5/6 of the side.
    thirds = 64 * np.array([1, 3, 5]) / 6
    np.testing.assert_allclose(scale_3, [[3, y, x] for y in thirds for x in thirds], rtol=1e-6)


def test_each_document_starts_at_position_0_and_an_image_counts_as_two_tokens():
    documents = [[Text(np.arange(2)), IMAGE, Text(np.arange(1))], [Text(np.arange(3))]]
    sequence = layout(documents, VOCABULARY)
    # Scale 0 selects the tokens that are not image cells.
    text_positions = positions_3d(sequence)[sequence.scale == 0, 0]
    # The first document has 2 tokens, <boi>, <eoi> and 1 token. The second has 3 tokens.
    assert text_positions.tolist() == [0, 1, 2, 3, 4, 0, 1, 2]
