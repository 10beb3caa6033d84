"""Sampling from a model whose inputs are the latents of a calibration."""

from dataclasses import replace

import numpy as np
import pytest
import torch
import torch.nn.functional as F

from nextscale.infra.networks.calibration import read_calibration
from nextscale.infra.networks.codebook import from_bits, to_bits
from nextscale.infra.networks.latent_codebook import LatentCodebook, approximate
from nextscale.infra.sequence.layout import Image, Text, Vocabulary, layout
from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.lab.sampling.sampler import Sampling, draw_successive_bits, sample_images
from nextscale.packing.latent_head import bit_logits, bit_parameters
from nextscale.packing.loss import bit_cross_entropy
from nextscale.packing.tensors import sequence_tensors
from nextscale.tokenize_offline.tokenizers.latent import bundled_calibration
from nextscale.trainer.model import Decoder
from tests.trainer.conftest import TINY

CALIBRATION = read_calibration(bundled_calibration(32))


@torch.inference_mode()
def test_sampling_and_training_give_codes_the_same_probabilities(cached_logits):
    torch.manual_seed(0)
    latents = LatentCodebook.from_calibration(CALIBRATION)
    # The vocabulary has codes of 32 bits and 9 text ids.
    vocabulary = Vocabulary(2**32, 9, True)
    model = Decoder(replace(TINY, init_std=0.3), vocabulary, 16, latents=latents).eval()
    input_schedule = PAPER.nearest(1, 1, 64)
    schedule = PAPER.nearest(2, 3, 128)
    input_codes = np.random.default_rng(0).integers(2**32, size=input_schedule.num_codes)
    prompt = [
        Image(input_schedule, input_codes, input_codes, "condition", loss=False),
        Text(np.arange(3)),
    ]

    # Sample an image, and compute the training loss of its codes.
    [codes] = sample_images(model, [prompt], schedule, Sampling(guidance=1))
    sequence = layout([[*prompt, Image(schedule, codes, codes)]], vocabulary)
    expected = model(sequence_tensors(sequence, 0.0)).cross_entropy[-len(codes) :]
    # Each scale is sampled in 32 draws, one for each bit of its codes.
    by_scale = [torch.stack(cached_logits[n : n + 32], 1) for n in range(0, len(cached_logits), 32)]
    bits = to_bits(torch.from_numpy(codes), 32).long()
    sampled_cross_entropy = F.cross_entropy(torch.cat(by_scale).mT, bits, reduction="none").sum(
        dim=1
    )
    torch.testing.assert_close(sampled_cross_entropy, expected, atol=1e-2, rtol=1e-3)


@pytest.mark.parametrize(
    ("is_latent", "temperature", "guidance"), [(True, (1.5, 1.5, 0.6), (1, 3)), (False, 0.6, 3)]
)
def test_defaults_depend_on_the_tokenizer_and_each_scale_has_its_own_temperature(
    is_latent, temperature, guidance
):
    torch.manual_seed(0)
    latents = LatentCodebook.from_calibration(CALIBRATION) if is_latent else None
    model = Decoder(replace(TINY, init_std=0.3), Vocabulary(2**32, 9, True), 16, latents=latents)
    schedule = PAPER.nearest(1, 1, 64)

    def sample(**settings):
        return sample_images(model, [[Text(np.arange(3))]], schedule, Sampling(**settings))[0]

    # The parameters of this test are the expected defaults.
    assert np.array_equal(sample(), sample(temperature=temperature, guidance=guidance))
    # Only the first two scales have temperature 0, so only they match greedy sampling.
    is_greedy = sample(temperature=(0, 0, 100)) == sample(temperature=0)
    assert np.flatnonzero(is_greedy).tolist() == list(range(schedule.code_ends[1]))


def test_codes_are_drawn_with_the_probabilities_of_the_loss():
    vectors = torch.tensor([[[2.0, 0], [0, 1.5], [1, 0], [0.5, 0]]])
    # The head's output is a residual with 2 dimensions, followed by 4 log precisions.
    parameters = bit_parameters(torch.tensor([[0.2, -0.3, 1, 0, 0.5, -1]]), vectors)
    # Four vectors give four bits, and thus 16 codes.
    codes = torch.arange(16)
    logits = bit_logits(parameters, vectors, to_bits(codes, 4))
    probabilities = (-bit_cross_entropy(logits, codes, torch.ones(16)).cross_entropy).exp()
    assert float(probabilities.sum()) == pytest.approx(1)
    repeated_parameters = parameters.expand(40_000, -1, -1)
    generator = torch.Generator().manual_seed(0)
    drawn_codes = draw_successive_bits(
        vectors, repeated_parameters, Sampling(temperature=1), [generator]
    )
    shares = torch.bincount(drawn_codes, minlength=16) / len(drawn_codes)
    # The tolerance allows for the sampling error of 40,000 draws.
    torch.testing.assert_close(shares, probabilities, atol=0.01, rtol=0)


def test_at_temperature_0_a_predicted_residual_gets_the_code_of_the_tokenizer():
    torch.manual_seed(0)
    # Take the 32 bit vectors of scale 5 at the level with 12 scales.
    vectors = torch.tensor(CALIBRATION.vectors[12][None, 5])
    residuals = torch.randn(50, 16) / 4
    # The head outputs residuals in units of the mean vector length, and 32 log precisions.
    outputs = torch.cat([residuals / vectors.norm(dim=2).mean(), torch.randn(50, 32)], dim=1)
    parameters = bit_parameters(outputs, vectors)
    greedy = Sampling(temperature=0)
    drawn_codes = draw_successive_bits(vectors, parameters, greedy, [torch.Generator()])
    assert drawn_codes.equal(from_bits(approximate(residuals, vectors[0])))
