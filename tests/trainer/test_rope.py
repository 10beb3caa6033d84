"""Multi-scale 3D RoPE: what rotation must keep."""

import torch

from nextscale.trainer.config import ModelConfig
from nextscale.trainer.rope import rotary, rotate, sinusoid


def test_the_axes_take_the_frequencies_in_turn():
    for axis, frequencies in enumerate([range(0, 16, 3), range(1, 16, 3), range(2, 16, 3)]):
        position = torch.zeros(1, 3)
        position[0, axis] = 1.0
        cos, sin = rotary(position, ModelConfig())
        moved = {i % 16 for i in torch.nonzero(sin[0]).flatten().tolist()}
        assert moved == set(frequencies)
        assert torch.equal(cos[:, :16], cos[:, 16:])


def test_scores_depend_on_distance_alone():
    query, key = torch.randn(2, 1, 1, 32)

    def score(at_query: float, at_key: float) -> float:
        places = torch.tensor([[at_query] * 3, [at_key] * 3])
        cos, sin = rotary(places, ModelConfig())
        turned = [rotate(x, (cos[i], sin[i])) for i, x in enumerate((query, key))]
        return float((turned[0] * turned[1]).sum())

    assert abs(score(7, 3) - score(104, 100)) < 1e-4


def test_bf16_keeps_exact_angles():
    rotation = rotary(torch.full((1, 3), 4097.0), ModelConfig())
    assert rotation[0].dtype == torch.float32
    assert rotate(torch.ones(1, 32, dtype=torch.bfloat16), rotation).dtype == torch.bfloat16


def test_sinusoid_distinguishes_the_numbers_of_scales():
    codes = sinusoid(torch.arange(1, 19), 64)
    assert codes.shape == (18, 64)
    assert torch.pdist(codes).min() > 0.5
