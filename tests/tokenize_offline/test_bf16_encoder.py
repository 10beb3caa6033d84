"""The encoder in bf16 gives the latents of diffusers, as exactly as its autocast does."""

import pytest
import torch

from nextscale.tokenize_offline.latent.bf16_encoder import Bf16Encoder, is_supported
from tests.tokenize_offline.tiny_latent import create_autoencoder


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


@pytest.mark.parametrize(
    "settings", [{"act_fn": "gelu"}, {"down_block_types": ["AttnDownEncoderBlock2D"] * 3}], ids=str
)
def test_autoencoders_with_other_layers_are_left_to_diffusers(settings):
    assert is_supported(create_autoencoder())
    assert not is_supported(create_autoencoder(**settings))
