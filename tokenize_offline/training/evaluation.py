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
from nextscale.tokenize_offline.codes import to_pixels, to_unit
from nextscale.tokenize_offline.model.tokenizer import Tokenizer
from nextscale.tokenize_offline.training.frechet import FeatureNetwork
from nextscale.tokenize_offline.training.images import NamedImage, resize_to_schedule
from nextscale.tokenize_offline.training.teacher import Teacher


@dataclass(frozen=True, eq=False)
class Quality:
    """Means over images at one level with K scales."""

    level: int
    num_images: int
    psnr_db: float
    ssim: float
    thumbnail16_db: float  # baseline: PSNR of a thumbnail of 16 x 16 pixels, upsampled
    thumbnail32_db: float
    psnr_by_scale_db: tuple[float, ...] | None  # [K]: of the mean error after 1 to K scales
    usage: tuple[float, ...]  # [K]: fraction of the codebook that each scale used
    usage_all: float  # fraction used by any scale
    perplexity_by_scale: tuple[float, ...]  # [K]: exponential of the entropy of the codes
    perplexity: float  # of the codes of all scales
    semantic_cosine: float | None  # to the teacher's standardized features; 0 is chance
    frechet_distance: float | None  # also None if there are not more images than features
    frechet_features: str | None  # the name of the distance's network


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
    """Encode and decode whole images at ``level``, one at a time.

    ``teacher`` adds the semantic cosine and ``features`` the Fréchet distance; both must be on the
    tokenizer's device. ``by_scale`` decodes every image K times. With ``ranks``, each rank
    evaluates its own images and returns the result over all. Raises ValueError without images.
    """
    device, num_scales = tokenizer.device, NUM_SCALES[level]
    ranks = ranks or Ranks(0, 1, device)
    counts = torch.zeros((num_scales, tokenizer.settings.num_codes), dtype=torch.long)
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
        with exact_float32(device):  # as in extraction
            codes = tokenizer.quantizer.encode(tokenizer.encode(pixels), grids)
        count_codes(counts, codes.cpu(), grids)
        errors = []
        for last_scale in range(num_scales - num_decoded + 1, num_scales + 1):
            quantized = tokenizer.quantizer.decode(codes, grids, last_scale)
            drawn = to_pixels(tokenizer.decode(quantized))[0]
            errors.append(mse(rgb, drawn))
        cosine = math.nan
        if teacher is not None:
            target = tokenizer.standardize(teacher(pixels))
            predicted = tokenizer.decode_semantics(quantized).float()
            cosine = float(F.cosine_similarity(predicted, target, dim=1).mean())
        if frechet is not None:
            frechet.update(pixels, real=True)
            frechet.update(to_unit([drawn]).to(device), real=False)
        thumbnails = [_thumbnail_db(pixels, rgb, side * (level // 256)) for side in (16, 32)]
        rows.append([ssim(rgb, drawn), *thumbnails, cosine, *errors])
    table = torch.tensor(rows, dtype=torch.float64, device=device).reshape(-1, 4 + num_decoded)
    per_image = ranks.all_gather(table).cpu().numpy()
    if not len(per_image):
        raise ValueError("no images to evaluate the tokenizer on")
    counts = ranks.all_reduce_sum(counts.to(device)).cpu()
    similarity, small, medium, cosine = per_image[:, :4].mean(axis=0).tolist()
    squared = per_image[:, 4:]
    distance = None
    # With fewer images, the covariance is singular and the distance is mostly chance.
    if features is not None and frechet is not None and len(per_image) > features.num_features:
        distance = float(frechet.compute())
    return Quality(
        level=level,
        num_images=len(per_image),
        psnr_db=float(np.mean([psnr_db(error) for error in squared[:, -1]])),
        ssim=similarity,
        thumbnail16_db=small,
        thumbnail32_db=medium,
        psnr_by_scale_db=tuple(map(psnr_db, squared.mean(axis=0))) if by_scale else None,
        usage=tuple((counts > 0).double().mean(1).tolist()),
        usage_all=float((counts.sum(0) > 0).double().mean()),
        perplexity_by_scale=tuple(perplexity(counts).tolist()),
        perplexity=float(perplexity(counts.sum(0))),
        semantic_cosine=None if teacher is None else cosine,
        frechet_distance=distance,
        frechet_features=None if features is None else features.name,
    )


def mse(a: Pixels, b: Pixels) -> float:
    """Return the mean squared error of two images."""
    return float(np.mean((a.astype(np.float64) - b) ** 2))


def psnr_db(error: float) -> float:
    """Return the peak signal-to-noise ratio of a mean squared error of bytes."""
    return float(10 * np.log10(255**2 / max(error, 1e-10)))


def ssim(a: Pixels, b: Pixels) -> float:
    """Return the structural similarity of luma (Wang et al. 2004), without the padded border."""
    # torchmetrics imports `transformers`, so it is only imported where it is used.
    from torchmetrics.functional.image import structural_similarity_index_measure

    weights = torch.tensor([0.299, 0.587, 0.114], dtype=torch.float64)
    x, y = (torch.from_numpy(p.astype(np.float64)) @ weights for p in (a, b))
    _, similarity = structural_similarity_index_measure(
        x[None, None], y[None, None], data_range=255.0, return_full_image=True
    )
    return float(similarity[..., 5:-5, 5:-5].mean())  # the window has 11 pixels


def count_codes(counts: Tensor, codes: Tensor, grids: Sequence[Grid]) -> None:
    """Add the occurrences of each code at each scale to ``counts`` [K, V], int64.

    ``codes`` [B, N] belong to at most K ``grids``, coarse to fine; -1 (a dropped scale) is ignored.
    """
    num_codes = counts.shape[1]
    areas = torch.tensor([height * width for height, width in grids], device=codes.device)
    scales = torch.arange(len(grids), device=codes.device).repeat_interleave(areas)
    cells = scales * num_codes + codes.clamp_min(0)
    counts.view(-1).index_add_(0, cells.flatten(), (codes >= 0).flatten().to(counts.dtype))


def codebook_usage(counts: Tensor) -> dict[str, list[float | None]]:
    """Return the used fraction of the codebook ("usage") and the "perplexity" of each scale.

    ``counts`` are [K, V]. The values of a scale without counts are None.
    """
    usage = (counts > 0).double().mean(dim=1).tolist()
    pairs = zip(usage, perplexity(counts).tolist(), strict=True)
    return {
        "usage": [share or None for share in usage],
        "perplexity": [value if share else None for share, value in pairs],
    }


def perplexity(counts: Tensor) -> Tensor:
    """Return the exponential of the entropy of counts [..., V]: 1 to V, and 1 without counts."""
    counts = counts.double()
    frequency = counts / counts.sum(dim=-1, keepdim=True).clamp_min(1)
    return torch.special.entr(frequency).sum(dim=-1).exp()


def _thumbnail_db(pixels: Tensor, rgb: Pixels, side: int) -> float:
    """Return the PSNR after reduction to ``side``^2 pixels, as bytes, and bicubic upsampling."""
    height, width = pixels.shape[2:]
    factor = (height * width) ** 0.5 / side
    size = (max(1, round(height / factor)), max(1, round(width / factor)))
    thumbnail = F.interpolate(pixels, size=size, mode="area").mul(127.5).round().div(127.5)
    restored = F.interpolate(thumbnail, size=(height, width), mode="bicubic", align_corners=False)
    return psnr_db(mse(rgb, to_pixels(restored)[0]))
