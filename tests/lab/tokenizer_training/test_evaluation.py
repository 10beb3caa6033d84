import dataclasses
import math
from collections import Counter

import numpy as np
import pytest
import torch

from nextscale.lab.tokenizer_training.evaluation import (
    codebook_usage,
    count_codes,
    evaluate,
    ssim,
)
from nextscale.lab.tokenizer_training.frechet import FeatureNetwork
from nextscale.lab.tokenizer_training.images import NamedImage, resize_to_schedule
from nextscale.tokenize_offline.codes import to_pixels, to_unit
from nextscale.tokenize_offline.metrics import mse, perplexity, psnr_db
from nextscale.tokenize_offline.model.tokenizer import Tokenizer


def test_mse_and_psnr_match_a_manual_calculation() -> None:
    black = np.zeros((8, 8, 3), np.uint8)
    grey = np.full((8, 8, 3), 51, np.uint8)
    assert mse(black, grey) == 51**2
    # The peak value 255 is 5 times the error of 51.
    assert psnr_db(51**2) == pytest.approx(20 * np.log10(5))


@pytest.mark.nightly
def test_ssim_agrees_with_scikit_image(sample_images: list[NamedImage]) -> None:
    metrics = pytest.importorskip("skimage.metrics")
    original = sample_images[0].rgb[80:176, 160:288]
    noisy = np.clip(
        original + np.random.default_rng(0).normal(0, 20, original.shape), 0, 255
    ).astype(np.uint8)
    # The reference works on luma, with the weights of BT.601.
    luma = [p.astype(np.float64) @ np.array([0.299, 0.587, 0.114]) for p in (original, noisy)]
    settings = {"gaussian_weights": True, "sigma": 1.5, "use_sample_covariance": False}
    _, ssim_map = metrics.structural_similarity(*luma, data_range=255, full=True, **settings)
    # The Gaussian window has a radius of 5 pixels, so this border is left out.
    assert ssim(original, noisy) == pytest.approx(ssim_map[5:-5, 5:-5].mean(), abs=1e-6)
    assert ssim(original, original) == pytest.approx(1)


def test_psnr_agrees_with_scikit_image(sample_images: list[NamedImage]) -> None:
    metrics = pytest.importorskip("skimage.metrics")
    original = sample_images[0].rgb
    noisy = np.clip(
        original + np.random.default_rng(0).normal(0, 20, original.shape), 0, 255
    ).astype(np.uint8)
    expected = metrics.peak_signal_noise_ratio(original, noisy, data_range=255)
    assert psnr_db(mse(original, noisy)) == pytest.approx(expected)


@pytest.mark.nightly
@pytest.mark.usefixtures("ssim_of_a_corner")
def test_the_bundled_tokenizer_beats_a_thumbnail(
    tokenizer: Tokenizer, sample_images: list[NamedImage]
) -> None:
    quality = evaluate(tokenizer, iter(sample_images), 256, by_scale=True)
    assert quality.num_images == len(sample_images)

    # The reconstruction must be at least 1.5 dB better than a thumbnail.
    assert quality.psnr_db > quality.thumbnail16_db + 1.5
    assert quality.psnr_by_scale_db is not None
    # Every added scale raises the PSNR.
    assert (np.diff(quality.psnr_by_scale_db) > 0).all()
    assert min(quality.usage) > 0
    assert quality.semantic_cosine is quality.frechet_distance is quality.frechet_features is None

    # Without `by_scale`, all other measures stay the same.
    without_scales = evaluate(tokenizer, sample_images, 256)
    expected = dataclasses.asdict(quality) | {"psnr_by_scale_db": None}
    assert dataclasses.asdict(without_scales) == expected


@pytest.mark.usefixtures("ssim_of_a_corner")
def test_usage_and_perplexity_match_the_codes_of_the_images(
    tokenizer: Tokenizer, sample_images: list[NamedImage]
) -> None:
    quality = evaluate(tokenizer, sample_images[:2], 256)
    # Level 256 has 12 scales.
    codes_by_scale: list[list[int]] = [[] for _ in range(12)]
    for photo in sample_images[:2]:
        schedule, rgb = resize_to_schedule(photo, 256)
        features = tokenizer.encode(to_unit([rgb]))
        codes = tokenizer.quantizer.encode(features, schedule.grids[:12])[0].tolist()
        starts = (0, *schedule.code_ends)
        for scale, scale_codes in enumerate(codes_by_scale):
            scale_codes += codes[starts[scale] : starts[scale + 1]]
    num_codes = tokenizer.settings.num_codes
    for scale, scale_codes in enumerate(codes_by_scale):
        assert quality.usage[scale] == pytest.approx(len(set(scale_codes)) / num_codes)
        assert quality.perplexity_by_scale[scale] == pytest.approx(list_perplexity(scale_codes))
    all_codes = [code for scale_codes in codes_by_scale for code in scale_codes]
    assert quality.usage_all == pytest.approx(len(set(all_codes)) / num_codes)
    assert quality.perplexity == pytest.approx(list_perplexity(all_codes))


