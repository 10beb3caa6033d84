"""Self-correction: random errors in the input codes, which later target codes correct.

At every scale, the *target* of a token is the nearest code of the residual. The *input* code of
some tokens is sampled from the nearest few codes instead. The residual is updated with the input
code, so the targets of later scales correct its error. A model that is trained on such pairs learns
to correct its own mistakes (paper, section 3.2; Infinity). The last scale is sampled as well: its
input codes are not used for generation, but a condition image contains them.

A bitwise tokenizer flips random bits of a sampled code instead. The fraction of flipped bits is
drawn for each scale, as in Infinity (arXiv:2412.04431, section 3.4), which samples every token
(rate 1). A codebook may reduce this fraction for its more significant bits.

The noise of an image depends on its id and the seed only, not on its batch or worker. A CPU draws
it in advance (`draw_noise`), so that a GPU only has to run `encode_batches`.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.memory import to_device
from nextscale.infra.schema import digest
from nextscale.infra.sequence.schedules import Grid, Schedule
from nextscale.infra.sequence.segments import Codes

if TYPE_CHECKING:
    from torch import Tensor

    from nextscale.infra.networks.codebook import Codebook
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


class Noise(NamedTuple):
    """The random choices for the N tokens of an image."""

    sampled: NDArray[np.bool_]  # Whether each token's input code is sampled, [N].
    # For bitwise codes, the bits to flip as an int64 for each token [N]. Otherwise, the uniform
    # number that picks each token's candidate. Both are 0 for a token that is not sampled.
    draws: NDArray[Any]


class Batch(NamedTuple):
    """B images of one schedule."""

    features: "Tensor"  # The encoder's output [B, D, H, W].
    schedule: Schedule
    draws: NDArray[Any]  # The `Noise.draws` of each image, [B, N].


def encode_batches(
    network: "Network", batches: Sequence[Batch], correction: Correction
) -> list[tuple[Codes, Codes]]:
    """Quantize features scale by scale, with noisy input codes that later targets correct.

    The batches may have different aspect ratios, but need the same number of scales. The host
    waits for the device once. Returns the input and the target codes [B, N] of each batch.
    """
    import torch

    from nextscale.infra.networks.codebook import exact_float32

    codebook = network.codebook
    num_scales = batches[0].schedule.num_scales
    residuals = [batch.features.float() for batch in batches]
    draws = [_upload_by_scale(batch, codebook) for batch in batches]
    # Without any noise, only the nearest code is needed.
    top_k = min(correction.top_k, len(codebook.vectors))
    num_candidates = [top_k if batch.draws.any() else 1 for batch in batches]
    inputs: list[list[Tensor]] = [[] for _ in batches]
    targets: list[list[Tensor]] = [[] for _ in batches]

    with torch.no_grad(), exact_float32(codebook.device):
        for scale in range(num_scales):
            cells = [
                codebook.downsample(residual, batch.schedule.grids[scale])
                for residual, batch in zip(residuals, batches, strict=True)
            ]
            nearest = codebook.nearest_codes(cells, scale, num_scales) if codebook.bitwise else []
            for i, batch in enumerate(batches):
                if codebook.bitwise:
                    target = nearest[i]
                    noisy = target ^ draws[i][scale]
                else:
                    search = cast("SearchingNetwork", network).nearest
                    index, distance = search(cells[i], scale, num_candidates[i])
                    target = index[..., 0]
                    noisy = _sample_codes(index, distance, draws[i][scale], correction)
                inputs[i].append(noisy)
                targets[i].append(target)
                if scale + 1 < num_scales:
                    grids = batch.schedule.grids
                    residuals[i] = residuals[i] - codebook.upsample(noisy, scale, grids)
    return _download(inputs, targets)


def encode(
    network: "Network",
    features: "Tensor",
    grids: Sequence[Grid],
    sample_ids: Sequence[str],
    correction: Correction,
) -> Encoded:
    """Draw the noise for one batch of features [B, D, H, W], and quantize them.

    ``grids`` end with (H, W), and each of the ``sample_ids`` seeds the noise of one image.
    """
    schedule = Schedule(tuple(grids))
    codebook = network.codebook if network.codebook.bitwise else None
    sampled, draws = zip(
        *(draw_noise(id_, schedule, correction, codebook) for id_ in sample_ids), strict=True
    )
    [codes] = encode_batches(network, [Batch(features, schedule, np.stack(draws))], correction)
    return Encoded(*codes, np.stack(sampled))


def draw_noise(
    sample_id: str, schedule: Schedule, correction: Correction, bitwise_codebook: "Codebook | None"
) -> Noise:
    """Return the noise of one image. With the rate 0, its inputs and targets are equal.

    ``bitwise_codebook`` is None unless the tokenizer is bitwise.
    """
    if bitwise_codebook is None:
        sampling, choices = uniforms(sample_id, correction, schedule.num_codes)
        sampled = sampling < correction.rate
        return Noise(sampled, choices * sampled)  # The number 0 selects the nearest code.

    # The second row has the strength of each scale at its first token. One row per bit follows.
    factors, scale_starts = _flip_factors_by_token(bitwise_codebook, schedule)
    numbers = uniforms(sample_id, correction, schedule.num_codes, 2 + len(factors))
    sampled = numbers[0] < correction.rate
    flip_probability = correction.max_flipped * numbers[1, scale_starts] * factors
    is_flipped = (numbers[2:] < flip_probability) & sampled
    bit_values = 1 << np.arange(len(factors), dtype=np.int64)[::-1]
    return Noise(sampled, bit_values @ is_flipped)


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


@lru_cache(maxsize=256)
def _flip_factors_by_token(
    codebook: "Codebook", schedule: Schedule
) -> tuple[NDArray[np.float32], NDArray[np.int64]]:
    """Return `Codebook.flip_factors` [bits, N], and the first token of each token's scale [N]."""
    grids = schedule.grids
    factors = np.stack([codebook.flip_factors(scale, grids) for scale in range(len(grids))], axis=1)
    sizes = [height * width for height, width in grids]
    return factors.repeat(sizes, axis=1), np.repeat([0, *schedule.code_ends[:-1]], sizes)


