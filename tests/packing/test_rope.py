"""The rotations of multi-scale 3D RoPE, and the embedding of the number of scales."""

import torch

from nextscale.packing.embedding import sinusoid
from nextscale.packing.rope import RotaryEmbedding, rotate

ROTARY = RotaryEmbedding(head_dim=32, theta=1e3)


def test_the_axes_take_the_frequencies_in_turn():
    """A head has 32 channels and thus 16 frequencies. Each axis rotates every third frequency."""
    for axis, frequencies in enumerate([range(0, 16, 3), range(1, 16, 3), range(2, 16, 3)]):
        position = torch.zeros(1, 3)
        position[0, axis] = 1.0
        cos, sin = ROTARY.angles(position)
        # The channels i and i + 16 share a frequency. A channel is rotated if its sine is not 0.
        rotated_frequencies = {i % 16 for i in torch.nonzero(sin[0]).flatten().tolist()}
        assert rotated_frequencies == set(frequencies)
        assert torch.equal(cos[:, :16], cos[:, 16:])


def test_attention_scores_depend_only_on_relative_positions():
    query, key = torch.randn(2, 1, 1, 32)

    def score(at_query: float, at_key: float) -> float:
        positions = torch.tensor([[at_query] * 3, [at_key] * 3])
        cos, sin = ROTARY.angles(positions)
        rotated = [rotate(x, (cos[i], sin[i])) for i, x in enumerate((query, key))]
        return float((rotated[0] * rotated[1]).sum())

    # In both cases, the query is 4 positions after the key.
    assert abs(score(7, 3) - score(104, 100)) < 1e-4


def test_angles_stay_in_float32_and_rotated_values_keep_bf16():
    # bf16 cannot represent the position 4097 exactly.
    rotation = ROTARY.angles(torch.full((1, 3), 4097.0))
    assert rotation[0].dtype == torch.float32
    assert rotate(torch.ones(1, 32, dtype=torch.bfloat16), rotation).dtype == torch.bfloat16


def test_sinusoid_distinguishes_the_numbers_of_scales():
    # An image has 1 to 18 scales, and each number gets an embedding with 64 channels.
    embeddings = sinusoid(torch.arange(1, 19), 64)
    assert embeddings.shape == (18, 64)
    # Even the two nearest embeddings are clearly apart.
    assert torch.pdist(embeddings).min() > 0.5
