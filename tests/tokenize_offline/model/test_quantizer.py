import copy

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from hypothesis import given, settings
from hypothesis import strategies as st

from nextscale.infra.networks.codebook import exact_float32
from nextscale.infra.sequence.paper_schedules import nearest_row
from nextscale.lab.tokenizer_training.images import NamedImage, resize_to_schedule
from nextscale.tokenize_offline.codes import to_unit
from nextscale.tokenize_offline.model.quantizer import Quantizer
from nextscale.tokenize_offline.model.tokenizer import Tokenizer
from nextscale.tokenize_offline.search import _topk_indices, stable_topk

GRIDS = nearest_row(3, 4).grids[:12]


# The rounding of float32 may change this share of the codes.
MOST_DIFFERENT = 1e-3
# Two codes are nearly tied if their squared distances (from 0 to 12) differ by less than this.
NEAR_TIE = 5e-6


def quantizer(num_codes: int = 64, **settings: float) -> Quantizer:
    torch.manual_seed(0)
    return Quantizer(num_codes, 4, 6, **settings)


def latents(batch: int = 2) -> torch.Tensor:
    generator = torch.Generator().manual_seed(1)
    return torch.randn(batch, 10, *GRIDS[-1], generator=generator)


def test_the_nearest_code_minimises_the_weighted_distance_of_both_branches() -> None:
    q = quantizer(pixel_weight=3.0)
    rows = torch.randn(1, 50, 10)
    # With k=64, the result contains all 64 codes, from the nearest to the farthest.
    index, distance = q.nearest(rows, scale=2, k=64)

    # The quantizer appends a constant 1 to each vector, and normalises it to length 1.
    def unit(x: torch.Tensor) -> torch.Tensor:
        return F.normalize(F.pad(x, (0, 1), value=1.0), dim=-1)

    # The first 4 of the 10 channels are the semantic branch, and the others the pixel branch.
    semantic = torch.cdist(unit(rows[0, :, :4]), unit(q.semantic)) ** 2
    pixel = torch.cdist(unit(rows[0, :, 4:]), unit(q.pixel)) ** 2
    expected, order = (semantic + 3 * pixel).sort(dim=1)
    torch.testing.assert_close(distance[0], expected, atol=1e-4, rtol=1e-4)
    assert torch.equal(index[0, :, 0], order[:, 0])


@pytest.mark.parametrize("k", [1, 3, 4])
def test_ties_go_to_the_lowest_index(k: int) -> None:
    q = quantizer(num_codes=8)
    with torch.no_grad():  # Codes 1, 3, 5 and 7 become equal, and are the nearest.
        q.semantic[1::2] = q.semantic[1].clone()
        q.pixel[1::2] = q.pixel[1].clone()
    # The only query equals code 1. `nearest` returns the indices and the distances at scale 0.
    rows = torch.cat([q.semantic[1], q.pixel[1]])[None, None].detach()
    assert q.nearest(rows, 0, k)[0].flatten().tolist() == [1, 3, 5, 7][:k]


def test_a_memory_limit_does_not_change_the_codes() -> None:
    q = quantizer()
    features = latents()
    codes = q.encode(features, GRIDS)
    # The limit fits the float32 distances to 64 codes for 2 images with 3 rows each.
    q.memory_bytes = 4 * 64 * 2 * 3
    assert torch.equal(q.encode(features, GRIDS), codes)


