"""FLOPs of Qwen2.5-7B against numbers worked out by hand, and the rules of training."""

import pytest

from nextscale.infra.sequence.segments import Counts, Vocabulary
from nextscale.packing.cost import (
    PRESETS,
    Coefficients,
    ModelShape,
    Size,
    cost,
    flop_coefficients,
    qwen2_5,
)

SHAPE = qwen2_5("7b")


def test_the_7b_model_has_the_flops_that_were_computed_by_hand() -> None:
    # The vocabulary has 152,064 text tokens, 16,384 codes, <boi> and <eoi>.
    assert SHAPE.vocabulary.size == 168_450
    # A layer takes 4 x 3,584 x (28 + 4) x 128 for projections, and 6 x 3,584 x 18,944 for the MLP.
    assert SHAPE.layer_flops_per_token == 466_092_032
    # Each of the 28 layers takes 4 x 28 heads x 128 per pair.
    assert SHAPE.num_layers * SHAPE.layer_flops_per_pair == 401_408
    # The shared output head takes 2 x 3,584 x 168,450, and three times as much in training.
    assert SHAPE.text_head_flops == pytest.approx(3 * 1.207e9, rel=1e-3)
    assert SHAPE.code_head_flops == SHAPE.text_head_flops
    # Training takes three times the forward FLOPs of the 28 layers.
    assert flop_coefficients(SHAPE).per_token == pytest.approx(3 * 13.051e9, rel=1e-4)


def test_bitwise_codes_are_charged_for_one_output_per_bit() -> None:
    shape = qwen2_5("7b", Vocabulary(2**48, text_size=100, bitwise=True))
    coefficients = flop_coefficients(shape)
    # The preset keeps its own 152,064 text ids, to which <boi> and <eoi> are added.
    assert coefficients.per_loss == 6 * 3_584 * 152_066
    assert coefficients.per_code_target == 6 * 3_584 * 48
    # A cell passes two layers. Its 32 place features pass a third, and need no gradient.
    assert coefficients.per_cell == 6 * 32 * 3_584 + 6 * 3_584 * 3_584 + 4 * 32 * 3_584


@pytest.mark.parametrize(
    ("size", "all_billions", "without_embeddings", "tied"),
    [
        ("0.5b", 0.494, 0.358, True),
        ("1.5b", 1.544, 1.31, True),
        ("3b", 3.086, 2.77, True),
        ("7b", 7.616, 6.53, False),
        ("14b", 14.77, 13.2, False),
        ("32b", 32.76, 31.2, False),
        ("72b", 72.71, 70.2, False),
    ],
)
def test_shapes_have_the_published_number_of_parameters(
    size: Size, all_billions: float, without_embeddings: float, tied: bool
) -> None:
    """Sizes are in billions of parameters. `tied` means that the head shares the embeddings."""
    shape = qwen2_5(size, Vocabulary(num_codes=64))
    # The published models lack the 64 codes, <boi> and <eoi>.
    embedding = (shape.vocabulary.size - 66) * shape.hidden
    biases = (shape.num_heads + 2 * shape.num_kv_heads) * shape.head_dim
    # A product with a matrix takes two operations per weight.
    layer = shape.layer_flops_per_token // 2 + biases + 2 * shape.hidden

    # Each layer has two normalisations of `hidden` weights, and one more follows the layers.
    layers = shape.num_layers * layer + shape.hidden
    assert layers / 1e9 == pytest.approx(without_embeddings, rel=0.003)
    total = layers + embedding * (1 if tied else 2)
    assert total / 1e9 == pytest.approx(all_billions, rel=0.0005)
    assert PRESETS[f"qwen2.5-{size}"] == size


@pytest.mark.parametrize(
    ("num_tokens", "linear", "head", "attention"),
    [(1_024, 13.4, 1.2, 0.2), (4_096, 53.5, 4.9, 3.4), (8_192, 106.9, 9.9, 13.5)],
)
def test_the_teraflops_of_a_text_match_values_that_were_computed_by_hand(
    num_tokens: int, linear: float, head: float, attention: float
) -> None:
    """Training takes 3 times the forward FLOPs, and 3.5 times for attention."""
    pairs = num_tokens * (num_tokens + 1) // 2
    coefficients = flop_coefficients(SHAPE)

    # The tokens, the targets and the attention pairs each isolate one part of the cost.
    counts = (Counts(num_tokens, 0, 0), Counts(0, num_tokens, 0), Counts(0, 0, pairs))
    parts = [cost(count, coefficients) for count in counts]
    assert [float(part) / 1e12 for part in parts] == pytest.approx(
        [3 * linear, 3 * head, 3.5 * attention], abs=0.2
    )
    total = cost(Counts(num_tokens, num_tokens, pairs), coefficients)
    assert float(total) == pytest.approx(sum(map(float, parts)))


def test_checkpointing_adds_one_forward_pass_of_the_layers() -> None:
    """Training costs 3 forward passes of the linear layers, and 3.5 of attention."""
    plain, checkpointed = (flop_coefficients(SHAPE, checkpointing=c) for c in (False, True))
    # The last product of each of the 28 layers is not recomputed.
    skipped = 28 * 2 * 18_944 * 3_584
    assert (checkpointed.per_token + skipped) / plain.per_token == pytest.approx(4 / 3)
    assert checkpointed.per_pair / plain.per_pair == pytest.approx(4.5 / 3.5)
    assert checkpointed.per_loss == plain.per_loss
    assert checkpointed.per_code_target == plain.per_code_target
    assert checkpointed.per_cell == plain.per_cell


def test_the_cost_is_computed_for_each_row() -> None:
    coefficients = Coefficients(
        per_token=2.0, per_pair=0.5, per_loss=10.0, per_cell=100.0, per_code_target=1_000.0
    )
    rows = [Counts(1, 0, 4), Counts(2, 1, 8), Counts(9, 5, 0, num_cells=4, num_code_targets=3)]
    # The rows cost 1 x 2 + 4 x 0.5, then 2 x 2 + 1 x 10 + 8 x 0.5. The last row has only 2 text
    # targets, so it costs 9 x 2 + 2 x 10 + 4 x 100 + 3 x 1,000.
    assert cost(zip(*rows, strict=True), coefficients).tolist() == [4.0, 18.0, 3_438.0]
    assert cost([[]] * 5, coefficients).shape == (0,)


def test_an_impossible_shape_is_refused() -> None:
    with pytest.raises(ValueError, match="num_heads is 0"):
        # The third argument is the number of heads.
        ModelShape(8, 1, 0, 1, 8, 8, Vocabulary(64, 100))
