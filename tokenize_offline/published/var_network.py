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

_DIM, _NUM_SHARED = 32, 4
_ARCHITECTURE = Architecture((1, 1, 2, 2, 4), _DIM, True, LATENT_DIFFUSION_NAMES)


class VarNetwork:
    """Implements `SearchingNetwork`. Raises ConfigError if the file contains another network."""

    def __init__(self, path: Path, num_codes: int, device: torch.device) -> None:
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
        tensors.check_rest(r"quantize\.ema_vocab_hit_SV")  # statistics of the training
        for network in self._encoder, self._decoder:
            network.to(device).eval().requires_grad_(False)
        vectors = self.codebook.vectors
        squares = vectors.square().sum(dim=1, keepdim=True)
        # |row - code|^2 = |row|^2 - [row, 1] @ [2 code, -|code|^2]
        self._keys, self._mean_square = torch.cat([2 * vectors, -squares], dim=1).T, squares.mean()

    def encode(self, pixels: Tensor) -> Tensor:
        return self._encoder(pixels.contiguous())

    def nearest(self, rows: Tensor, scale: int, k: int) -> tuple[Tensor, Tensor]:
        index, products = largest_products(F.pad(rows, (0, 1), value=1.0), self._keys, k)
        distance = rows.square().sum(dim=-1, keepdim=True) - products
        return index, distance.clamp_min(0) / self._mean_square

    def decode(self, features: Tensor) -> Tensor:
        return self._decoder(features.contiguous())


def _split_attention(tensors: Tensors) -> None:
    """Replace each joint projection by those of the queries, keys and values."""
    for name in [name for name in tensors.by_name if ".qkv." in str(name)]:
        tensors.width(name, 3)
        for part, tensor in zip("qkv", tensors.by_name.pop(name).chunk(3), strict=True):
            tensors.by_name[name.replace(".qkv.", f".{part}.")] = tensor


def _load_codebook(tensors: Tensors, num_codes: int) -> Codebook:
    vectors = tensors.take("quantize.embedding.weight", num_codes, _DIM)
    names = [f"quantize.quant_resi.qresi_ls.{number}" for number in range(_NUM_SHARED)]
    kernels = torch.stack([tensors.take(f"{name}.weight", _DIM, _DIM, 3, 3) for name in names])
    biases = torch.stack([tensors.take(f"{name}.bias", _DIM) for name in names])
    # VAR takes the mean of a convolution and its input, which is a convolution again.
    kernels[..., 1, 1] += torch.eye(_DIM, device=kernels.device)
    # With the squared length, the distance to a predicted vector is linear in the embedding.
    squares = vectors.square().sum(dim=1, keepdim=True)
    embeddings = torch.cat([vectors, squares / squares.mean().sqrt()], dim=1)
    return Codebook(vectors, kernels=kernels / 2, biases=biases / 2, embeddings=embeddings)