@pytest.mark.parametrize("num_codes", [4_096, 5_000])
def test_codes_depend_on_neither_batch_nor_chunks_nor_threads(num_codes: int) -> None:
    q = quantizer(num_codes)
    grids = nearest_row(2, 3).grids[:14]
    features = torch.randn(3, 10, *grids[-1], generator=torch.Generator().manual_seed(2))
    codes = q.encode(features, grids)
    rows = features.flatten(2).mT
    # These are the indices and distances of the 8 nearest codes at the last scale, number 13.
    nearest_eight = q.nearest(rows, 13, 8)

    # Images that are encoded one by one get the codes of the batch.
    separate_codes = torch.cat(
        [q.encode(image_features[None], grids) for image_features in features]
    )
    assert torch.equal(separate_codes, codes)
    # Even the distances are equal bit for bit.
    assert torch.equal(q.nearest(rows[1:2], 13, 8)[1], nearest_eight[1][1:2])

    # The size of the chunks changes no code. A distance takes 4 bytes.
    for rows_per_chunk in (1, 7, 100_000):
        q.memory_bytes = 4 * num_codes * rows_per_chunk
        assert torch.equal(q.encode(features, grids), codes)
        index, distance = q.nearest(rows, 13, 8)
        assert torch.equal(index, nearest_eight[0])
        torch.testing.assert_close(distance, nearest_eight[1], atol=NEAR_TIE, rtol=0)

    # The number of threads changes no code.
    previous_threads = torch.get_num_threads()
    torch.set_num_threads(2)
    try:
        assert torch.equal(q.encode(features, grids), codes)
    finally:
        torch.set_num_threads(previous_threads)


def float64_distances(q: Quantizer, rows: torch.Tensor, scale: int) -> torch.Tensor:
    """Return the squared distances [n, V] of the rows [n, D] to all codes."""
    unit = q.log_magnitude[scale].double().exp()
    total = torch.zeros(len(rows), q.num_codes, dtype=torch.float64)
    branches = rows.double().cpu().split(list(q.dims), dim=1)  # type: ignore[no-untyped-call]
    for branch, (table, weight) in enumerate(((q.semantic, 1.0), (q.pixel, q.pixel_weight))):
        points = F.normalize(F.pad(branches[branch] / unit[branch], (0, 1), value=1.0), dim=1)
        codes = F.normalize(F.pad(table.double(), (0, 1), value=1.0), dim=1)
        total += weight * (2 - 2 * points @ codes.mT)
    return total


def check_near_ties(distances: torch.Tensor, codes: torch.Tensor) -> int:
    """Count the codes [n] that are not the nearest in float64. Each must be a near tie."""
    min_distance, nearest_code = distances.min(dim=1)
    gap = distances.gather(1, codes[:, None])[:, 0] - min_distance
    assert gap.max() < NEAR_TIE
    return int((codes != nearest_code).sum())


@torch.inference_mode()
def test_float32_changes_a_code_at_near_ties_only(
    tokenizer: Tokenizer, sample_images: list[NamedImage]
) -> None:
    q = tokenizer.quantizer
    different = 0
    total = 0

    def choose(scale: int, rows: torch.Tensor) -> torch.Tensor:
        nonlocal different, total
        codes = q.nearest(rows, scale)[0][..., 0]
        # This counts the codes that differ from a search in float64, and asserts that each is a
        # near tie.
        different += check_near_ties(float64_distances(q, rows[0], scale), codes[0])
        total += codes.numel()
        return codes

    for photo, level in zip(sample_images, (256, 256, 256, 256, 512), strict=True):
        schedule, rgb = resize_to_schedule(photo, level)
        grids = schedule.grids
        q.codebook.subtract_codes(tokenizer.encode(to_unit([rgb])), grids, choose)
    # Enough codes were compared to measure the small share `MOST_DIFFERENT`.
    assert total > 5_000
    assert different <= MOST_DIFFERENT * total


@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU")
@torch.inference_mode()
def test_a_gpu_chooses_other_codes_at_near_ties_only(
    tokenizer: Tokenizer, sample_images: list[NamedImage]
) -> None:
    """Both devices get the same residuals, because one different code changes later scales."""
    q = tokenizer.quantizer
    gpu_quantizer = copy.deepcopy(tokenizer.quantizer).cuda()
    different = 0
    total = 0

    def choose(scale: int, rows: torch.Tensor) -> torch.Tensor:
        nonlocal different, total
        codes = q.nearest(rows, scale)[0][..., 0]
        with exact_float32(torch.device("cuda")):
            gpu_codes = gpu_quantizer.nearest(rows.cuda(), scale)[0][..., 0].cpu()
        check_near_ties(float64_distances(q, rows[0], scale), gpu_codes[0])
        different += int((codes != gpu_codes).sum())
        total += codes.numel()
        return codes

    for photo in sample_images:
        schedule, rgb = resize_to_schedule(photo, 256)
        q.codebook.subtract_codes(tokenizer.encode(to_unit([rgb])), schedule.grids, choose)
    assert different <= MOST_DIFFERENT * total


