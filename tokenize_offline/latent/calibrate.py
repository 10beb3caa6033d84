"""Calibrate the tokenizer `latent`: fit the vector that each bit of a code adds or subtracts.

Each scale is a transform code (Gersho and Gray, "Vector Quantization and Signal Compression", 1992,
chapter 8). The bits are divided among the principal axes of the scale's cells, and each axis is
quantized uniformly. Each scale is fitted to the residual that the coarser scales leave.
"""

from collections.abc import Sequence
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
MAX_SIDE = 256  # Latents of images with more pixels per side are extrapolated, 20 times as fast.
# The best step of a uniform quantizer for a Gaussian (Max, 1960) is 1.596 deviations for one bit.
# Each further bit multiplies it by about 0.585.
_FIRST_STEP = 1.596
_STEP_RATIO = 0.585
_MARGIN = 1.25  # The steps are widened, because latents have heavier tails than a Gaussian.
_COARSE_MARGIN = 2.0  # The first scales must also reach the pure colours of drawings.
_NUM_COARSE_SCALES = 3
# This fraction of the mean variance is added to every axis, because the first scales have fewer
# cells than dimensions.
_SHRINKAGE = 0.02


def principal_vectors(rows: Tensor, num_bits: int) -> Tensor:
    """Fit one vector per bit to the cells ``rows`` [n, D], by principal component analysis.

    Axes with more variance get more bits. The bits of one axis are the digits of a binary number,
    so their vectors double in length. Returns the vectors [num_bits, D], longest first.
    """
    second_moments = rows.double().T @ rows.double() / len(rows)
    variances, axes = torch.linalg.eigh(second_moments)
    variances = variances.clamp_min(0) + _SHRINKAGE * variances.mean() + 1e-12

    # Each bit goes to the axis with the largest remaining error, and divides that error by 4.
    errors = variances[:, None] / 4.0 ** torch.arange(num_bits, dtype=torch.float64)
    axis_of_bit = errors.flatten().topk(num_bits).indices // num_bits
    bits_per_axis = torch.bincount(axis_of_bit).tolist()

    vectors = []
    for axis, count in enumerate(bits_per_axis):
        # This is the best step size of a uniform quantizer with `count` bits for a Gaussian.
        step = variances[axis].sqrt() * _FIRST_STEP * _STEP_RATIO ** (count - 1)
        vectors += [axes[:, axis] * step * 2.0 ** (digit - 1) for digit in range(count)]
    vectors.sort(key=lambda vector: -float(vector.norm()))
    return torch.stack(vectors).float()


@torch.inference_mode()
def calibrate(
    files: Autoencoder,
    schedules: Schedules,
    images: Sequence[Pixels],
    num_bits: int,
    device: torch.device,
) -> Calibration:
    """Fit the conversion from latents to bits for all levels, and record its quantization error.

    Args:
        files: The autoencoder.
        schedules: The grids of each level. Only the square schedules are used.
        images: Example images [H, W, 3], which are cropped to their central squares.
        num_bits: Bits per code.
        device: The device that runs the autoencoder.
    """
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
    """Return the quantization error on new images, relative to the error during calibration.

    A ratio far above 1 means that the calibration does not suit the new images.

    Args:
        files: The autoencoder.
        schedules: The grids of each level.
        calibration: A calibration whose ``residuals`` include ``level``.
        images: New images [H, W, 3]. Only the first `NUM_CHECKED_IMAGES` are encoded.
        level: The resolution at which the errors are compared.
        device: The device that runs the autoencoder.
    """
    network = AutoencoderNetwork(files, device)
    latents = encode_levels(network, schedules, images[:NUM_CHECKED_IMAGES])[level]
    residual = measure_residual(calibration, latents, schedules.nearest(1, 1, level).grids)
    return residual / max(calibration.residuals[level], 1e-12)


def measure_residual(calibration: Calibration, latents: Tensor, grids: Sequence[Grid]) -> float:
    """Standardize and quantize latents [B, C, h, h], and return the remaining mean squared error.

    Only the `NUM_CHECKED_IMAGES` worst images count. New data is compared with this error, and a
    mean that included a mixture's easy images would cause false alarms for its hard ones.
    """
    patch_size = calibration.patch_size
    centred = latents - torch.tensor(calibration.mean)[:, None, None]
    residual = F.pixel_unshuffle(centred / float(calibration.deviation[0]), patch_size)

    vectors_by_scale = torch.tensor(calibration.vectors[len(grids)])
    for grid, vectors in zip(grids, vectors_by_scale, strict=True):
        quantized = _quantize(reduce_cells(residual, grid, patch_size), vectors)
        residual = residual - enlarge_cells(quantized, grid, grids[-1], patch_size)

    errors = residual.square().mean(dim=(1, 2, 3))
    worst_errors = errors.sort().values[-NUM_CHECKED_IMAGES:]
    return float(worst_errors.mean())


