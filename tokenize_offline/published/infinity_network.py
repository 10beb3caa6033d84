"""The network of Infinity (arXiv:2412.04431), as in FoundationVision/Infinity at 4c27bbb."""

from pathlib import Path

import torch
from torch import Tensor

from nextscale.infra.networks.codebook import Codebook
from nextscale.tokenize_offline.published.autoencoder import LATENT_DIFFUSION_NAMES, Architecture
from nextscale.tokenize_offline.published.tensors import Tensors, rename

# Infinity wraps its layers in modules. Files exist with and without these wrappers in their names.
_WRAPPERS = (
    (r"\.(conv|conv[12]|conv_in|conv_out|nin_shortcut)\.conv\.", r".\1."),
    (r"\.(norm[12]|norm_out)\.norm\.", r".\1."),
)


class InfinityNetwork:
    """Implements `Network`. Raises ConfigError if the file contains another network."""

    def __init__(self, path: Path, bits: int, device: torch.device) -> None:
        tensors = Tensors(path, f"Infinity with {bits} bits", sections=("vae",))
        tensors.by_name = {
            rename(str(name), _WRAPPERS): tensor for name, tensor in tensors.by_name.items()
        }

        architecture = Architecture(
            multipliers=(1, 2, 4, 4, 4),
            latent_channels=bits,
            has_attention=False,
            names=LATENT_DIFFUSION_NAMES,
        )
        self._encoder = architecture.load_encoder(tensors)
        self._decoder = architecture.load_decoder(tensors)
        # All tensors must have been loaded, except for the mask, which only holds powers of two.
        tensors.check_rest(unused=r"quantizer?\.lfq\.mask")
        for network in self._encoder, self._decoder:
            network.to(device).eval().requires_grad_(False)

        self.codebook = create_codebook(bits).to(device)

    def encode(self, pixels: Tensor) -> Tensor:
        return self._encoder(pixels.contiguous())

    def decode(self, features: Tensor) -> Tensor:
        return self._decoder(features.contiguous())


def create_codebook(bits: int) -> Codebook:
    """Return the codes of binary spherical quantization: a cube's corners on the unit sphere."""
    return Codebook(torch.eye(bits) / bits**0.5, bitwise=True, interpolation="bilinear")
