"""Fit codebooks to features, and restart unused codes during training.

Sums are computed on the CPU, because a GPU adds indexed values in varying order.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from nextscale.infra.sequence.schedules import MAX_SCALES, Grid
from nextscale.tokenize_offline.model.quantizer import Quantizer

Latents = tuple[Tensor, Sequence[Grid]]
"""Features [B, D, H, W] and the grids of their scales, the last of which is (H, W)."""

_SAMPLED_ROWS = 256  # This many residuals per scale and batch are kept to replace unused codes.


@torch.no_grad()
def fit_codebooks(
    quantizer: Quantizer, latents: Sequence[Latents], rounds: int, generator: torch.Generator
) -> list[float]:
    """Fit the codebooks in place with k-means (Lloyd's algorithm) on the multi-scale residuals.

    Each round encodes all latents. It sets every code to the mean of the residuals that chose it,
    every scale's magnitude to the root mean square length of its residuals, and unused codes to
    random residuals. The error may increase, so the best codebooks are kept.

    Args:
        quantizer: The quantizer whose codes and magnitudes are overwritten.
        latents: Batches of encoder features, with their grids.
        rounds: The number of updates.
        generator: A CPU generator for all random choices.

    Returns:
        The mean square of the final residual, before the first round and after each round.
    """
    _initialize_codebooks(quantizer, latents, generator)
    parameters = (quantizer.semantic, quantizer.pixel, quantizer.log_magnitude)
    best = [parameter.clone() for parameter in parameters]

    errors: list[float] = []
    for round_index in range(rounds + 1):
        statistics = _Statistics(quantizer, generator)
        error = 0.0
        size = 0
        for features, grids in latents:
            # The callback `choose` also collects the sums, counts and samples in `statistics`.
            residual = quantizer.codebook.subtract_codes(features, grids, statistics.choose)
            error += float(residual.square().sum())
            size += residual.numel()
        errors.append(error / size)
        if errors[-1] <= min(errors):
            best = [parameter.clone() for parameter in parameters]
        # The extra round only measures the error of the last update.
        if round_index == rounds:
            break

        means = statistics.sums / statistics.counts.clamp_min(1)[:, None]
        unused = statistics.counts == 0
        _set_codes(quantizer, means, unused, torch.cat(statistics.samples), generator)
        statistics.set_magnitudes()

    for parameter, value in zip(parameters, best, strict=True):
        parameter.copy_(value)
    return errors


@torch.no_grad()
def restart_unused_codes(
    quantizer: Quantizer, used: Tensor, latents: Latents, generator: torch.Generator
) -> int:
    """Replace unused codes by random residuals, and return how many were replaced.

    Args:
        quantizer: The quantizer whose codes are changed in place.
        used: Whether each code has been used recently, [V].
        latents: A batch of encoder features with its grids, which provides the residuals.
        generator: A CPU generator for the choice of residuals.
    """
    unused = ~used.cpu()
    if unused.any():
        statistics = _Statistics(quantizer, generator)
        features, grids = latents
        # Quantize the batch only so that the callback `choose` fills `statistics.samples` with
        # random residuals.
        quantizer.codebook.subtract_codes(features, grids, statistics.choose)
        current_codes = torch.cat([quantizer.semantic, quantizer.pixel], dim=1).cpu()
        _set_codes(quantizer, current_codes, unused, torch.cat(statistics.samples), generator)
    return int(unused.sum())


class _Statistics:
    """Statistics of the residuals per scale and per code, from one pass over latents."""

    def __init__(self, quantizer: Quantizer, generator: torch.Generator) -> None:
        self.quantizer = quantizer
        self.generator = generator
        self.keys = quantizer.search_keys()

        # Per code: the sum and count of its residuals, each divided by its scale's magnitude.
        self.sums = torch.zeros(quantizer.num_codes, sum(quantizer.dims))
        self.counts = torch.zeros(quantizer.num_codes)

        # Per scale: the summed squared lengths in each branch, and the count of residuals.
        self.squared_lengths = torch.zeros(MAX_SCALES, 2)
        self.num_residuals = torch.zeros(MAX_SCALES)

        self.samples: list[Tensor] = []  # Random residuals, divided by their scale's magnitude.
        self.unscaled: list[tuple[int, Tensor]] = []  # The same residuals undivided, by scale.

    def measure(self, scale: int, rows: Tensor) -> Tensor:
        """Record the lengths and a random sample of one scale's residuals [B, n, D].

        Returns the dummy code 0 for each residual, so that `subtract_codes` can call this method.
        """
        flat = rows.flatten(0, 1).cpu()
        semantic_dim = self.quantizer.dims[0]
        self.squared_lengths[scale, 0] += flat[:, :semantic_dim].square().sum()
        self.squared_lengths[scale, 1] += flat[:, semantic_dim:].square().sum()
        self.num_residuals[scale] += len(flat)

        sample = torch.randperm(len(flat), generator=self.generator)[:_SAMPLED_ROWS]
        self.unscaled.append((scale, flat[sample]))
        self.samples.append(flat[sample] / self.quantizer.magnitude(scale).cpu())
        return rows.new_zeros(rows.shape[:2], dtype=torch.long)

    def choose(self, scale: int, rows: Tensor) -> Tensor:
        """Return the nearest codes of residuals [B, n, D], and add them to the k-means sums."""
        self.measure(scale, rows)
        index, _ = self.quantizer.nearest(rows, scale, keys=self.keys)
        codes = index[..., 0]

        scaled = (rows / self.quantizer.magnitude(scale)).flatten(0, 1)
        flat = codes.flatten().cpu()
        self.sums.index_add_(0, flat, scaled.cpu())
        self.counts += torch.bincount(flat, minlength=len(self.counts))
        return codes

    def set_magnitudes(self) -> None:
        """Set each scale's magnitude to the root mean square length of its residuals.

        A scale without any residuals takes the magnitude of the previous scale.
        """
        log_magnitude = self.quantizer.log_magnitude
        for scale in range(MAX_SCALES):
            if self.num_residuals[scale] > 0:
                mean_square = self.squared_lengths[scale] / self.num_residuals[scale]
                log_magnitude[scale] = mean_square.clamp_min(1e-8).log() / 2
            elif scale > 0:
                log_magnitude[scale] = log_magnitude[scale - 1]


def _initialize_codebooks(
    quantizer: Quantizer, latents: Sequence[Latents], generator: torch.Generator
) -> None:
    """Set the magnitudes from the downsampled features, and all codes to random cells of them."""
    # Zero codes subtract nothing, so every scale measures the features themselves.
    quantizer.semantic.zero_()
    quantizer.pixel.zero_()
    statistics = _Statistics(quantizer, generator)
    for features, grids in latents:
        # This call only serves to fill `statistics`, through the callback `measure`.
        quantizer.codebook.subtract_codes(features, grids, statistics.measure)
    statistics.set_magnitudes()

    samples = [rows / quantizer.magnitude(scale).cpu() for scale, rows in statistics.unscaled]
    all_codes = torch.ones(quantizer.num_codes, dtype=torch.bool)
    # All codes are replaced, so `sums` only provides the shape of the table.
    _set_codes(quantizer, statistics.sums, all_codes, torch.cat(samples), generator)


def _set_codes(
    quantizer: Quantizer, table: Tensor, unused: Tensor, samples: Tensor, generator: torch.Generator
) -> None:
    """Set the codes to ``table`` [V, D], and unused codes to random rows of ``samples``.

    ``unused`` is a mask [V]. Samples only repeat if there are too few, because the search would
    never choose the second of two equal codes.
    """
    order = torch.randperm(len(samples), generator=generator)
    num_unused = int(unused.sum())
    replacements = order[torch.arange(num_unused) % len(samples)]
    table = table.clone()
    table[unused] = samples[replacements]

    semantic_dim = quantizer.dims[0]
    quantizer.semantic.copy_(table[:, :semantic_dim])
    quantizer.pixel.copy_(table[:, semantic_dim:])
