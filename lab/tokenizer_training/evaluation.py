"""Evaluate a tokenizer on images: reconstruction, codebook usage and semantic similarity.

PSNR, SSIM and the Fréchet distance compare images with their reconstructions as bytes.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from nextscale.infra.image.pixels import Pixels
from nextscale.infra.networks.codebook import exact_float32
from nextscale.infra.sequence.paper_schedules import NUM_SCALES
from nextscale.infra.sequence.schedules import Grid
from nextscale.infra.training.distributed import Ranks
from nextscale.lab.tokenizer_training.frechet import FeatureNetwork
from nextscale.lab.tokenizer_training.images import NamedImage, resize_to_schedule
from nextscale.lab.tokenizer_training.teacher import Teacher
from nextscale.tokenize_offline.codes import to_pixels, to_unit
from nextscale.tokenize_offline.metrics import mse, perplexity, psnr_db
from nextscale.tokenize_offline.model.tokenizer import Tokenizer

_LUMA_WEIGHTS = (0.299, 0.587, 0.114)
_SSIM_BORDER = 5  # The window of SSIM has 11 pixels.
_FIRST_ERROR_COLUMN = 4  # In `evaluate`, four metrics precede the squared errors of an image.


@dataclass(frozen=True, eq=False)
class Quality:
    """A tokenizer's metrics, averaged over images at one level with K scales."""

    level: int
    num_images: int
    psnr_db: float
    ssim: float
    # As baselines, the PSNR of upsampled thumbnails with 16 x 16 and 32 x 32 pixels at level 256.
    thumbnail16_db: float
    thumbnail32_db: float
    psnr_by_scale_db: tuple[float, ...] | None  # The PSNR of the mean error after 1 to K scales.
    usage: tuple[float, ...]  # The fraction of the codebook that each scale used.
    usage_all: float  # The fraction of the codebook that any scale used.
    perplexity_by_scale: tuple[float, ...]  # The exponential of each scale's code entropy.
    perplexity: float  # The perplexity over the codes of all scales.
    semantic_cosine: float | None  # Similarity to the teacher's standardized features. Chance is 0.
    frechet_distance: float | None  # This needs a feature network, and more images than features.
    frechet_features: str | None  # The name of the feature network.


