"""The bundled calibration, on random latents with about the spectrum of photographs."""

import itertools
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.nn.functional as F

from nextscale.infra.networks.calibration import parse_calibration, read_calibration
from nextscale.infra.networks.codebook import from_bits, to_bits
from nextscale.infra.networks.latent_codebook import (
    LatentCodebook,
    approximate,
    enlarge_cells,
    reduce_cells,
)
from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.tokenize_offline.correction import Correction, encode
from nextscale.tokenize_offline.latent.calibrate import principal_vectors
from nextscale.tokenize_offline.tokenizers.latent import bundled_calibration

CODEBOOK = LatentCodebook.from_calibration(read_calibration(bundled_calibration(32)))
NETWORK = SimpleNamespace(codebook=CODEBOOK)


def random_features(grid, count=1):
    torch.manual_seed(0)
    size = 2 * grid[0], 2 * grid[1]
    sizes = [(max(size[0] // n, 1), max(size[1] // n, 1)) for n in (1, 2, 4, 8, 16)]
    octaves = (F.interpolate(torch.randn(count, 4, *s), size, mode="bicubic") for s in sizes)
    return F.pixel_unshuffle(0.4 * sum(octaves), 2)


def test_successive_approximation_finds_the_nearest_code():
    torch.manual_seed(0)
    # The 500 rows have correlated dimensions with very different variances.
    rows = torch.randn(500, 4) * torch.tensor([5, 2, 1, 0.1]) @ torch.randn(4, 4)
    vectors = principal_vectors(rows, 8)
    # The reference searches all 2**8 codes, which are the signed sums of the 8 vectors.
    codes = torch.tensor([*itertools.product((-1.0, 1.0), repeat=8)]) @ vectors
    assert from_bits(approximate(rows, vectors)).equal(torch.cdist(rows, codes).argmin(dim=1))


def test_latents_are_enlarged_bicubically_and_reduced_by_least_squares():
    cells = random_features((3, 5))
    rows = cells.flatten(2).mT
    # The grid grows from 3 x 5 to 8 x 11 cells. Each cell has 2 x 2 latents, which gives 16 x 22.
    enlarged = enlarge_cells(rows, (3, 5), (8, 11), 2)
    expected = F.interpolate(F.pixel_shuffle(cells, 2), (16, 22), mode="bicubic")
    torch.testing.assert_close(F.pixel_shuffle(enlarged, 2), expected)
    # Reducing the enlarged cells restores the original cells.
    torch.testing.assert_close(reduce_cells(enlarged, (3, 5), 2), rows)


@pytest.mark.parametrize("level", PAPER.levels)
def test_all_aspect_ratios_are_reconstructed(level):
    # Above level 256, only every tenth schedule is checked.
    for schedule in PAPER.at(level)[:: 1 if level <= 256 else 10]:
        features = random_features(schedule.grids[-1])
        # The rate 0 turns off the noise of self-correction.
        codes = encode(NETWORK, features, schedule.grids, ["a"], Correction(rate=0)).target_codes
        quantized = CODEBOOK.accumulate(torch.from_numpy(codes), schedule.grids)[-1]
        # The error is small compared with the variance of the features, which is about 1.
        assert (quantized - features).square().mean() < 0.03, str(schedule)


def test_later_scales_correct_the_noise_and_codes_do_not_depend_on_other_images():
    schedule = PAPER.nearest(3, 4, 256)
    names = [*"abcdefgh"]
    features = random_features(schedule.grids[-1], len(names))
    last_scale_start = schedule.code_ends[-2]

    # An image gets the same noisy codes alone as in a batch.
    noisy = encode(NETWORK, features, schedule.grids, names, Correction())
    alone = encode(NETWORK, features[5:6], schedule.grids, names[5:6], Correction())
    assert np.array_equal(alone.input_codes[0], noisy.input_codes[5])

    # The noise flips the first of the 32 bits less than half as often as the last.
    flips = noisy.input_codes ^ noisy.target_codes
    flip_rates = to_bits(torch.from_numpy(flips), 32).float().mean(dim=(0, 1))
    assert 0 < flip_rates[0] < flip_rates[-1] / 2

    # The noise of the last scale is left out, because no later scale can correct it.
    flips[:, last_scale_start:] = 0
    plain = encode(NETWORK, features, schedule.grids, names, Correction(rate=0)).target_codes
    corrected, uncorrected = (
        (CODEBOOK.accumulate(torch.from_numpy(codes ^ flips), schedule.grids)[-1] - features).var()
        for codes in (noisy.target_codes, plain)
    )
    # Both values are error variances under the same bit flips. The corrected error is small, and
    # less than a fifth of the error of codes that were chosen without knowing the flips.
    assert corrected < 0.05 * features.var()
    assert corrected < uncorrected / 5


def test_a_model_reads_exactly_what_the_quantizer_has_subtracted():
    grids = PAPER.nearest(1, 3, 256).grids
    residuals = []
    chosen_codes = []
    features = random_features(grids[-1])

    def choose(scale, rows):
        residuals.append(rows[0])
        # Two bits are flipped, so that the chosen codes are not the nearest ones.
        chosen_codes.append(CODEBOOK.nearest_codes([rows], scale, len(grids))[0] ^ 5)
        return chosen_codes[-1]

    last_residual = CODEBOOK.subtract_codes(features, grids, choose)
    codes = torch.cat(chosen_codes, dim=1)[0]
    # For a target image, the input of each scale is the features minus this scale's residual.
    downsampled = torch.cat([CODEBOOK.downsample(features, grid)[0] for grid in grids[1:]])
    [inputs] = CODEBOOK.model_inputs(codes[None], grids, is_target=True)
    torch.testing.assert_close(downsampled - inputs, torch.cat(residuals[1:]), atol=1e-4, rtol=0)
    # A condition image has one input per code, and its last scale is the whole reconstruction.
    [as_condition] = CODEBOOK.model_inputs(codes[None], grids, is_target=False)
    assert len(as_condition) == len(codes)
    expected = (features - last_residual).flatten(2)[0].T
    torch.testing.assert_close(as_condition[-len(expected) :], expected, atol=1e-4, rtol=0)


def test_a_codebook_moves_to_another_device_after_its_use():
    assert CODEBOOK.table.is_cpu
    assert CODEBOOK.to("meta").table.is_meta


def test_a_parsed_calibration_is_serialized_to_the_same_bytes():
    data = bundled_calibration(64).read_bytes()
    assert parse_calibration(data).to_bytes() == data
