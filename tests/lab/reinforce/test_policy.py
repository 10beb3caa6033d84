"""The objective and its gradient equal a computation with loops and the whole image."""

import math
from dataclasses import replace

import numpy as np
import pytest
import torch

from nextscale.infra.sequence.layout import Image, Text, layout
from nextscale.lab.reinforce.policy import cross_entropy_weights, normalise_rewards
from nextscale.lab.sampling.sampler import Sampling, image_documents, sample_images
from nextscale.packing.tensors import scale_weights, sequence_tensors
from tests.schedules import first_scales

PROMPT = [Text(np.array([3, 1, 4]), loss=False)]
SCHEDULE = first_scales(7, 5)
TRAINED = 3
CLIP = 0.2
KL_WEIGHT = 0.3


def whole_log_probabilities(model, codes):
    """[N] of the image's codes, in a forward pass over all of its scales."""
    sequence = layout([[*PROMPT, Image(SCHEDULE, codes, codes)]], model.vocabulary)
    start = sequence.images[0].start
    logits = model.logits(sequence_tensors(sequence, 0.9))
    logits = logits[start : start + len(codes), model.vocabulary.first_code :]
    return logits.log_softmax(-1).gather(1, torch.tensor(codes, dtype=torch.int64)[:, None])[:, 0]


def objective_by_loops(model, images, rewards, old, reference):
    grids = SCHEDULE.grids[:TRAINED]
    weights = np.repeat(scale_weights(grids, 0.9), [height * width for height, width in grids])
    mean = sum(rewards) / len(rewards)
    deviation = math.sqrt(sum((r - mean) ** 2 for r in rewards) / len(rewards))
    total = 0.0
    clipped = 0
    for image, codes in enumerate(images):
        advantage = (rewards[image] - mean) / deviation
        current = whole_log_probabilities(model, codes)
        for i, weight in enumerate(weights):
            ratio = torch.exp(current[i] - old[image][i])
            bounded = min(max(ratio.item(), 1 - CLIP), 1 + CLIP)
            gain = ratio * advantage
            if bounded != ratio.item() and bounded * advantage < gain.item():
                gain = bounded * advantage
                clipped = clipped + 1
            apart = reference[image][i] - current[i]
            divergence = torch.exp(apart) - apart - 1
            total = total + weight * (KL_WEIGHT * divergence - gain)
    return total / (len(images) * len(weights)), clipped


def test_the_loss_and_its_gradient_match_a_reference_with_loops(model):
    torch.manual_seed(1)
    images = sample_images(
        model, [PROMPT] * 4, SCHEDULE, Sampling(seed=5, guidance=1, temperature=1)
    )
    rewards = [0.3, -1.0, 2.0, 0.4]
    with torch.no_grad():
        log_probabilities = torch.stack([whole_log_probabilities(model, codes) for codes in images])
    end = SCHEDULE.code_ends[TRAINED - 1]
    # Noise imitates the old and the reference policy, so that some ratios are clipped.
    old, reference = (log_probabilities[:, :end] + 0.2 * torch.randn(4, end) for _ in range(2))

    # Compute the reference.
    expected, num_clipped = objective_by_loops(model, images, rewards, old, reference)
    parameters = [p for name, p in model.named_parameters() if name != "embed_tokens.weight"]
    gradients = torch.autograd.grad(expected, parameters)

    # Compute the same objective as weights of the cross-entropy, on the trained scales only.
    vocabulary = model.vocabulary
    sequence = image_documents([PROMPT] * 4, SCHEDULE, images[:, :end], vocabulary)
    pack = sequence_tensors(sequence, 0.9).without_text_targets()
    with torch.no_grad():
        current = -model(pack, vocabulary.first_code).cross_entropy.view(4, end)
    torch.testing.assert_close(current, log_probabilities[:, :end], atol=1e-5, rtol=1e-5)
    weights, parts = cross_entropy_weights(
        current,
        old,
        reference,
        normalise_rewards(torch.tensor(rewards))[:, None],
        pack.weights.view(4, end),
        CLIP,
        KL_WEIGHT,
    )
    objective = float((parts.loss * pack.weights.view(4, end)).sum() / pack.weights.sum())
    assert objective == pytest.approx(expected.item(), abs=1e-5)
    # Several ratios must be clipped, or the test would not cover clipping.
    assert int(parts.is_clipped.sum()) == num_clipped > 3

    # The weighted cross-entropy has the gradient of the reference.
    loss = model(replace(pack, weights=weights.flatten()), vocabulary.first_code).loss
    for gradient, expected_gradient in zip(
        torch.autograd.grad(loss, parameters), gradients, strict=True
    ):
        torch.testing.assert_close(gradient, expected_gradient, atol=1e-5, rtol=1e-4)


def test_equal_rewards_have_no_advantage():
    assert normalise_rewards(torch.full((5,), 0.1)).tolist() == [0.0] * 5
    # Different rewards are standardised, here with the mean 2 and the standard deviation 1.
    assert normalise_rewards(torch.tensor([1.0, 3.0])).tolist() == [-1.0, 1.0]