@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU")
def test_training_on_a_gpu_gives_the_losses_of_the_cpu() -> None:
    q = quantizer()
    features = latents()
    # Every second of the 12 scales is dropped.
    keep_scales = [True, False] * 6
    cpu_result = q(features, GRIDS, keep_scales)
    gpu_result = q.cuda()(features.cuda(), GRIDS, keep_scales)
    torch.testing.assert_close(gpu_result.commit_loss.cpu(), cpu_result.commit_loss)
    torch.testing.assert_close(gpu_result.codebook_loss.cpu(), cpu_result.codebook_loss)
    assert (gpu_result.codes.cpu() == cpu_result.codes).double().mean() > 0.99


def test_codes_do_not_depend_on_autocast_or_matmul_precision() -> None:
    q = quantizer()
    features = latents()
    codes = q.encode(features, GRIDS)
    torch.set_float32_matmul_precision("medium")
    try:
        with torch.autocast("cpu", torch.bfloat16):
            assert torch.equal(q.encode(features, GRIDS), codes)
        assert torch.get_float32_matmul_precision() == "medium"
    finally:
        torch.set_float32_matmul_precision("highest")


def test_decoding_returns_the_features_minus_the_final_residual() -> None:
    q = quantizer()
    features = latents()
    # At each scale, the callback chooses the index of the nearest code.
    residual = q.codebook.subtract_codes(
        features, GRIDS, lambda scale, rows: q.nearest(rows, scale)[0][..., 0]
    )
    decoded = q.decode(q.encode(features, GRIDS), GRIDS)
    torch.testing.assert_close(features - residual, decoded, atol=1e-5, rtol=1e-5)

    # Encoding and decoding again gives exactly the same result.
    assert torch.equal(q.decode(q.encode(features, GRIDS), GRIDS), decoded)


def test_the_codes_of_a_scale_decode_alike_at_every_level() -> None:
    q = quantizer()
    with torch.no_grad():
        # Each of the 18 scales gets different magnitudes for its two branches.
        q.log_magnitude.copy_(-torch.arange(36.0).view(18, 2) / 36)
    square = nearest_row(1, 1)
    # The codes are arbitrary, and cycle through the 64 entries of the codebook.
    codes = torch.arange(square.at(256).num_codes)[None] % 64
    features_256 = q.decode(codes, square.grids[:12])
    padded_codes = F.pad(codes, (0, square.at(1024).num_codes - codes.shape[1]))
    # The 12 scales of level 256 are a prefix of the schedule of level 1024.
    features_1024 = q.decode(padded_codes, square.grids, num_scales=12)
    assert features_1024.shape[2:] == (64, 64)
    means = F.interpolate(features_1024, size=(16, 16), mode="area")
    # Both interpolate the same cells, and differ only by the overshoot of the bicubic kernel.
    assert F.cosine_similarity(means.flatten(), features_256.flatten(), dim=0) > 0.9

    # At every output size, a scale is the bicubic interpolation of the same cells.
    for scale, (height, width) in enumerate(square.grids[:12]):
        scale_codes = torch.arange(height * width)[None] % 64
        cells = q.codebook.embed(scale_codes, scale).mT.reshape(1, 10, height, width)
        for size in ((16, 16), (32, 32), (64, 64)):
            field = q.codebook.upsample(scale_codes, scale, (*square.grids[: scale + 1], size))
            upsampled = (
                F.interpolate(cells, size, mode="bicubic") if size != (height, width) else cells
            )
            assert torch.equal(field, upsampled)

    # The single code of the first scale fills the whole grid.
    single_code = torch.tensor([[5]])
    field = q.codebook.upsample(single_code, 0, ((1, 1), (8, 8)))
    torch.testing.assert_close(field[0, :, 3, 3], q.codebook.embed(single_code, 0)[0, 0])


