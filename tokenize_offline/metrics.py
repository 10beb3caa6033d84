"""Measures of reconstructions and of the usage of a codebook."""

import numpy as np
import torch
from torch import Tensor

from nextscale.infra.image.pixels import Pixels


def mse(a: Pixels, b: Pixels) -> float:
    """Return the mean squared error of two images."""
    return float(np.mean((a.astype(np.float64) - b) ** 2))


def psnr_db(error: float) -> float:
    """Convert a mean squared error of 8-bit pixels to the peak signal-to-noise ratio in dB."""
    return float(10 * np.log10(255**2 / max(error, 1e-10)))


def perplexity(counts: Tensor) -> Tensor:
    """Return exp(entropy) of histograms [..., V], from 1 to V. An empty histogram gives 1."""
    counts = counts.double()
    frequency = counts / counts.sum(dim=-1, keepdim=True).clamp_min(1)
    return torch.special.entr(frequency).sum(dim=-1).exp()
