"""A pack's tensors have each position once, the layout's targets and equation 2's weights."""

import numpy as np
import pytest
import torch
import torch.nn.functional as F

from nextscale.infra.sequence.layout import (
    BITWISE_TARGET,
    NO_TARGET,
    Image,
    Text,
    Vocabulary,
    layout,
)
from nextscale.infra.sequence.paper_schedules import ROWS
from nextscale.packing.tensors import scale_weights, sequence_tensors
from tests.schedules import first_scales

VOCABULARY = Vocabulary(num_codes=40, text_size=30)
WIDE = 38
GRIDS = ROWS[WIDE].grids[:4]


def _image(role="target", loss=True):
    codes = np.random.default_rng(0).integers(0, 40, (2, first_scales(WIDE, 4).num_codes))
    return Image(first_scales(WIDE, 4), codes[0], codes[1], role, loss)


def _tensors(*segments, alpha=0.9):
    return sequence_tensors(layout([segments], VOCABULARY), alpha)


def test_each_position_is_either_a_text_or_a_vision_position():
    tensors = _tensors(Text(np.arange(3)), _image(), _image("condition"), Text(np.arange(2)))
    index = torch.cat([tensors.text_index, tensors.vision_index]).sort().values
    assert index.tolist() == list(range(tensors.num_tokens))
    # The texts have 3 and 2 tokens, and each image adds <boi> and <eoi>.
    assert len(tensors.text_ids) == 3 + 2 + 2 + 2
    # The <boi> of each image also gets the image's length, which is 4 scales.
    assert len(tensors.length_index) == len(tensors.vision_index) + 2
    assert set(tensors.length.tolist()) == {4}


def test_the_targets_equal_the_targets_of_the_layout():
    segments = [Text(np.arange(3)), _image(), Text(np.arange(2))]
    sequence = layout([segments], VOCABULARY)
    tensors = _tensors(*segments)
    has_target = sequence.targets != NO_TARGET
    assert tensors.loss_index.tolist() == np.flatnonzero(has_target).tolist()
    assert tensors.targets.tolist() == sequence.targets[has_target].tolist()
    assert tensors.counts == sequence.counts


def test_bitwise_codes_have_no_target_ids_that_a_cross_entropy_would_accept():
    vocabulary = Vocabulary(num_codes=64, text_size=30, bitwise=True)
    image = _image()
    sequence = layout([[Text(np.arange(3)), image]], vocabulary)
    assert set(sequence.targets[sequence.target_scale > 0].tolist()) == {BITWISE_TARGET}
    logits = torch.zeros(sequence.num_tokens, vocabulary.size)
    with pytest.raises(IndexError, match="out of bounds"):
        F.cross_entropy(logits, torch.from_numpy(sequence.targets).long())

    # The tensors have the targets of text and of codes only separately.
    tensors = sequence_tensors(sequence, 0.9)
    with pytest.raises(AttributeError, match=r"no `targets`.*pack_loss"):
        _ = tensors.targets
    assert tensors.text_targets.tolist() == [1, 2, vocabulary.boi]
    assert tensors.target_codes.tolist() == image.target_codes.tolist()


@pytest.mark.parametrize("alpha", [0.0, 0.9])
def test_image_weights_follow_equation_2_and_text_has_weight_one(alpha):
    tensors = _tensors(Text(np.arange(2)), _image(), Text(np.arange(1)), alpha=alpha)
    # Text targets have scale 0.
    assert set(tensors.weights[tensors.target_scale == 0].tolist()) == {1.0}
    for scale, expected in enumerate(scale_weights(GRIDS, alpha), start=1):
        weights = tensors.weights[tensors.target_scale == scale]
        assert len(weights) == GRIDS[scale - 1][0] * GRIDS[scale - 1][1]
        np.testing.assert_allclose(weights, expected, rtol=1e-6)

    # The weights of an image's codes have a mean of 1.
    is_code = tensors.target_scale > 0
    assert float(tensors.weights[is_code].sum()) == pytest.approx(int(is_code.sum()), rel=1e-5)


def test_segments_without_loss_have_no_targets():
    tensors = _tensors(Text(np.array([1, 2]), loss=False), _image(loss=False), Text(np.array([3])))
    # Only the last text has a loss, and its only id is 3.
    assert tensors.targets.tolist() == [3]
    assert _tensors(_image("condition"), Text(np.array([3]))).targets.tolist() == [3]


def test_only_text_after_a_condition_image_has_the_weight_of_answers():
    # The two scales have 1 + 4 = 5 codes.
    codes = np.zeros(5, np.int32)
    words = Text(np.arange(3))
    documents = [
        [Image(first_scales(20, 2), codes, codes, "condition"), words],
        [words, Image(first_scales(20, 2), codes, codes)],
    ]
    pack = sequence_tensors(layout(documents, Vocabulary(9, 9)), 0.0, answer_weight=7)
    # The first document has the 3 targets of its answer, and the second has 8 targets:
    # its last 2 words, <boi> and 5 codes.
    assert pack.weights.tolist() == [7] * 3 + [1] * 8