def _quantize(rows: Tensor, vectors: Tensor) -> Tensor:
    """Approximate each of ``rows`` [..., D] by a signed sum of the bits' ``vectors`` [bits, D]."""
    signs = 2 * approximate(rows, vectors).float() - 1
    return signs @ vectors


def encode_levels(
    network: AutoencoderNetwork, schedules: Schedules, images: Sequence[Pixels]
) -> dict[int, Tensor]:
    """Return the latents [B, C, h, h] of the images' central squares at each level, on the CPU.

    A level is a resolution, given as the square's side in pixels. Levels above `MAX_SIDE` or above
    the median image size are extrapolated from the level below.
    """
    median_side = float(np.median([min(image.shape[:2]) for image in images]))
    max_encoded_level = min(MAX_SIDE, median_side)

    latents: dict[int, Tensor] = {}
    for level in sorted(schedules.levels):
        if latents and level > max_encoded_level:
            latents[level] = _double_size(latents[level // 2])
            continue
        crops = (resize_crop(image, level, level)[0] for image in images)
        squares = (to_unit([crop], network.device) for crop in crops)
        with exact_float32(network.device):
            latents[level] = torch.cat([network.encode(square).cpu() for square in squares])
    return latents


def _double_size(latents: Tensor) -> Tensor:
    """Imitate the latents of images with twice the resolution: [B, C, h, h] to [B, C, 2h, 2h].

    Upsampling alone would be too smooth, so the input's finest detail is tiled 2 x 2 and added.
    """
    smooth = F.interpolate(F.avg_pool2d(latents, 2), scale_factor=2, mode="bicubic")
    detail = (latents - smooth).repeat(1, 1, 2, 2)
    return F.interpolate(latents, scale_factor=2, mode="bicubic") + detail


def fit_calibration(
    files: Autoencoder,
    schedules: Schedules,
    latents: dict[int, Tensor],
    num_bits: int,
) -> Calibration:
    """Fit the normalization of latents, and the bit vectors of every level and scale.

    Args:
        files: The autoencoder that has computed the latents.
        schedules: The grids of each level. Only the square schedules are used.
        latents: The latents [B, C, h, h] by level, from `encode_levels`.
        num_bits: Bits per code.
    """
    # The statistics ignore levels above `MAX_SIDE`, whose latents are only extrapolated.
    reference_level = max(level for level in latents if level <= MAX_SIDE)
    largest = latents[reference_level]
    mean = largest.mean(dim=(0, 2, 3), keepdim=True)
    deviation = (largest - mean).std().clamp_min(1e-6)

    vectors_by_num_scales = {}
    for level, values in latents.items():
        features = F.pixel_unshuffle((values - mean) / deviation, files.patch_size)
        grids = schedules.nearest(1, 1, level).grids
        vectors_by_num_scales[len(grids)] = _fit_scales(features, grids, files.patch_size, num_bits)

    checkpoint = files.checkpoint
    model = checkpoint.identity if checkpoint.commit else as_written(checkpoint.model)
    return Calibration(
        model=model,
        weights_hash=files.weights_hash,
        mean=mean.flatten().numpy(),
        deviation=deviation.reshape(1).numpy(),
        vectors=vectors_by_num_scales,
    )


def _fit_scales(residual: Tensor, grids: Sequence[Grid], patch_size: int, num_bits: int) -> Floats:
    """Fit each scale's bit vectors to the error of the coarser scales. Returns [K, bits, D]."""
    by_scale = []
    for scale, grid in enumerate(grids):
        rows = reduce_cells(residual, grid, patch_size)
        # The margin lengthens the vectors to reach outliers, such as pure colours at coarse scales.
        is_coarse = scale < min(_NUM_COARSE_SCALES, len(grids) - 2)
        margin = _COARSE_MARGIN if is_coarse else _MARGIN
        vectors = principal_vectors(rows.flatten(0, 1), num_bits) * margin
        quantized = _quantize(rows, vectors)
        residual = residual - enlarge_cells(quantized, grid, grids[-1], patch_size)
        by_scale.append(vectors)
    return torch.stack(by_scale).numpy()
