"""Self-correction: random errors in the input codes, which later target codes correct.

At every scale, the *target* of a token is the nearest code of the residual. The *input* code of
some tokens is sampled from the nearest few codes instead. The residual is updated with the input
code, so the targets of later scales correct its error. A model that is trained on such pairs learns
to correct its own mistakes (paper, section 3.2; Infinity). The last scale is sampled as well: its
input codes are not used for generation, but a condition image contains them.

The noise of an image depends on its id and the seed only, not on its batch or worker.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import digest
from nextscale.infra.sequence.schedules import Grid

if TYPE_CHECKING:
    from torch import Tensor

    from nextscale.tokenize_offline.model.quantizer import Quantizer

Int32 = NDArray[np.int32]


@dataclass(frozen=True)
class Correction:
    """How input codes are sampled. The paper specifies only the rate."""

    rate: float = 0.6  # probability that a token is sampled; the sample may be the nearest code
    top_k: int = 8  # number of nearest codes to sample from
    temperature: float = 0.1  # probabilities are softmax(-squared distance / temperature)
    seed: int = 0
    noise_variant: int = 0  # distinguishes several noisy copies of an image

    def __post_init__(self) -> None:
        if not 0 <= self.rate <= 1:
            raise ConfigError(f"correction rate is {self.rate}: use 0 to 1")
        if self.top_k < 1:
            raise ConfigError(f"correction top_k is {self.top_k}: use 1 or more")
        if self.temperature <= 0:
            raise ConfigError(f"correction temperature is {self.temperature}: use more than 0")


@dataclass(frozen=True, eq=False)
class Encoded:
    """Codes of B images of one schedule: [B, N] each, coarse to fine, row-major."""

    input_codes: Int32
    target_codes: Int32
    sampled: NDArray[np.bool_]  # whether the input code was sampled, even if it equals the target


def encode(
    quantizer: "Quantizer",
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
    num_codes = sum(height * width for height, width in grids)
    noise = np.stack([uniforms(id_, correction, num_codes) for id_ in sample_ids])
    sampled = noise[:, 0] < np.array(rates)[:, None]
    k = min(correction.top_k, quantizer.num_codes) if max(rates) > 0 else 1
    inputs: list[Tensor] = []
    targets: list[Tensor] = []
    start, keys = 0, quantizer.search_keys()

    def choose(scale: int, rows: "Tensor") -> "Tensor":
        nonlocal start
        tokens = slice(start, start + rows.shape[1])
        start = tokens.stop
        index, distance = quantizer.nearest(rows, scale, k, keys)
        rank = _sample_ranks(distance, noise[:, 1, tokens], correction.temperature)
        rank = np.where(sampled[:, tokens], rank, 0)
        chosen = index.gather(2, torch.from_numpy(rank)[..., None].to(index.device))[..., 0]
        inputs.append(chosen)
        targets.append(index[..., 0])
        return chosen

    quantizer.subtract_codes(features, grids, choose)
    arrays = [torch.cat(codes, dim=1).int().cpu().numpy() for codes in (inputs, targets)]
    return Encoded(arrays[0], arrays[1], sampled)


def uniforms(sample_id: str, correction: Correction, count: int) -> NDArray[np.float64]:
    """Return random numbers in [0, 1), [2, count]: whether to sample each token, and its code."""
    key = digest("self-correction", str(correction.seed), str(correction.noise_variant), sample_id)
    raw = np.random.Philox(key=int(key, 16)).random_raw(2 * count)
    # NumPy guarantees the stream of raw bits across versions, but not that of Generator.random.
    return (raw >> np.uint64(11)).astype(np.float64).reshape(2, count) * 2.0**-53


def _sample_ranks(
    distance: "Tensor", uniform: NDArray[np.float64], temperature: float
) -> NDArray[np.int64]:
    """Sample a rank from 0 to k - 1 for each token, from sorted distances [B, n, k]."""
    distances = distance.double().cpu().numpy()
    weights = np.exp((distances[..., :1] - distances) / temperature)
    cumulative = weights.cumsum(axis=-1)
    rank = (uniform[..., None] * cumulative[..., -1:] >= cumulative).sum(axis=-1)
    return np.minimum(rank, distances.shape[-1] - 1).astype(np.int64)
