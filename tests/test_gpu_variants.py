"""The variants of `make bench-gpu` give the values of the code that they would replace."""

import numpy as np
import pytest
import torch
from diffusers import AutoencoderKL
from skimage import data
from torchvision.models.optical_flow import raft_large

from benchmarks.gpu.variants.bf16_encoder import Bf16Encoder
from benchmarks.gpu.variants.measure import use_variants
from benchmarks.gpu.variants.raft_forward import estimate_flow
from nextscale.operators.video.flow.raft import load_raft
from nextscale.trainer import model
from nextscale.trainer.config import ModelConfig


def create_autoencoder(**settings):
    """Return a small autoencoder whose biases and norms are large enough to matter."""
    torch.manual_seed(0)
    blocks = {"down_block_types": ["DownEncoderBlock2D"] * 3, "block_out_channels": (8, 16, 16)}
    blocks |= {"up_block_types": ["UpDecoderBlock2D"] * 3, "norm_num_groups": 4}
    autoencoder = AutoencoderKL(**blocks | settings).eval().requires_grad_(False)
    for parameter in autoencoder.parameters():
        if parameter.dim() == 1:
            parameter.add_(0.5 * torch.randn_like(parameter))
    return autoencoder


@pytest.mark.parametrize(
    "settings",
    [{}, {"layers_per_block": 2}, {"mid_block_add_attention": False}, {"use_quant_conv": False}],
    ids=str,
)
def test_the_latents_are_as_exact_as_those_of_autocast(settings):
    autoencoder = create_autoencoder(**settings)
    pixels = torch.rand(3, 3, 16, 24) * 2 - 1
    pixels[2] = -1  # The channels of a black image have almost no variance.

    latents = Bf16Encoder(autoencoder)(pixels)

    exact = autoencoder.encode(pixels).latent_dist.mode()
    with torch.autocast("cpu", torch.bfloat16):
        rounded = autoencoder.encode(pixels).latent_dist.mode()
    assert latents.dtype == torch.float32
    assert (latents - exact).norm() < 1.3 * (rounded - exact).norm() < 0.05 * exact.norm()


@pytest.mark.parametrize("method", ["raft_small", "raft_large"])
@torch.inference_mode()
def test_the_flow_equals_that_of_torchvision(method):
    torch.manual_seed(0)
    network = load_raft(method, "", "cpu") if method == "raft_small" else raft_large().eval()
    # The frames are not square, and their pyramid has odd sides. The pairs move differently.
    photo = data.astronaut()
    pairs = [(photo[:128, :168], photo[top : top + 128, 5:173]) for top in (0, 9)]
    frames = torch.from_numpy(np.array(pairs))

    flow = estimate_flow(network, frames, num_updates=3)

    first, second = (frames.permute(1, 0, 4, 2, 3) / 127.5 - 1).contiguous()
    expected = network(first, second, num_flow_updates=3)[-1].permute(0, 2, 3, 1)
    assert expected.abs().mean() > 0.1
    torch.testing.assert_close(flow, expected, atol=2e-3, rtol=0)


def test_the_heads_keep_their_biases(monkeypatch):
    monkeypatch.setattr(model, "rotate", lambda heads, _: heads)
    attention = model.Attention(ModelConfig(64, 64, 1, 2, 1, 32, attention_bias=True))
    states = torch.randn(5, 64)
    with use_variants():
        heads = attention.heads(states, None)
    torch.testing.assert_close(heads, attention.heads(states, None))
