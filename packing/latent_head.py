"""The output distribution over the bits of a code, for the tokenizer `latent`.

These bits are digits of numbers, so they are far from independent: a value near 0 is 0111 or 1000.
The model therefore predicts the cell's residual vector, and a precision for each bit. Each bit adds
or subtracts a fixed vector. Its logit is its precision times the part of the residual that earlier
bits have not explained, projected onto its vector. This is a probabilistic version of the
tokenizer's own search. The product over the bits is a normalised distribution.
"""

from typing import TYPE_CHECKING

import torch
from torch import Tensor
from torch.nn import functional as F

from nextscale.infra.networks.codebook import to_bits
from nextscale.packing.tensors import PackTensors

if TYPE_CHECKING:  # This module needs safetensors, which other tokenizers' packs do not.
    from nextscale.infra.networks.latent_codebook import LatentCodebook

_MAX_LOG_PRECISION = 6.0


def bit_parameters(outputs: Tensor, vectors: Tensor) -> Tensor:
    """Convert the head's outputs to an offset and a slope for each bit's logit (see `bit_logits`).

    Args:
        outputs: [n, D + bits], each cell's predicted residual followed by the bits' log precisions.
        vectors: [n or 1, bits, D], the latent vector that each bit adds or subtracts.

    Returns:
        The offsets and slopes, [n, 2, bits]. Classifier-free guidance can mix them like logits.
    """
    _, num_bits, latent_dim = vectors.shape
    residual, log_precision = torch.split(outputs.float(), [latent_dim, num_bits], dim=1)
    # The residual is in units of the mean vector length, so that outputs are near 1 at all scales.
    mean_length = vectors.norm(dim=2).mean(dim=1, keepdim=True)
    precision = log_precision.clamp(max=_MAX_LOG_PRECISION).exp()
    projection = (residual[:, None] * F.normalize(vectors, dim=2)).sum(dim=2)
    return torch.stack([precision * projection, precision / mean_length], dim=1)


def bit_logits(parameters: Tensor, vectors: Tensor, bits: Tensor) -> Tensor:
    """Return the logit of each bit of a code, given the bits before it, as [n, bits].

    Args:
        parameters: [n, 2, bits], the offsets and slopes from `bit_parameters`.
        vectors: [n or 1, bits, D], the latent vector that each bit adds or subtracts.
        bits: [n, bits], the boolean values of the bits.
    """
    terms = torch.where(bits[..., None], vectors, -vectors)
    # Project the sum of the earlier bits' terms onto each bit's direction.
    explained = ((terms.cumsum(dim=1) - terms) * F.normalize(vectors, dim=2)).sum(dim=2)

    offsets = parameters[:, 0]
    # After guidance, a slope may be negative, which would drive later bits away from the residual.
    slopes = parameters[:, 1].clamp_min(0)
    return offsets - slopes * explained


def target_bit_logits(latents: "LatentCodebook", outputs: Tensor, pack: PackTensors) -> Tensor:
    """Return the logits [n, bits] for the bits of a pack's target codes, with teacher forcing.

    ``outputs`` [n, D + bits] are the code head's outputs for these codes.
    """
    code_index = pack.code_target_index
    # The bit vectors depend on the code's scale, and on the number of scales in its image.
    # Spread this number (`pack.length`) over all positions. `key_end` only provides the shape [T].
    num_scales = torch.zeros_like(pack.key_end).index_copy(0, pack.length_index, pack.length)
    positions = pack.loss_index[code_index]
    vectors = latents.table[num_scales[positions], pack.target_scale[code_index] - 1]
    bits = to_bits(pack.target_codes, vectors.shape[1])
    return bit_logits(bit_parameters(outputs, vectors), vectors, bits)