def _sample_codes(
    index: "Tensor", distance: "Tensor", uniform: "Tensor", correction: Correction
) -> "Tensor":
    """Draw each token's code [B, n] from softmax(-distance / temperature).

    ``index`` and ``distance`` [B, n, k] list the candidate codes, nearest first. The numbers
    ``uniform`` [B, n] choose among them by inverting the cumulative distribution.
    """
    distances = distance.double()
    logits = (distances[..., :1] - distances) / correction.temperature
    cumulative = logits.exp().cumsum(dim=-1)
    threshold = uniform[..., None] * cumulative[..., -1:]
    rank = (threshold >= cumulative[..., :-1]).sum(dim=-1, keepdim=True)
    return index.gather(2, rank)[..., 0]


def _upload_by_scale(batch: Batch, codebook: "Codebook") -> Sequence["Tensor"]:
    """Copy a batch's draws to the codebook's device, and return those of each scale [B, h*w]."""
    import torch

    sizes = [height * width for height, width in batch.schedule.grids]
    return torch.split(to_device(torch.from_numpy(batch.draws), codebook.device), sizes, dim=1)


def _download(
    inputs: list[list["Tensor"]], targets: list[list["Tensor"]]
) -> list[tuple[Codes, Codes]]:
    """Join the scales [B, h*w] of each batch, and copy all batches to the host at once."""
    import torch

    joined = [torch.cat(scales, dim=1) for scales in (*inputs, *targets)]
    values = torch.cat([codes.flatten() for codes in joined]).long().cpu().numpy()
    pieces = np.split(values, np.cumsum([codes.numel() for codes in joined])[:-1])
    arrays = [piece.reshape(codes.shape) for piece, codes in zip(pieces, joined, strict=True)]
    return list(zip(arrays[: len(inputs)], arrays[len(inputs) :], strict=True))
