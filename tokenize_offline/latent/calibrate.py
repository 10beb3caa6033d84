"""Fit the vectors of the bits to the latents of some images.

Each scale is a transform code (Gersho and Gray, "Vector Quantization and Signal Compression", 1992,
chapter 8): the principal components of its cells share the bits, and each is quantized uniformly.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from nextscale.infra.image.pixels import Pixels, resize_crop
from nextscale.infra.networks.calibration import Calibration, Floats
from nextscale.infra.networks.codebook import exact_float32
from nextscale.infra.networks.latent_codebook import approximate, enlarge_cells, reduce_cells
from nextscale.infra.recipe_paths import as_written
from nextscale.infra.sequence.schedules import Grid, Schedules
from nextscale.tokenize_offline.codes import to_unit
from nextscale.tokenize_offline.latent.architectures import Autoencoder
from nextscale.tokenize_offline.latent.network import AutoencoderNetwork

NUM_CHECKED_IMAGES = 8
MAX_SIDE = 256  # pixels. The latents of higher levels are extrapolated, which is 20 times as fast.
# The best step of a uniform quantizer for a Gaussian (Max, 1960) is 1.596 deviations for one bit.
# Each further bit multiplies it by about 0.585.
_FIRST_STEP, _STEP_RATIO = 1.596, 0.585
# Latents have heavier tails. The first scales must also reach the pure colours of drawings.
_MARGIN, _COARSE_MARGIN, _NUM_COARSE = 1.25, 2.0, 3
_SHRINKAGE = 0.02  # of the mean variance: the first scales have fewer cells than components

FitVectors = Callable[[Tensor, int], Tensor]
"""Maps the residual cells [n, D] of a scale and a number of bits to their vectors [bits, D]."""


def principal_vectors(rows: Tensor, num_bits: int) -> Tensor:
    """Implements `FitVectors`. The bits of a component are the digits of a binary number."""
    variances, axes = torch.linalg.eigh(rows.double().T @ rows.double() / len(rows))
    variances = variances.clamp_min(0) + _SHRINKAGE * variances.mean() + 1e-12
    # Each bit goes to the component with the largest error, and divides that by 4.
    errors = variances[:, None] / 4.0 ** torch.arange(num_bits, dtype=torch.float64)
    chosen = errors.flatten().topk(num_bits).indices // num_bits
    vectors = []
    for component, count in enumerate(torch.bincount(chosen).tolist()):
        step = variances[component].sqrt() * _FIRST_STEP * _STEP_RATIO ** (count - 1)
        vectors += [axes[:, component] * step * 2.0 ** (digit - 1) for digit in range(count)]
    return torch.stack(sorted(vectors, key=lambda vector: -float(vector.norm()))).float()


@torch.inference_mode()
def calibrate(
    files: Autoencoder,
    schedules: Schedules,
    images: Sequence[Pixels],
    num_bits: int,
    device: torch.device,
) -> Calibration:
    """Return the calibration for all levels, from the central squares of images [H, W, 3]."""
    latents = encode_levels(AutoencoderNetwork(files, device), schedules, images)
    calibration = fit_calibration(files, schedules, latents, num_bits)
    residuals = {
        level: measure_residual(calibration, values, schedules.nearest(1, 1, level).grids)
        for level, values in latents.items()
    }
    return replace(calibration, residuals=residuals)


@torch.inference_mode()
def residual_ratio(
    files: Autoencoder,
    schedules: Schedules,
    calibration: Calibration,
    images: Sequence[Pixels],
    level: int,
    device: torch.device,
) -> float:
    """Return the residual of images [H, W, 3], divided by the residual of the calibration's own."""
    network = AutoencoderNetwork(files, device)
    latents = encode_levels(network, schedules, images[:NUM_CHECKED_IMAGES])[level]
    residual = measure_residual(calibration, latents, schedules.nearest(1, 1, level).grids)
    return residual / max(calibration.residuals[level], 1e-12)


