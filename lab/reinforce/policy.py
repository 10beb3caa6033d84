"""The objective of GRPO over visual codes (paper section 3.2.5, equations 4 and 5).

The probability ratio and the KL divergence are computed per code, as in GRPO for text. Equation 5
uses the ratio of a whole scale, but this product over its codes would almost always be clipped.
"""

from typing import NamedTuple

import torch
from torch import Tensor

_MIN_RELATIVE_DEVIATION = 1e-6  # Rewards that differ by less than this count as equal.


class CodeLoss(NamedTuple):
    """The loss of each code, and two detached metrics. All are [images, codes]."""

    loss: Tensor
    divergence: Tensor  # An estimate of the KL divergence from the reference model, in nats.
    is_clipped: Tensor  # Whether clipping has removed the gradient of the probability ratio.


def normalise_rewards(rewards: Tensor) -> Tensor:
    """Standardise the rewards [G] of one prompt's images to advantages. Equal rewards give 0."""
    centred = rewards - rewards.mean()
    deviation = centred.square().mean().sqrt()
    rewards_differ = deviation > _MIN_RELATIVE_DEVIATION * rewards.abs().max()
    return torch.where(rewards_differ, centred / deviation, 0.0)


def code_loss(
    current: Tensor,
    old: Tensor,
    reference: Tensor,
    advantages: Tensor,
    clip: float,
    kl_weight: float,
) -> CodeLoss:
    """Return GRPO's clipped loss with a KL penalty, for N sampled codes in each of B images.

    The KL divergence uses the estimator of the GRPO paper (arXiv 2402.03300, equation 4).

    Args:
        current: [B, N], the codes' log-probabilities under the policy that is being trained.
        old: [B, N], their log-probabilities under the policy that sampled them.
        reference: [B, N], their log-probabilities under the reference model.
        advantages: [B, N or 1], which are 0 for codes without a reward.
        clip: The probability ratio is clipped to [1 - clip, 1 + clip].
        kl_weight: The weight of the KL penalty.
    """
    ratio = (current - old).exp()
    clipped_ratio = ratio.clamp(1 - clip, 1 + clip)
    unclipped = ratio * advantages
    clipped = clipped_ratio * advantages

    difference = reference - current
    divergence = difference.exp() - difference - 1
    loss = kl_weight * divergence - torch.minimum(unclipped, clipped)
    return CodeLoss(loss, divergence.detach(), (clipped < unclipped).detach())


def cross_entropy_weights(
    current: Tensor,
    old: Tensor,
    reference: Tensor,
    advantages: Tensor,
    code_weights: Tensor,
    clip: float,
    kl_weight: float,
) -> tuple[Tensor, CodeLoss]:
    """Express the GRPO objective as a weighted cross-entropy that has the same gradient.

    This lets the decoder use its fused loss, which needs known weights but never stores all logits.
    The objective is the weighted mean of `code_loss`.

    Args:
        current: [B, N], the codes' log-probabilities under the policy that is being trained.
        old: [B, N], their log-probabilities under the policy that sampled them.
        reference: [B, N], their log-probabilities under the reference model.
        advantages: [B, N or 1], which are 0 for codes without a reward.
        code_weights: [B, N], the weight of each code in the objective's mean.
        clip: The probability ratio is clipped to [1 - clip, 1 + clip].
        kl_weight: The weight of the KL penalty.

    Returns:
        The cross-entropy weights [B, N], and the detached result of `code_loss`.
    """
    with torch.enable_grad():
        current = current.detach().requires_grad_()
        result = code_loss(current, old, reference, advantages, clip, kl_weight)
        objective = (code_weights * result.loss).sum() / code_weights.sum()
        [gradient] = torch.autograd.grad(objective, current)
    # The sign flips, because the cross-entropy is the negative log-probability.
    return -gradient, result._replace(loss=result.loss.detach())
