"""The tokenizer `latent` with its real quantizer, but with pixels instead of an autoencoder."""

from dataclasses import dataclass

import torch
from diffusers import AutoencoderKL

from nextscale.tokenize_offline.latent.network import LatentNetwork
from nextscale.tokenize_offline.tokenizers.latent import Latent


class EveryEighthPixel:
    has_time_axis = False

    def uses_bf16_encoder(self, device):
        return False

    def encode(self, pixels):
        return 4 * pixels[:, [0, 1, 2, 0], ::8, ::8]


@dataclass(frozen=True, kw_only=True)
class TinyLatent(Latent):
    def load(self, device):
        return LatentNetwork(EveryEighthPixel(), self.load_codebook().to(device))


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