def measure_residual(calibration: Calibration, latents: Tensor, grids: Sequence[Grid]) -> float:
    """Return the mean squared error of standardized latents [B, C, h, h] after the last scale.

    Only the `NUM_CHECKED_IMAGES` worst images count. Otherwise, the easy datasets of a mixture
    would make a calibration look unsuitable for its own hard ones.
    """
    patch_size = calibration.patch_size
    centred = latents - torch.tensor(calibration.mean)[:, None, None]
    residual = F.pixel_unshuffle(centred / float(calibration.deviation[0]), patch_size)
    for grid, vectors in zip(grids, torch.tensor(calibration.vectors[len(grids)]), strict=True):
        quantized = _quantize(reduce_cells(residual, grid, patch_size), vectors)
        residual = residual - enlarge_cells(quantized, grid, grids[-1], patch_size)
    errors = residual.square().mean(dim=(1, 2, 3))
    return float(errors.sort().values[-NUM_CHECKED_IMAGES:].mean())


def _quantize(rows: Tensor, vectors: Tensor) -> Tensor:
    return (2 * approximate(rows, vectors).float() - 1) @ vectors


def encode_levels(
    network: AutoencoderNetwork, schedules: Schedules, images: Sequence[Pixels]
) -> dict[int, Tensor]:
    """Return the latents [B, C, h, h] of the images at each level, on the CPU."""
    largest = min(MAX_SIDE, float(np.median([min(image.shape[:2]) for image in images])))
    latents: dict[int, Tensor] = {}
    for level in sorted(schedules.levels):
        if latents and level > largest:
            latents[level] = _double_size(latents[level // 2])
            continue
        squares = (to_unit([resize_crop(i, level, level)[0]], network.device) for i in images)
        with exact_float32(network.device):
            latents[level] = torch.cat([network.encode(square).cpu() for square in squares])
    return latents


def _double_size(latents: Tensor) -> Tensor:
    """Return latents with the layout of these, enlarged, and with their finest detail repeated."""
    smooth = F.interpolate(F.avg_pool2d(latents, 2), scale_factor=2, mode="bicubic")
    detail = (latents - smooth).repeat(1, 1, 2, 2)
    return F.interpolate(latents, scale_factor=2, mode="bicubic") + detail


def fit_calibration(
    files: Autoencoder,
    schedules: Schedules,
    latents: dict[int, Tensor],
    num_bits: int,
    fit_vectors: FitVectors = principal_vectors,
) -> Calibration:
    """Return the calibration for the latents of `encode_levels`."""
    largest = latents[max(level for level in latents if level <= MAX_SIDE)]
    mean = largest.mean(dim=(0, 2, 3), keepdim=True)
    deviation = (largest - mean).std().clamp_min(1e-6)
    vectors = {}
    for level, values in latents.items():
        features = F.pixel_unshuffle((values - mean) / deviation, files.patch_size)
        grids = schedules.nearest(1, 1, level).grids
        vectors[len(grids)] = _fit_scales(features, grids, files.patch_size, num_bits, fit_vectors)
    checkpoint = files.checkpoint
    model = checkpoint.identity if checkpoint.commit else as_written(checkpoint.model)
    statistics = mean.flatten().numpy(), deviation.reshape(1).numpy()
    return Calibration(model, files.weights_hash, *statistics, vectors)


def _fit_scales(
    residual: Tensor, grids: Sequence[Grid], patch_size: int, num_bits: int, fit: FitVectors
) -> Floats:
    """Return the vectors [K, bits, D] of each scale, for what the earlier scales have left."""
    by_scale = []
    for scale, grid in enumerate(grids):
        rows = reduce_cells(residual, grid, patch_size)
        is_coarse = scale < min(_NUM_COARSE, len(grids) - 2)
        vectors = fit(rows.flatten(0, 1), num_bits) * (_COARSE_MARGIN if is_coarse else _MARGIN)
        quantized = _quantize(rows, vectors)
        residual = residual - enlarge_cells(quantized, grid, grids[-1], patch_size)
        by_scale.append(vectors)
    return torch.stack(by_scale).numpy()
