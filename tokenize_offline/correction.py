"""Self-correction: random errors in the input codes, which later target codes correct.

At every scale, the *target* of a token is the nearest code of the residual. The *input* code of
some tokens is sampled from the nearest few codes instead. The residual is updated with the input
code, so the targets of later scales correct its error. A model that is trained on such pairs learns
to correct its own mistakes (paper, section 3.2; Infinity). The last scale is sampled as well: its
input codes are not used for generation, but a condition image contains them.

A bitwise tokenizer flips random bits of a sampled code instead. The fraction of flipped bits is
drawn for each scale, as in Infinity (arXiv:2412.04431, section 3.4), which samples every token
(rate 1). A codebook may reduce this fraction for its more significant bits.

The noise of an image depends on its id and the seed only, not on its batch or worker.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, cast

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.memory import to_device
from nextscale.infra.schema import digest
from nextscale.infra.sequence.schedules import Grid
from nextscale.infra.sequence.segments import Codes

if TYPE_CHECKING:
    from torch import Tensor

    from nextscale.tokenize_offline.protocol import Network, SearchingNetwork


@dataclass(frozen=True)
class Correction:
    """How input codes are sampled. The paper specifies only the rate."""

    rate: float = 0.6  # Probability that a token is sampled. It may still get its nearest code.
    top_k: int = 8  # Number of nearest codes to sample from.
    temperature: float = 0.1  # The probabilities are softmax(-squared distance / temperature).
    seed: int = 0
    noise_variant: int = 0  # Each number gives different noise for the same image and seed.
    max_flipped: float = 0.3  # With bitwise codes, a scale flips up to this fraction of the bits.

    def __post_init__(self) -> None:
        if not 0 <= self.rate <= 1:
            raise ConfigError(f"correction rate is {self.rate}: use 0 to 1")
        if not 0 <= self.max_flipped <= 1:
            raise ConfigError(f"correction max_flipped is {self.max_flipped}: use 0 to 1")
        if self.top_k < 1:
            raise ConfigError(f"correction top_k is {self.top_k}: use 1 or more")
        if self.temperature <= 0:
            raise ConfigError(f"correction temperature is {self.temperature}: use more than 0")


@dataclass(frozen=True, eq=False)
class Encoded:
    """Codes of B images of one schedule: [B, N] each, coarse to fine, row-major."""

    input_codes: Codes
    target_codes: Codes
    sampled: NDArray[np.bool_]  # Whether the input code was sampled, even if it equals the target.


def encode(
    network: "Network",
    features: "Tensor",
    grids: Sequence[Grid],
    sample_ids: Sequence[str],
    correction: Correction,
    rates: Sequence[float] | None = None,
) -> Encoded:
    """Quantize features scale by scale, with noisy input codes that later targets correct.

    Args:
        network: The tokenizer, which provides the codebook and the search for nearest codes.
        features: The encoder's output [B, D, H, W].
        grids: Height and width of each scale, ending with (H, W).
        sample_ids: One id per image, which seeds its noise.
        correction: The settings of the noise.
        rates: One rate per image, which replaces ``correction.rate``. With rate 0, both inputs and
            targets equal the encoding without noise.
    """
    import torch

    rates = [correction.rate] * len(sample_ids) if rates is None else rates
    codebook = network.codebook
    scale_ends = np.cumsum([height * width for height, width in grids])

    # Row 0 of the noise decides whether a token is sampled, and row 1 picks one of its candidates.
    # For bitwise codes, row 1 sets the fraction of flipped bits, and one row per bit follows.
    num_noise_rows = 2 + len(codebook.vectors) if codebook.bitwise else 2
    noise = np.stack(
        [uniforms(id_, correction, int(scale_ends[-1]), num_noise_rows) for id_ in sample_ids]
    )
    sampled = noise[:, 0] < np.array(rates)[:, None]
    inputs: list[Tensor] = []
    targets: list[Tensor] = []

    def choose(scale: int, rows: "Tensor") -> "Tensor":
        """Append the codes for residuals [B, n, D] to both lists, and return the noisy codes."""
        tokens = slice(scale_ends[scale] - rows.shape[1], scale_ends[scale])
        is_sampled = sampled[:, tokens]
        scale_noise = noise[:, 1:, tokens]
        if codebook.bitwise:
            bits = codebook.nearest_bits(rows, scale, grids)
            factors = codebook.flip_factors(scale, grids)
            noisy, target = _flip_bits(bits, factors, is_sampled, scale_noise, correction)
        else:
            # Without any noise, only the nearest code is needed.
            k = min(correction.top_k, len(codebook.vectors)) if max(rates) > 0 else 1
            index, distance = cast("SearchingNetwork", network).nearest(rows, scale, k)
            noisy, target = _sample_codes(index, distance, is_sampled, scale_noise, correction)
        inputs.append(noisy)
        targets.append(target)
        return noisy

    # This calls `choose` once per scale, which fills `inputs` and `targets`.
    codebook.subtract_codes(features, grids, choose)
    stacked = torch.stack([torch.cat(inputs, dim=1), torch.cat(targets, dim=1)])
    input_codes, target_codes = stacked.cpu().numpy()
    return Encoded(input_codes, target_codes, sampled)


def uniforms(
    sample_id: str, correction: Correction, count: int, num_rows: int = 2
) -> NDArray[np.float64]:
    """Return an image's reproducible random numbers in [0, 1), with the shape [num_rows, count].

    Args:
        sample_id: The image's id, which is part of the random generator's key.
        correction: Its ``seed`` and ``noise_variant`` complete the key.
        count: The number of tokens in the image.
        num_rows: How many random numbers each token needs.
    """
    key = digest("self-correction", str(correction.seed), str(correction.noise_variant), sample_id)
    raw = np.random.Philox(key=int(key, 16)).random_raw(num_rows * count)
    # NumPy keeps the raw bits stable across versions, unlike the output of Generator.random.
    # The top 53 of the 64 bits fill the mantissa of a float64.
    return (raw >> np.uint64(11)).astype(np.float64).reshape(num_rows, count) * 2.0**-53


def _sample_codes(
    index: "Tensor",
    distance: "Tensor",
    sampled: NDArray[np.bool_],
    noise: NDArray[np.float64],
    correction: Correction,
) -> tuple["Tensor", "Tensor"]:
    """Return noisy input codes and nearest target codes for one scale, [B, n] each.

    ``index`` and ``distance`` [B, n, k] list each token's candidate codes, nearest first. Where
    ``sampled`` [B, n] is true, the uniform ``noise`` [B, 1, n] draws the input code from
    softmax(-distance / temperature), by inverting the cumulative distribution.
    """
    import torch

    # This stays on the device, so that the host does not wait for it at each scale.
    distances = distance.double()
    logits = (distances[..., :1] - distances) / correction.temperature
    cumulative = logits.exp().cumsum(dim=-1)

    # Tokens that are not sampled get the random number 0, which selects the nearest code.
    uniform = to_device(torch.from_numpy(noise[:, 0] * sampled), index.device)
    threshold = uniform[..., None] * cumulative[..., -1:]
    rank = (threshold >= cumulative[..., :-1]).sum(dim=-1, keepdim=True)
    return index.gather(2, rank)[..., 0], index[..., 0]


def _flip_bits(
    bits: "Tensor",
    factors: NDArray[np.float32],
    sampled: NDArray[np.bool_],
    noise: NDArray[np.float64],
    correction: Correction,
) -> tuple["Tensor", "Tensor"]:
    """Return input codes with random bit flips and clean target codes for one scale, [B, n] each.

    Args:
        bits: The nearest code of each token, [B, n, bits].
        factors: The relative flip probability of each bit, [bits].
        sampled: The tokens that receive noise, [B, n].
        noise: Uniform numbers [B, 1 + bits, n]. An image's first number sets the noise strength of
            this scale, and the rows after the first decide about single bits.
        correction: Its ``max_flipped`` is the highest noise strength.
    """
    import torch

    from nextscale.infra.networks.codebook import from_bits

    flip_probability = correction.max_flipped * noise[:, :1, :1] * factors[:, None]
    is_flipped = (noise[:, 1:] < flip_probability) & sampled[:, None]
    flips = to_device(torch.from_numpy(is_flipped), bits.device).mT
    return from_bits(bits ^ flips), from_bits(bits)