def test_training_passes_gradients_straight_through_and_trains_both_codebooks() -> None:
    q = quantizer()
    features = latents().requires_grad_()
    result = q(features, GRIDS)
    torch.testing.assert_close(result.features, q.decode(result.codes, GRIDS), atol=1e-5, rtol=1e-5)

    # The quantization has the gradient of the identity.
    (gradient,) = torch.autograd.grad(result.features.sum(), features, retain_graph=True)
    assert torch.equal(gradient, torch.ones_like(features))

    # The codebook loss trains the quantizer's parameters, but not the features.
    torch.autograd.backward(result.codebook_loss)
    assert all(p.grad is not None and p.grad.any() for p in (q.semantic, q.pixel, q.log_magnitude))
    assert features.grad is None


def test_encoding_equals_the_training_pass_without_dropout() -> None:
    q = quantizer()
    features = latents()
    result = q(features, GRIDS)
    assert torch.equal(result.codes, q.encode(features, GRIDS))


def test_dropped_scales_have_no_codes() -> None:
    q = quantizer()
    keep = [scale % 2 == 0 for scale in range(12)]
    codes = q(latents(), GRIDS, keep).codes
    sizes = [height * width for height, width in GRIDS]
    for scale_codes, is_kept in zip(codes.split(sizes, dim=1), keep, strict=True):
        # A negative value marks a missing code.
        assert bool((scale_codes >= 0).all()) is is_kept


def test_error_falls_with_every_scale(
    tokenizer: Tokenizer, sample_images: list[NamedImage]
) -> None:
    error_by_scale = torch.zeros(12)
    for photo in sample_images:
        schedule, rgb = resize_to_schedule(photo, 256)
        grids = schedule.grids
        with torch.inference_mode():
            features = tokenizer.encode(to_unit([rgb]))
            codes = tokenizer.quantizer.encode(features, grids)
            for scale in range(12):
                decoded = tokenizer.quantizer.decode(codes, grids, scale + 1)
                error_by_scale[scale] += F.mse_loss(decoded, features)
    assert (error_by_scale.diff() < 0).all()


@settings(max_examples=60, deadline=None)
@given(st.integers(1, 300), st.integers(1, 12), st.integers(1, 6), st.integers(0, 2**32 - 1))
def test_stable_topk_equals_a_full_stable_sort(
    width: int, k: int, distinct: int, seed: int
) -> None:
    """Few distinct values cause ties inside blocks, between blocks, and at the k-th position."""
    rng = np.random.default_rng(seed)
    values = torch.from_numpy(rng.integers(-distinct, distinct + 1, (2, 3, width)) / 3.0).float()
    top_values, top_indices = stable_topk(values, min(k, width))
    expected, order = values.sort(dim=-1, descending=True, stable=True)
    assert torch.equal(top_values, expected[..., : top_values.shape[-1]])
    assert torch.equal(top_indices, order[..., : top_values.shape[-1]])
    # GPUs use this implementation.
    assert torch.equal(_topk_indices(values, min(k, width)), top_indices)


@pytest.mark.parametrize("k", [1, 3])
def test_stable_topk_treats_zeros_of_both_signs_as_equal(k: int) -> None:
    values = torch.tensor([[-1.0, -0.0, 0.0, -0.0]])
    # `stable_topk` returns values and indices. The three zeros are tied, so they keep their order.
    assert stable_topk(values, k)[1].tolist() == [[1, 2, 3][:k]]


def test_stable_topk_orders_infinity_and_the_smallest_float() -> None:
    values = torch.full((1, 70), torch.finfo(torch.float32).min)
    values[0, 66] = torch.inf
    values[0, 69] = 0
    # The indices are those of infinity, of 0, and of the first two of the tied smallest values.
    assert stable_topk(values, 4)[1].tolist() == [[66, 69, 0, 1]]
