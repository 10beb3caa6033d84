"""The distribution of the bits of the tokenizer `latent`.

These bits are digits of numbers, so they are far from independent: a value near 0 is 0111 or 1000.
The model therefore predicts the cell's residual, and a precision for each bit. The logit of a bit
is its precision times what the earlier bits have left of this residual along its vector. This is
the tokenizer's own search, made uncertain. The product over the bits is a normalised distribution.
"""

import torch
from torch import Tensor
from torch.nn import functional as F

_MAX_LOG_PRECISION = 6.0


def bit_parameters(outputs: Tensor, vectors: Tensor) -> Tensor:
    """Return [n, 2, bits] offsets and slopes of the logits. Guidance can mix them like logits.

    ``outputs`` [n, D + bits] are those of the head, and ``vectors`` are [n or 1, bits, D].
    """
    residual, log_precision = torch.split(
        outputs.float(), [vectors.shape[2], vectors.shape[1]], dim=1
    )
    unit = vectors.norm(dim=2).mean(dim=1, keepdim=True)  # so that all scales have outputs near 1
    precision = log_precision.clamp(max=_MAX_LOG_PRECISION).exp()
    along = (residual[:, None] * F.normalize(vectors, dim=2)).sum(dim=2)
    return torch.stack([precision * along, precision / unit], dim=1)


def bit_logits(parameters: Tensor, vectors: Tensor, bits: Tensor) -> Tensor:
    """Return the logits [n, bits] of each of the ``bits`` [n, bits], given the earlier ones."""
    terms = torch.where(bits[..., None], vectors, -vectors)
    explained = ((terms.cumsum(dim=1) - terms) * F.normalize(vectors, dim=2)).sum(dim=2)
    # After guidance, a slope may be negative, which would drive later bits away from the residual.
    return parameters[:, 0] - parameters[:, 1].clamp_min(0) * explained
