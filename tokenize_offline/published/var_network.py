"""The network of VAR (arXiv:2404.02905) and Switti, as in FoundationVision/VAR at 78b9539."""

from pathlib import Path

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from nextscale.infra.networks.codebook import Codebook
from nextscale.tokenize_offline.published.autoencoder import (
    LATENT_DIFFUSION_NAMES,
    Architecture,
    load_convolution,
)
from nextscale.tokenize_offline.published.tensors import Tensors
from nextscale.tokenize_offline.search import largest_products

_DIM = 32
_NUM_CONVOLUTIONS = 4  # All scales share this many convolutions after their upsampling.
_ARCHITECTURE = Architecture(
    multipliers=(1, 1, 2, 2, 4),
    latent_channels=_DIM,
    has_attention=True,
    names=LATENT_DIFFUSION_NAMES,
)


class VarNetwork:
    """Implements `SearchingNetwork`. Raises ConfigError if the file contains another network."""

    def __init__(self, path: Path, num_codes: int, device: torch.device) -> None:
        """Load the encoder, the decoder and the codebook from a published file."""
        tensors = Tensors(path, "VAR")
        _split_attention(tensors)
        self._encoder = nn.Sequential(
            _ARCHITECTURE.load_encoder(tensors),
            load_convolution(tensors, "quant_conv", _DIM, _DIM, 3),
        )
        self._decoder = nn.Sequential(
            load_convolution(tensors, "post_quant_conv", _DIM, _DIM, 3),
            _ARCHITECTURE.load_decoder(tensors),
        )
        self.codebook = _load_codebook(tensors, num_codes).to(device)
        tensors.check_rest(unused=r"quantize\.ema_vocab_hit_SV")  # Only training needs this.
        for network in self._encoder, self._decoder:
            network.to(device).eval().requires_grad_(False)

        vectors = self.codebook.vectors
        squared_lengths = vectors.square().sum(dim=1, keepdim=True)
        # These keys turn the search for the nearest code into one for the largest inner product:
        # |row - code|^2 = |row|^2 - [row, 1] @ [2 code, -|code|^2]
        self._keys = torch.cat([2 * vectors, -squared_lengths], dim=1).T
        self._mean_square = squared_lengths.mean()

    def encode(self, pixels: Tensor) -> Tensor:
        return self._encoder(pixels.contiguous())

    def nearest(self, rows: Tensor, scale: int, k: int) -> tuple[Tensor, Tensor]:
        """Return the k nearest codes, and their squared distances relative to a typical code."""
        # `_keys` has a column [2 code, -|code|^2] per code. Its product with [row, 1] is |row|^2 -
        # |row - code|^2, so the nearest code has the largest product.
        queries = F.pad(rows, (0, 1), value=1.0)
        index, products = largest_products(queries, self._keys, k)
        distance = rows.square().sum(dim=-1, keepdim=True) - products
        return index, distance.clamp_min(0) / self._mean_square

    def decode(self, features: Tensor) -> Tensor:
        return self._decoder(features.contiguous())


def _split_attention(tensors: Tensors) -> None:
    """Split VAR's fused qkv tensors into queries, keys and values, as diffusers expects them."""
    fused_names = [name for name in tensors.by_name if ".qkv." in str(name)]
    for name in fused_names:
        tensors.width(name, multiple_of=3)  # This raises if the tensor cannot be split.
        for part, tensor in zip("qkv", tensors.by_name.pop(name).chunk(3), strict=True):
            tensors.by_name[name.replace(".qkv.", f".{part}.")] = tensor


def _load_codebook(tensors: Tensors, num_codes: int) -> Codebook:
    """Load VAR's code vectors, and the convolutions that follow the upsampling of a scale."""
    vectors = tensors.take("quantize.embedding.weight", num_codes, _DIM)
    names = [f"quantize.quant_resi.qresi_ls.{number}" for number in range(_NUM_CONVOLUTIONS)]
    kernels = torch.stack([tensors.take(f"{name}.weight", _DIM, _DIM, 3, 3) for name in names])
    biases = torch.stack([tensors.take(f"{name}.bias", _DIM) for name in names])

    # VAR computes (conv(x) + x) / 2. Adding the identity and halving folds this into the kernels.
    kernels[..., 1, 1] += torch.eye(_DIM, device=kernels.device)

    # Appending the squared length makes the distance to a predicted vector linear in the embedding.
    squared_lengths = vectors.square().sum(dim=1, keepdim=True)
    embeddings = torch.cat([vectors, squared_lengths / squared_lengths.mean().sqrt()], dim=1)
    return Codebook(vectors, kernels=kernels / 2, biases=biases / 2, embeddings=embeddings)
