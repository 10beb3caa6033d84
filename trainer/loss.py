"""The loss: weighted cross-entropy over text and codes, without storing all logits.

The forward pass computes logits and gradients in chunks of positions. This is possible because the
weights (equation 2) are known before. All logits of T = 20,480 positions and V = 168,450 ids would
need 13.8 GB in fp32.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.autograd.function import once_differentiable
from torch.nn import functional as F

from nextscale.infra.networks.codebook import to_bits
from nextscale.infra.sequence.schedules import Grid

_CPU_CHUNK_LOGITS = 1 << 19  # 2 MiB, which stay in the cache of a core
# Of a GPU's memory. A logit takes 6 bytes, so that a chunk takes 5%. Smaller chunks are slow,
# because each one reads and writes the whole gradient of the head.
_BYTES_PER_CHUNK_LOGIT = 120
_MIN_ROWS = 128
# Tensor cores are fastest if all sizes are multiples of this (NVIDIA's guide "Matrix
# Multiplication Background", section 2.1).
_ALIGNMENT = 64


class TokenLoss(NamedTuple):
    """The loss of a pack, and two values per position without a gradient."""

    loss: Tensor  # sum of weight x cross-entropy
    cross_entropy: Tensor  # [N] nats
    correct: Tensor  # [N] whether the target has the largest logit; or the share of such bits


def scale_weights(grids: Sequence[Grid], alpha: float) -> NDArray[np.float64]:
    """Return [K] weights of the codes by scale: (h w)^-alpha, with a mean of 1 over the image.

    Paper section 2.2, equation 2. The weights of an image have the same sum for every ``alpha``.
    """
    areas = np.array([h * w for h, w in grids], np.float64)
    weights = areas**-alpha
    return weights * (areas.sum() / (weights * areas).sum())


def bit_cross_entropy(logits: Tensor, codes: Tensor, weights: Tensor) -> TokenLoss:
    """Return the weighted cross-entropy of codes [N], whose bits have independent logits [N, bits].

    This is the infinite-vocabulary classifier of Infinity (arXiv:2412.04431, section 3.3).
    """
    bits = to_bits(codes, logits.shape[1])
    of_bits = F.binary_cross_entropy_with_logits(logits.float(), bits.float(), reduction="none")
    cross_entropy, correct = of_bits.sum(dim=1), ((logits > 0) == bits).float().mean(dim=1)
    return TokenLoss((weights * cross_entropy).sum(), cross_entropy.detach(), correct)


def fused_linear_cross_entropy(
    hidden: Tensor, head: Tensor, targets: Tensor, weights: Tensor, chunk_rows: int | None = None
) -> TokenLoss:
    """Return the weighted cross-entropy of ``hidden @ head.T``, with gradients for both.

    ``hidden`` [N, H], ``head`` [V, H], ``targets`` [N] ids, ``weights`` [N] fp32. The softmax and
    the sums are always computed in fp32.
    """
    if not torch.is_grad_enabled():  # a Function cannot see this
        hidden, head = hidden.detach(), head.detach()
    num_ids, num_logits = len(head), _CPU_CHUNK_LOGITS
    if not hidden.is_cpu:
        memory = torch.cuda.get_device_properties(hidden.device).total_memory
        num_logits = memory // _BYTES_PER_CHUNK_LOGIT
        head = F.pad(head, (0, 0, 0, -num_ids % _ALIGNMENT))
    rows = chunk_rows or max(_MIN_ROWS, num_logits // len(head) // _ALIGNMENT * _ALIGNMENT)
    return TokenLoss(*_FusedLinearCrossEntropy.apply(hidden, head, targets, weights, rows, num_ids))


class _FusedLinearCrossEntropy(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any,
        hidden: Tensor,
        head: Tensor,
        targets: Tensor,
        weights: Tensor,
        rows: int,
        num_ids: int,  # later rows of the head are padding
    ) -> tuple[Tensor, Tensor, Tensor]:
        cross_entropy = hidden.new_empty(len(hidden), dtype=torch.float32)
        correct = torch.empty(len(hidden), dtype=torch.bool, device=hidden.device)
        grad_hidden = torch.empty_like(hidden) if any(ctx.needs_input_grad) else None
        # fp32, because bf16 would lose the later of many chunks in rounding.
        grad_head = torch.zeros_like(head, dtype=torch.float32) if ctx.needs_input_grad[1] else None

        def add_chunk(chunk: slice) -> None:  # a function, which frees its logits before the next
            target = targets[chunk, None]
            logits = hidden[chunk] @ head.T
            logits[:, num_ids:] = -torch.inf
            largest = logits.amax(dim=-1, keepdim=True).float()
            chosen = logits.gather(1, target).float() - largest
            correct[chunk] = (chosen >= 0).squeeze(1)
            # Memory traffic dominates, so each pass over the logits works in place or also converts
            # their type. They become their gradient: (softmax - 1 at the target) x weight.
            powers = (logits.sub_ if logits.dtype == largest.dtype else logits.sub)(largest).exp_()
            total = powers.sum(dim=-1, keepdim=True)
            cross_entropy[chunk] = (total.log() - chosen).squeeze(1)
            if grad_hidden is None:
                return
            powers.scatter_add_(1, target, -total)
            torch.mul(powers, weights[chunk, None] / total, out=logits)
            del powers
            torch.mm(logits, head, out=grad_hidden[chunk])
            if grad_head is None:
                return
            if head.dtype == grad_head.dtype:
                grad_head.addmm_(logits.T, hidden[chunk])
            else:
                grad_head.add_(logits.T @ hidden[chunk])

        for start in range(0, len(hidden), rows):
            add_chunk(slice(start, start + rows))
        ctx.save_for_backward(grad_hidden, grad_head)
        ctx.head_dtype = head.dtype
        ctx.mark_non_differentiable(cross_entropy, correct)
        return (weights * cross_entropy).sum(), cross_entropy, correct

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad_loss: Tensor, *_: Tensor) -> tuple[Tensor | None, ...]:
        grad_hidden, grad_head = ctx.saved_tensors
        return (
            grad_hidden * grad_loss.to(grad_hidden.dtype),
            None if grad_head is None else (grad_head * grad_loss).to(ctx.head_dtype),
            *[None] * 4,
        )