@torch.inference_mode()
def evaluate(
    tokenizer: Tokenizer,
    images: Iterable[NamedImage],
    level: int,
    teacher: Teacher | None = None,
    features: FeatureNetwork | None = None,
    *,
    by_scale: bool = False,
    ranks: Ranks | None = None,
) -> Quality:
    """Encode and decode whole images one at a time, and measure the quality.

    Args:
        tokenizer: The tokenizer to evaluate. The other networks must be on its device.
        images: The images of this rank.
        level: The resolution to which the images are resized.
        teacher: If given, its features are compared with the output of the semantic decoder.
        features: If given, the Fréchet distance is computed on this network's features.
        by_scale: Whether to measure the PSNR after each scale, which decodes once per scale.
        ranks: If given, every rank returns the result over the images of all ranks.

    Raises:
        ValueError: If no rank has any images.
    """
    device = tokenizer.device
    num_scales = NUM_SCALES[level]
    ranks = ranks or Ranks(rank=0, size=1, device=device)
    code_histogram = torch.zeros((num_scales, tokenizer.settings.num_codes), dtype=torch.long)
    num_decoded = num_scales if by_scale else 1
    # Per image: SSIM, the PSNR of both thumbnails, the cosine, and the error after each scale.
    rows: list[list[float]] = []
    frechet = None
    if features is not None:
        from torchmetrics.image.fid import FrechetInceptionDistance

        frechet = FrechetInceptionDistance(
            features, normalize=True, sync_on_compute=ranks.size > 1
        ).to(device)

    for image in images:
        schedule, rgb = resize_to_schedule(image, level)
        grids = schedule.grids
        pixels = to_unit([rgb]).to(device)
        with exact_float32(device):  # This gives the same codes as extraction in fp32.
            codes = tokenizer.quantizer.encode(tokenizer.encode(pixels), grids)
        count_codes(code_histogram, codes.cpu(), grids)

        mse_by_scale = []
        for last_scale in range(num_scales - num_decoded + 1, num_scales + 1):
            quantized = tokenizer.quantizer.decode(codes, grids, last_scale)
            decoded = to_pixels(tokenizer.decode(quantized))[0]
            mse_by_scale.append(mse(rgb, decoded))

        # `quantized` and `decoded` now hold the reconstruction from all scales.
        cosine = math.nan
        if teacher is not None:
            target = tokenizer.standardize(teacher(pixels))
            predicted = tokenizer.decode_semantics(quantized).float()
            cosine = float(F.cosine_similarity(predicted, target, dim=1).mean())
        if frechet is not None:
            frechet.update(pixels, real=True)
            frechet.update(to_unit([decoded]).to(device), real=False)
        # As baselines, measure how well plain thumbnails of two sizes reconstruct the image.
        baseline_psnrs = [_thumbnail_db(pixels, rgb, side * (level // 256)) for side in (16, 32)]
        rows.append([ssim(rgb, decoded), *baseline_psnrs, cosine, *mse_by_scale])

    table = torch.tensor(rows, dtype=torch.float64, device=device)
    table = table.reshape(-1, _FIRST_ERROR_COLUMN + num_decoded)  # This rank may have no rows.
    per_image = ranks.all_gather(table).cpu().numpy()
    if not len(per_image):
        raise ValueError("no images to evaluate the tokenizer on")
    code_histogram = ranks.all_reduce_sum(code_histogram.to(device)).cpu()
    means = per_image[:, :_FIRST_ERROR_COLUMN].mean(axis=0)
    mean_ssim, thumbnail16_db, thumbnail32_db, cosine = means.tolist()
    squared_errors = per_image[:, _FIRST_ERROR_COLUMN:]

    distance = None
    # With fewer images, the covariance is singular and the distance is mostly chance.
    if features is not None and frechet is not None and len(per_image) > features.num_features:
        distance = float(frechet.compute())

    return Quality(
        level=level,
        num_images=len(per_image),
        psnr_db=float(np.mean([psnr_db(error) for error in squared_errors[:, -1]])),
        ssim=mean_ssim,
        thumbnail16_db=thumbnail16_db,
        thumbnail32_db=thumbnail32_db,
        psnr_by_scale_db=tuple(map(psnr_db, squared_errors.mean(axis=0))) if by_scale else None,
        usage=tuple((code_histogram > 0).double().mean(1).tolist()),
        usage_all=float((code_histogram.sum(0) > 0).double().mean()),
        perplexity_by_scale=tuple(perplexity(code_histogram).tolist()),
        perplexity=float(perplexity(code_histogram.sum(0))),
        semantic_cosine=None if teacher is None else cosine,
        frechet_distance=distance,
        frechet_features=None if features is None else features.name,
    )


def ssim(a: Pixels, b: Pixels) -> float:
    """Return the structural similarity of luma (Wang et al. 2004), without the padded border."""
    # torchmetrics imports `transformers`, so it is only imported where it is used.
    from torchmetrics.functional.image import structural_similarity_index_measure

    weights = torch.tensor(_LUMA_WEIGHTS, dtype=torch.float64)
    luma_a = torch.from_numpy(a.astype(np.float64)) @ weights
    luma_b = torch.from_numpy(b.astype(np.float64)) @ weights
    _, similarity = structural_similarity_index_measure(
        luma_a[None, None], luma_b[None, None], data_range=255.0, return_full_image=True
    )
    interior = slice(_SSIM_BORDER, -_SSIM_BORDER)
    return float(similarity[..., interior, interior].mean())


def count_codes(counts: Tensor, codes: Tensor, grids: Sequence[Grid]) -> None:
    """Add codes to a histogram with one row per scale, in place.

    Args:
        counts: The int64 histogram [scales, codebook size].
        codes: The codes [B, N] from coarse to fine. Dropped scales have -1, and are not counted.
        grids: The grid of each scale. ``counts`` may have more rows than there are grids.
    """
    num_codes = counts.shape[1]
    areas = torch.tensor([height * width for height, width in grids], device=codes.device)
    scales = torch.arange(len(grids), device=codes.device).repeat_interleave(areas)
    bins = scales * num_codes + codes.clamp_min(0)
    increments = (codes >= 0).to(counts.dtype)
    counts.view(-1).index_add_(0, bins.flatten(), increments.flatten())


def codebook_usage(counts: Tensor) -> dict[str, list[float | None]]:
    """Return the used fraction of the codebook ("usage") and the "perplexity" of each scale.

    ``counts`` is a histogram [scales, codebook size]. A scale without any counts gets None.
    """
    usage = (counts > 0).double().mean(dim=1).tolist()
    pairs = zip(usage, perplexity(counts).tolist(), strict=True)
    return {
        "usage": [fraction or None for fraction in usage],
        "perplexity": [value if fraction else None for fraction, value in pairs],
    }


def _thumbnail_db(pixels: Tensor, rgb: Pixels, side: int) -> float:
    """Return a baseline PSNR: shrink the image to about ``side``^2 pixels, and upsample it again.

    ``pixels`` [1, 3, H, W] in [-1, 1] and ``rgb`` [H, W, 3] are the same image.
    """
    height, width = pixels.shape[2:]
    factor = (height * width) ** 0.5 / side
    size = (max(1, round(height / factor)), max(1, round(width / factor)))
    thumbnail = F.interpolate(pixels, size=size, mode="area")
    thumbnail = thumbnail.mul(127.5).round().div(127.5)  # This rounds to the precision of bytes.
    restored = F.interpolate(thumbnail, size=(height, width), mode="bicubic", align_corners=False)
    return psnr_db(mse(rgb, to_pixels(restored)[0]))
