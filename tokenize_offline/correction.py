"""Self-correction: random errors in the input codes, which later target codes correct.

At every scale, the *target* of a token is the nearest code of the residual. The *input* code of
some tokens is sampled from the nearest few codes instead. The residual is updated with the input
code, so the targets of later scales correct its error. A model that is trained on such pairs learns
to correct its own mistakes (paper, section 3.2; Infinity). The last scale is sampled as well: its
input codes are not used for generation, but a condition image contains them.

A sampled code of a bitwise tokenizer has random bits flipped instead. Their share is drawn for each
scale, as in Infinity (arXiv:2412.04431, section 3.4), which has the rate 1. A codebook may reduce
this share for its more significant bits.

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

    rate: float = 0.6  # probability that a token is sampled; the sample may be the nearest code
    top_k: int = 8  # number of nearest codes to sample from
    temperature: float = 0.1  # probabilities are softmax(-squared distance / temperature)
    seed: int = 0
    noise_variant: int = 0  # distinguishes several noisy copies of an image
    max_flipped: float = 0.3  # bitwise: a scale flips a share of the bits between 0 and this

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
    sampled: NDArray[np.bool_]  # whether the input code was sampled, even if it equals the target


def encode(
    network: "Network",
    features: "Tensor",
    grids: Sequence[Grid],
    sample_ids: Sequence[str],
    correction: Correction,
    rates: Sequence[float] | None = None,
) -> Encoded:
    """Encode features [B, D, H, W] of the images ``sample_ids`` with self-correction.

    ``rates`` replace ``correction.rate`` per image. With rate 0, inputs and targets are equal to
    the plain encoding.
    """
    import torch

    rates = [correction.rate] * len(sample_ids) if rates is None else rates
    codebook, ends = network.codebook, np.cumsum([height * width for height, width in grids])
    # For each token: whether it is sampled, and then its rank, or a share and each of its bits.
    num_rows = 2 + len(codebook.vectors) if codebook.bitwise else 2
    noise = np.stack([uniforms(id_, correction, int(ends[-1]), num_rows) for id_ in sample_ids])
    sampled = noise[:, 0] < np.array(rates)[:, None]
    inputs: list[Tensor] = []
    targets: list[Tensor] = []

    def choose(scale: int, rows: "Tensor") -> "Tensor":
        tokens = slice(ends[scale] - rows.shape[1], ends[scale])
        arguments = sampled[:, tokens], noise[:, 1:, tokens], correction
        if codebook.bitwise:
            bits = codebook.nearest_bits(rows, scale, grids)
            chosen, target = _flip_bits(bits, codebook.flip_factors(scale, grids), *arguments)
        else:
            k = min(correction.top_k, len(codebook.vectors)) if max(rates) > 0 else 1
            index, distance = cast("SearchingNetwork", network).nearest(rows, scale, k)
            chosen, target = _sample_codes(index, distance, *arguments)
        inputs.append(chosen)
        targets.append(target)
        return chosen

    codebook.subtract_codes(features, grids, choose)
    arrays = torch.stack([torch.cat(codes, dim=1) for codes in (inputs, targets)]).cpu().numpy()
    return Encoded(arrays[0], arrays[1], sampled)


def uniforms(
    sample_id: str, correction: Correction, count: int, num_rows: int = 2
) -> NDArray[np.float64]:
    """Return the random numbers of an image in [0, 1), [num_rows, count]."""
    key = digest("self-correction", str(correction.seed), str(correction.noise_variant), sample_id)
    raw = np.random.Philox(key=int(key, 16)).random_raw(num_rows * count)
    # NumPy guarantees the stream of raw bits across versions, but not that of Generator.random.
    return (raw >> np.uint64(11)).astype(np.float64).reshape(num_rows, count) * 2.0**-53


def _sample_codes(
    index: "Tensor",
    distance: "Tensor",
    sampled: NDArray[np.bool_],
    noise: NDArray[np.float64],
    correction: Correction,
) -> tuple["Tensor", "Tensor"]:
    """Return input and target codes [B, n] from the candidates [B, n, k] of a scale."""
    import torch

    # This stays on the device, so that the host does not wait for it at each scale.
    distances = distance.double()
    cumulative = ((distances[..., :1] - distances) / correction.temperature).exp().cumsum(dim=-1)
    # The number 0 selects the nearest code.
    uniform = to_device(torch.from_numpy(noise[:, 0] * sampled), index.device)
    rank = (uniform[..., None] * cumulative[..., -1:] >= cumulative[..., :-1]).sum(-1, keepdim=True)
    return index.gather(2, rank)[..., 0], index[..., 0]


def _flip_bits(
    bits: "Tensor",
    factors: NDArray[np.float32],
    sampled: NDArray[np.bool_],
    noise: NDArray[np.float64],
    correction: Correction,
) -> tuple["Tensor", "Tensor"]:
    """Return input and target codes [B, n] from the bits [B, n, bits] of a scale."""
    import torch

    from nextscale.infra.networks.codebook import from_bits

    share = correction.max_flipped * noise[:, :1, :1] * factors[:, None]
    is_flipped = (noise[:, 1:] < share) & sampled[:, None]
    flips = to_device(torch.from_numpy(is_flipped), bits.device).mT
    return from_bits(bits ^ flips), from_bits(bits)
