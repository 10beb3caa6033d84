"""Segments have the token counts of the paper's schedules, and invalid ones are rejected."""

import numpy as np
import pytest

from nextscale.infra.sequence.segments import Image, Segment, Text, Vocabulary, count
from tests.schedules import SQUARE_ROW, first_scales


@pytest.mark.parametrize(
    ("num_scales", "num_tokens", "num_pairs"),
    [(12, 901, 477_631), (16, 3_685, 7_938_847), (18, 10_085, 63_045_663)],
)
def test_a_square_image_has_the_known_numbers_of_tokens_and_attention_pairs(
    num_scales: int, num_tokens: int, num_pairs: int
) -> None:
    codes = np.zeros(first_scales(SQUARE_ROW, num_scales).num_codes, np.int32)
    image = Image(first_scales(SQUARE_ROW, num_scales), codes, codes)
    # The counts are the positions, targets, attention pairs, cells and code targets. All positions
    # except <boi> and <eoi> are cells.
    assert count([image]) == (num_tokens, len(codes), num_pairs, num_tokens - 2, len(codes))


def test_a_caption_of_100_tokens_adds_to_the_counts_of_its_image() -> None:
    codes = np.zeros(first_scales(SQUARE_ROW, 16).num_codes, np.int32)
    document: list[Segment] = [
        Text(np.zeros(100, np.int32), loss=False),
        Image(first_scales(SQUARE_ROW, 16), codes, codes),
    ]
    # The image alone has 3,685 tokens, 3,684 targets and 7,938,847 pairs. The caption adds <boi> as
    # a target, 100 * 101 / 2 pairs of its own, and 100 * 3,685 pairs with the image.
    assert count(document)[:3] == (3_785, 3_685, 8_312_397)
    # The caption adds neither cells nor code targets.
    assert count(document)[3:] == (3_683, 3_684)


@pytest.mark.parametrize("schedule", range(41))
def test_a_condition_has_one_more_position_than_a_target_and_no_loss(schedule: int) -> None:
    """Both have <boi> and <eoi>, but a target has no position for its first scale."""
    codes = np.zeros(first_scales(schedule, 12).num_codes, np.int32)
    assert count([Image(first_scales(schedule, 12), codes, codes)]).num_tokens == len(codes) + 1
    condition = Image(first_scales(schedule, 12), codes, codes, role="condition")
    # The first two counts are the positions and the positions with a target.
    assert count([condition])[:2] == (len(codes) + 2, 0)
    assert count([condition]).num_cells == len(codes)
    assert count([condition]).num_code_targets == 0


def test_the_vocabulary_is_text_then_boi_eoi_and_codes() -> None:
    vocabulary = Vocabulary(num_codes=16_384)
    # By default, the text has the 152,064 ids of Qwen2.5.
    assert (vocabulary.boi, vocabulary.eoi, vocabulary.first_code) == (152_064, 152_065, 152_066)

    # The size is 152,066 + 16,384.
    assert vocabulary.size == 168_450


def test_the_first_token_of_a_document_is_not_predicted() -> None:
    codes = np.zeros(5, np.int32)
    text = Text(np.arange(3, dtype=np.int32))
    image = Image(first_scales(SQUARE_ROW, 2), codes, codes)
    text_without_loss = Text(np.arange(3, dtype=np.int32), loss=False)
    # Only 2 of the 3 tokens are predicted, unless another token precedes the text.
    assert count([text]).num_loss == 2
    assert count([Text(np.arange(0, dtype=np.int32)), text]).num_loss == 2
    assert count([text_without_loss, text]).num_loss == 3

    # All 1 + 4 codes of the image are predicted, but its <boi> is not.
    assert count([image]).num_loss == 5
    # After a text, <boi> is predicted in addition to the 5 codes.
    assert count([text_without_loss, image]).num_loss == 6
    assert count([]) == (0, 0, 0, 0, 0)


def test_invalid_segments_and_vocabularies_are_explained_in_the_error() -> None:
    # The first two scales, 1 x 1 and 2 x 2, need exactly 5 codes.
    codes = np.zeros(5, np.int32)
    with pytest.raises(ValueError, match="6 codes"):
        Image(first_scales(SQUARE_ROW, 2), np.zeros(6, np.int32), codes)
    with pytest.raises(ValueError, match="role is 'both'"):
        Image(first_scales(SQUARE_ROW, 2), codes, codes, role="both")  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="integers"):
        Text(np.array([0.5]))
    # The limit is 2**31 minus the 100 text ids, <boi> and <eoi>.
    with pytest.raises(ValueError, match="use 1 to 2147483546 with 100 text ids"):
        Vocabulary(2**31, 100)
    assert Vocabulary(2_147_483_546, 100).size == 2**31