def list_perplexity(codes: list[int]) -> float:
    shares = [count / len(codes) for count in Counter(codes).values()]
    return math.prod(share**-share for share in shares)


@pytest.mark.nightly
@pytest.mark.usefixtures("ssim_of_a_corner")
def test_the_frechet_distance_needs_more_photographs_than_features(
    tokenizer: Tokenizer, sample_images: list[NamedImage]
) -> None:
    # The network has 3 features, so 3 images are too few.
    colours = FeatureNetwork("colours", 3, lambda pixels: pixels.mean((2, 3)))
    quality_of_three = evaluate(tokenizer, sample_images[:3], 256, features=colours)
    assert (quality_of_three.frechet_distance, quality_of_three.frechet_features) == (
        None,
        "colours",
    )

    # With enough images, the distance matches the formula on mean colours in [-1, 1].
    real_colours = []
    reconstructed_colours = []
    for photo in sample_images:
        schedule, rgb = resize_to_schedule(photo, 256)
        grids = schedule.grids[:12]
        codes = tokenizer.quantizer.encode(tokenizer.encode(to_unit([rgb])), grids)
        images = to_pixels(tokenizer.decode(tokenizer.quantizer.decode(codes, grids)))
        real_colours.append(rgb.mean((0, 1)) / 127.5 - 1)
        reconstructed_colours.append(images[0].mean((0, 1)) / 127.5 - 1)
    distance = evaluate(tokenizer, sample_images, 256, features=colours).frechet_distance
    assert distance == pytest.approx(
        frechet_distance(np.stack(real_colours), np.stack(reconstructed_colours)), rel=1e-3
    )


def frechet_distance(a: np.ndarray, b: np.ndarray) -> float:
    """Heusel et al. 2017, arXiv:1706.08500, equation 6, for features [n, d]."""
    covariances = np.cov(a.T), np.cov(b.T)
    root = pytest.importorskip("scipy.linalg").sqrtm(covariances[0] @ covariances[1])
    means = np.square(a.mean(0) - b.mean(0)).sum()
    return float(means + np.trace(covariances[0] + covariances[1] - 2 * root.real))


def test_evaluating_no_images_is_an_error(tokenizer: Tokenizer) -> None:
    with pytest.raises(ValueError, match="no images to evaluate"):
        evaluate(tokenizer, [], 256)


GRIDS = ((1, 1), (2, 3), (4, 6))


def brute_force(codes: list[int], num_codes: int) -> tuple[float, float]:
    counts = Counter(codes)
    frequencies = [count / len(codes) for count in counts.values()]
    return len(counts) / num_codes, math.exp(-sum(f * math.log(f) for f in frequencies))


def test_usage_and_perplexity_match_a_brute_force_count() -> None:
    torch.manual_seed(0)
    # The grids have 1 + 6 + 24 = 31 cells, and the codebook has 9 codes.
    batches = [torch.randint(0, 9, (3, 31)), torch.randint(0, 9, (2, 31))]
    # The counts have two more scales than the codes.
    counts = torch.zeros(5, 9, dtype=torch.long)
    for codes in batches:
        count_codes(counts, codes, GRIDS)
    usage = codebook_usage(counts)
    all_codes = torch.cat(batches)
    start = 0
    for scale, (height, width) in enumerate(GRIDS):
        scale_codes = all_codes[:, start : start + height * width].flatten().tolist()
        assert counts[scale].tolist() == [scale_codes.count(code) for code in range(9)]
        measured = usage["usage"][scale], usage["perplexity"][scale]
        assert measured == pytest.approx(brute_force(scale_codes, 9))
        start += height * width
    # The two scales without codes have no values.
    assert usage["usage"][3:] == usage["perplexity"][3:] == [None, None]


def test_dropped_scales_are_not_counted() -> None:
    # Both images have the code 4 in all 1 + 6 + 24 = 31 cells of `GRIDS`.
    codes = torch.full((2, 31), 4)
    # The code -1 marks the 6 cells of the second scale as dropped.
    codes[:, 1:7] = -1
    counts = torch.zeros(3, 9, dtype=torch.long)
    count_codes(counts, codes, GRIDS)
    # Each of the two images has 1 cell in the first scale and 24 in the third.
    assert counts.sum(1).tolist() == [2, 0, 48]
    # The counted scales use 1 of the 9 codes.
    assert codebook_usage(counts) == {"usage": [1 / 9, None, 1 / 9], "perplexity": [1.0, None, 1.0]}


def test_perplexity_is_the_number_of_equally_frequent_codes() -> None:
    # The rows use three codes, one code and no code. An empty row also has perplexity 1.
    counts = torch.tensor([[0, 7, 7, 0, 7], [0, 5, 0, 0, 0], [0, 0, 0, 0, 0]])
    torch.testing.assert_close(perplexity(counts), torch.tensor([3.0, 1, 1], dtype=torch.double))
