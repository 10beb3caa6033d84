import copy

import pytest
import torch
import torch.nn.functional as F

from nextscale.infra.sequence.paper_schedules import nearest_row
from nextscale.lab.tokenizer_training.codebook_fit import fit_codebooks, restart_unused_codes
from nextscale.tokenize_offline.model.quantizer import Quantizer

GRIDS = nearest_row(1, 1).grids[:12]


def test_fitting_lowers_the_error_and_sets_the_magnitude_of_each_scale() -> None:
    torch.manual_seed(0)
    # The quantizer has 128 codes, with 3 semantic and 5 pixel dimensions.
    quantizer = Quantizer(128, 3, 5)
    generator = torch.Generator().manual_seed(0)
    latents = [(torch.randn(4, 8, 16, 16) * 3, GRIDS) for _ in range(2)]
    errors = fit_codebooks(quantizer, latents, rounds=6, generator=generator)
    assert errors[-1] < 0.9 * errors[0]
    magnitudes = quantizer.log_magnitude.detach().exp()
    assert (magnitudes[11] > 0).all()
    # The 6 scales without data get the magnitudes of the last of the 12 fitted scales.
    assert torch.equal(magnitudes[12:], magnitudes[11:12].expand(6, -1))


def test_fitting_is_deterministic() -> None:
    codebooks = []
    for _ in range(2):
        torch.manual_seed(0)
        quantizer = Quantizer(32, 3, 5)
        generator = torch.Generator().manual_seed(0)
        fit_codebooks(quantizer, [(torch.randn(2, 8, 16, 16), GRIDS)], 3, generator)
        codebooks.append(quantizer.pixel.detach())
    assert torch.equal(*codebooks)


def test_unused_codes_are_restarted_near_the_residuals() -> None:
    torch.manual_seed(0)
    quantizer = Quantizer(16, 3, 5)
    generator = torch.Generator().manual_seed(0)
    # Code 4 is moved far away from all residuals.
    with torch.no_grad():
        quantizer.pixel[4] = 1_000.0
    used = torch.ones(16, dtype=torch.bool)
    before = quantizer.pixel.detach().clone()
    latents = (torch.randn(1, 8, 16, 16), GRIDS)
    # The function returns the number of restarted codes.
    assert restart_unused_codes(quantizer, used, latents, generator) == 0
    used[4] = False
    assert restart_unused_codes(quantizer, used, latents, generator) == 1
    # Code 4 has returned from 1,000 to the range of the standard normal features.
    assert quantizer.pixel[4].abs().max() < 10
    assert torch.equal(quantizer.pixel[:4], before[:4])


def test_restarted_codes_differ_from_each_other() -> None:
    torch.manual_seed(0)
    quantizer = Quantizer(300, 3, 5)
    generator = torch.Generator().manual_seed(0)
    latents = (torch.randn(2, 8, 16, 16), GRIDS)
    # All 300 codes are marked as unused, so all are restarted.
    assert (
        restart_unused_codes(quantizer, torch.zeros(300, dtype=torch.bool), latents, generator)
        == 300
    )
    # No residual is used twice while unused residuals remain.
    assert len({tuple(row) for row in quantizer.pixel.tolist()}) == 300


def test_restarting_does_not_depend_on_the_global_seed() -> None:
    torch.manual_seed(0)
    original = Quantizer(64, 3, 5)
    latents = (torch.randn(2, 8, 16, 16), GRIDS)
    # Every third code is unused.
    used = torch.arange(64) % 3 > 0
    first = copy.deepcopy(original)
    second = copy.deepcopy(original)
    for number, quantizer in enumerate((first, second)):
        torch.manual_seed(number)
        restart_unused_codes(quantizer, used, latents, torch.Generator().manual_seed(5))
    assert torch.equal(first.pixel, second.pixel)
    assert torch.equal(first.semantic, second.semantic)
    assert torch.equal(first.pixel[used], original.pixel[used])
    assert not torch.equal(first.pixel[~used], original.pixel[~used])


@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU")
def test_fitting_and_restarting_on_a_gpu_match_the_cpu() -> None:
    torch.manual_seed(0)
    on_cpu = Quantizer(64, 3, 5)
    features = torch.randn(2, 8, 16, 16)
    on_gpu = copy.deepcopy(on_cpu).cuda()
    errors = []
    for quantizer, latent in ((on_cpu, features), (on_gpu, features.cuda())):
        generator = torch.Generator().manual_seed(0)
        errors.append(fit_codebooks(quantizer, [(latent, GRIDS)], 3, generator))
        # The 10 codes from 0 to 9 are unused.
        used = torch.arange(64, device=latent.device) > 9
        assert restart_unused_codes(quantizer, used, (latent, GRIDS), generator) == 10
    assert errors[0] == pytest.approx(errors[1], rel=1e-2)


def test_fitting_keeps_the_best_codes_if_the_error_rises_again() -> None:
    generator = torch.Generator().manual_seed(0)
    coarse = torch.randn((4, 8, 3, 3), generator=generator)
    smooth = F.interpolate(coarse, size=GRIDS[-1], mode="bicubic")
    quantizer = Quantizer(64, 4, 4)
    errors = fit_codebooks(quantizer, [(smooth, GRIDS)], 12, generator)
    # Quantize the features with the codes that the fit has kept.
    residual = quantizer.codebook.subtract_codes(
        smooth, GRIDS, lambda scale, rows: quantizer.nearest(rows, scale)[0][..., 0]
    )
    # The error is measured before the first round and after each of the 12 rounds.
    assert len(errors) == 13
    assert float(residual.square().mean()) == pytest.approx(min(errors))
    # The test would prove nothing if the last round were the best.
    assert errors[-1] > min(errors)
