"""The loss: weighted cross-entropy over text and codes, without storing all logits.

The forward pass computes logits and gradients in chunks of positions. This is possible because the
loss weights (paper, equation 2) are known in advance. All logits of T = 20,480 positions and
V = 168,450 ids would need 13.8 GB in fp32.
"""

from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable
from torch.nn import functional as F

from nextscale.infra.networks.codebook import to_bits

_CPU_CHUNK_LOGITS = 1 << 19  # These logits take 2 MiB, and stay in the cache of a core.
# A chunk has one logit for this many bytes of GPU memory. A logit takes 6 bytes, so a chunk takes
# 5%. Smaller chunks are slow, because each one reads and writes the head's whole gradient.
_BYTES_PER_CHUNK_LOGIT = 120
_MIN_ROWS = 128
# Tensor cores are fastest if all sizes are multiples of this (NVIDIA's guide "Matrix
# Multiplication Background", section 2.1).
_ALIGNMENT = 64


class TokenLoss(NamedTuple):
    """The differentiable loss of a pack, and detached metrics for each of its N targets."""

    loss: Tensor  # The sum of weight x cross-entropy.
    cross_entropy: Tensor  # [N] The unweighted loss, in nats.
    correct: Tensor  # [N] Whether the target has the largest logit, or the fraction of right bits.


def bit_cross_entropy(logits: Tensor, codes: Tensor, weights: Tensor) -> TokenLoss:
    """Return the weighted cross-entropy of codes [N], whose bits have independent logits [N, bits].

    This is the infinite-vocabulary classifier of Infinity (arXiv:2412.04431, section 3.3).
    """
    bits = to_bits(codes, logits.shape[1])
    bit_losses = F.binary_cross_entropy_with_logits(logits.float(), bits.float(), reduction="none")
    cross_entropy = bit_losses.sum(dim=1)
    correct = ((logits > 0) == bits).float().mean(dim=1)
    return TokenLoss((weights * cross_entropy).sum(), cross_entropy.detach(), correct)


def fused_linear_cross_entropy(
    hidden: Tensor, head: Tensor, targets: Tensor, weights: Tensor, chunk_rows: int | None = None
) -> TokenLoss:
    """Return the weighted cross-entropy of ``hidden @ head.T``, with gradients for both.

    The logits are computed in chunks and never stored. The softmax and the sums always use fp32.

    Args:
        hidden: [N, H], the hidden states at the positions with a target.
        head: [V, H], the weight of the output head.
        targets: [N], the target row of ``head`` for each position.
        weights: [N], the loss weights in fp32.
        chunk_rows: The number of positions per chunk. The default depends on the device.
    """
    if not torch.is_grad_enabled():  # An autograd Function cannot see the caller's grad mode.
        hidden = hidden.detach()
        head = head.detach()

    # The chunks are computed in place, so they need one dtype, which autocast must not change.
    device_type = hidden.device.type
    if torch.amp.is_autocast_available(device_type) and torch.is_autocast_enabled(device_type):
        dtype = torch.get_autocast_dtype(device_type)
        with torch.autocast(device_type, enabled=False):
            return fused_linear_cross_entropy(
                hidden.to(dtype), head.to(dtype), targets, weights, chunk_rows
            )

    num_ids = len(head)
    logits_per_chunk = _CPU_CHUNK_LOGITS
    if not hidden.is_cpu:
        memory = torch.cuda.get_device_properties(hidden.device).total_memory
        logits_per_chunk = memory // _BYTES_PER_CHUNK_LOGIT
        padding_rows = -num_ids % _ALIGNMENT
        head = F.pad(head, (0, 0, 0, padding_rows))
    aligned_rows = logits_per_chunk // len(head) // _ALIGNMENT * _ALIGNMENT
    rows = chunk_rows or max(_MIN_ROWS, aligned_rows)

    loss, cross_entropy, correct = _FusedLinearCrossEntropy.apply(
        hidden, head, targets, weights, rows, num_ids
    )
    return TokenLoss(loss, cross_entropy, correct)


class _FusedLinearCrossEntropy(torch.autograd.Function):
    """A linear layer with a cross-entropy, whose forward pass already computes the gradients."""

    @staticmethod
    def forward(
        ctx: Any,
        hidden: Tensor,
        head: Tensor,
        targets: Tensor,
        weights: Tensor,
        rows: int,
        num_ids: int,
    ) -> tuple[Tensor, Tensor, Tensor]:
        """Compute the loss and its gradients for ``rows`` positions at a time.

        The rows of ``head`` from ``num_ids`` on are padding. Returns the fields of `TokenLoss`.
        """
        cross_entropy = hidden.new_empty(len(hidden), dtype=torch.float32)
        correct = torch.empty(len(hidden), dtype=torch.bool, device=hidden.device)
        grad_hidden = torch.empty_like(hidden) if any(ctx.needs_input_grad) else None
        # Accumulate in fp32, because bf16 would round away the later of many chunks.
        grad_head = torch.zeros_like(head, dtype=torch.float32) if ctx.needs_input_grad[1] else None

        def add_chunk(chunk: slice) -> None:
            """Process one chunk. As a function, it frees its logits before the next one starts."""
            target = targets[chunk, None]
            logits = hidden[chunk] @ head.T
            logits[:, num_ids:] = -torch.inf
            largest = logits.amax(dim=-1, keepdim=True).float()
            target_logit = logits.gather(1, target).float() - largest
            correct[chunk] = (target_logit >= 0).squeeze(1)

            # Memory traffic dominates, so each pass over the logits either works in place, or also
            # converts their dtype.
            if logits.dtype == largest.dtype:
                exponentials = logits.sub_(largest).exp_()
            else:
                exponentials = logits.sub(largest).exp_()
            total = exponentials.sum(dim=-1, keepdim=True)
            cross_entropy[chunk] = (total.log() - target_logit).squeeze(1)
            if grad_hidden is None:
                return

            # Overwrite the logits with their gradient: (softmax - 1 at the target) x weight.
            exponentials.scatter_add_(1, target, -total)
            torch.mul(exponentials, weights[chunk, None] / total, out=logits)
            del exponentials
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
        """Scale the gradients that the forward pass has stored by the gradient of the loss."""
        grad_hidden, grad_head = ctx.saved_tensors
        grad_hidden = grad_hidden * grad_loss.to(grad_hidden.dtype)
        if grad_head is not None:
            grad_head = (grad_head * grad_loss).to(ctx.head_dtype)
        return grad_hidden, grad_head, None, None, None, None
