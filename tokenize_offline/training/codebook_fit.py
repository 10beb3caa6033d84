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

_SAMPLED_ROWS = 256  # residuals kept per scale and batch, as new values of unused codes


@torch.no_grad()
def fit_codebooks(
    quantizer: Quantizer, latents: Sequence[Latents], rounds: int, generator: torch.Generator
) -> list[float]:
    """Run Lloyd's algorithm on the multi-scale encoding; return the error before and after rounds.

    Each round encodes all latents. It sets every code to the mean of the residuals that chose it,
    every scale's unit of length to the root mean square length of its residuals, and unused codes
    to random residuals. The error is the mean square of the final residual. It may increase, so the
    best codebooks are kept. ``generator`` is on the CPU.
    """
    _start(quantizer, latents, generator)
    parameters = (quantizer.semantic, quantizer.pixel, quantizer.log_magnitude)
    best = [parameter.clone() for parameter in parameters]
    errors: list[float] = []
    for round_index in range(rounds + 1):
        statistics = _Statistics(quantizer, generator)
        error, size = 0.0, 0
        for features, grids in latents:
            residual = quantizer.codebook.subtract_codes(features, grids, statistics.choose)
            error += float(residual.square().sum())
            size += residual.numel()
        errors.append(error / size)
        if errors[-1] <= min(errors):
            best = [parameter.clone() for parameter in parameters]
        if round_index == rounds:
            break
        means = statistics.sums / statistics.counts.clamp_min(1)[:, None]
        unused = statistics.counts == 0
        _set_codes(quantizer, means, unused, torch.cat(statistics.samples), generator)
        statistics.set_units()
    for parameter, value in zip(parameters, best, strict=True):
        parameter.copy_(value)
    return errors


@torch.no_grad()
def restart_unused_codes(
    quantizer: Quantizer, used: Tensor, latents: Latents, generator: torch.Generator
) -> int:
    """Set codes that are false in ``used`` [V] to residuals of ``latents``; return their number."""
    unused = ~used.cpu()
    if unused.any():
        statistics = _Statistics(quantizer, generator)
        quantizer.codebook.subtract_codes(*latents, statistics.choose)
        table = torch.cat([quantizer.semantic, quantizer.pixel], dim=1).cpu()
        _set_codes(quantizer, table, unused, torch.cat(statistics.samples), generator)
    return int(unused.sum())


class _Statistics:
    """Statistics of the residuals per scale and per code, from one pass over latents."""

    def __init__(self, quantizer: Quantizer, generator: torch.Generator) -> None:
        self.quantizer, self.generator, self.keys = quantizer, generator, quantizer.search_keys()
        self.sums = torch.zeros(quantizer.num_codes, sum(quantizer.dims))  # in units of the scale
        self.counts = torch.zeros(quantizer.num_codes)
        self.squares = torch.zeros(MAX_SCALES, 2)  # squared lengths of each branch
        self.numbers = torch.zeros(MAX_SCALES)
        self.samples: list[Tensor] = []  # random residuals, in units of the scale
        self.unscaled: list[tuple[int, Tensor]] = []  # the same with their scale, without units

    def measure(self, scale: int, rows: Tensor) -> Tensor:
        """Add residuals to the statistics per scale; return code 0 for all of them."""
        flat = rows.flatten(0, 1).cpu()
        width = self.quantizer.dims[0]
        self.squares[scale, 0] += flat[:, :width].square().sum()
        self.squares[scale, 1] += flat[:, width:].square().sum()
        self.numbers[scale] += len(flat)
        sample = torch.randperm(len(flat), generator=self.generator)[:_SAMPLED_ROWS]
        self.unscaled.append((scale, flat[sample]))
        self.samples.append(flat[sample] / self.quantizer.magnitude(scale).cpu())
        return rows.new_zeros(rows.shape[:2], dtype=torch.long)

    def choose(self, scale: int, rows: Tensor) -> Tensor:
        """Add residuals to the statistics of their nearest codes; return these codes."""
        self.measure(scale, rows)
        codes = self.quantizer.nearest(rows, scale, keys=self.keys)[0][..., 0]
        scaled = (rows / self.quantizer.magnitude(scale)).flatten(0, 1)
        flat = codes.flatten().cpu()
        self.sums.index_add_(0, flat, scaled.cpu())
        self.counts += torch.bincount(flat, minlength=len(self.counts))
        return codes

    def set_units(self) -> None:
        """Set the units to root mean square lengths; a scale without data copies the one before."""
        units = self.quantizer.log_magnitude
        for scale in range(MAX_SCALES):
            if self.numbers[scale] > 0:
                mean = self.squares[scale] / self.numbers[scale]
                units[scale] = mean.clamp_min(1e-8).log() / 2
            elif scale > 0:
                units[scale] = units[scale - 1]


def _start(quantizer: Quantizer, latents: Sequence[Latents], generator: torch.Generator) -> None:
    """Initialize the units and the codes from the features, averaged over cells at each scale."""
    quantizer.semantic.zero_()
    quantizer.pixel.zero_()  # so that `measure` subtracts nothing
    statistics = _Statistics(quantizer, generator)
    for features, grids in latents:
        quantizer.codebook.subtract_codes(features, grids, statistics.measure)
    statistics.set_units()
    samples = [rows / quantizer.magnitude(scale).cpu() for scale, rows in statistics.unscaled]
    every = torch.ones(quantizer.num_codes, dtype=torch.bool)
    _set_codes(quantizer, statistics.sums, every, torch.cat(samples), generator)


def _set_codes(
    quantizer: Quantizer, table: Tensor, unused: Tensor, samples: Tensor, generator: torch.Generator
) -> None:
    """Set the codes to ``table`` [V, D], and unused codes to random rows of ``samples``.

    A row is used twice only after all rows were used, because one of two equal codes stays unused.
    """
    order = torch.randperm(len(samples), generator=generator)
    table = table.clone()
    table[unused] = samples[order[torch.arange(int(unused.sum())) % len(samples)]]
    quantizer.semantic.copy_(table[:, : quantizer.dims[0]])
    quantizer.pixel.copy_(table[:, quantizer.dims[0] :])
