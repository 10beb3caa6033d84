"""PSNR, flipped codes and codebook usage of inspected images, for each scale."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch

from nextscale.pipelines.pages.charts import LineChart, line_chart
from nextscale.pipelines.phases.summary.funnel import text_table
from nextscale.pipelines.reports.inspect.coded_images import CodedImage, Reconstruction
from nextscale.tokenize_offline.training.evaluation import perplexity


class ScaleSummary(NamedTuple):
    """One scale of all images, or all scales."""

    name: str
    num_codes: int
    sampled: float | None  # share of codes that were sampled instead of the nearest
    flipped: float  # share of input codes that differ from the target code
    target_db: float  # mean PSNR after this scale
    input_db: float
    num_used: int  # different target codes
    usage: float  # as a share of the codebook
    perplexity: float


class RoleSummary(NamedTuple):
    """All images of a role. Targets and conditions have different noise."""

    role: str
    num_images: int
    scales: list[ScaleSummary]
    total: ScaleSummary

    @property
    def title(self) -> str:
        return f"{self.num_images:,} {self.role} image{'s' if self.num_images != 1 else ''}"

    @property
    def psnr(self) -> LineChart | None:
        return self._chart(
            ("from targets, dB", [scale.target_db for scale in self.scales]),
            ("from inputs, dB", [scale.input_db for scale in self.scales]),
        )

    @property
    def flips(self) -> LineChart | None:
        return self._chart(
            ("sampled, %", [100 * s.sampled for s in self.scales if s.sampled is not None]),
            ("flipped, %", [100 * scale.flipped for scale in self.scales]),
        )

    def _chart(self, *lines: tuple[str, list[float]]) -> LineChart | None:
        return line_chart(
            (name, [(float(scale), value) for scale, value in enumerate(values, 1)])
            for name, values in lines
        )

    def text(self) -> list[str]:
        """Return a table for the terminal."""
        heads = ("scale", "codes", "sampled", "flipped", "targets dB", "inputs dB")
        rows = [
            (
                scale.name,
                f"{scale.num_codes:,}",
                "-" if scale.sampled is None else f"{scale.sampled:.1%}",
                f"{scale.flipped:.1%}",
                f"{scale.target_db:.2f}",
                f"{scale.input_db:.2f}",
                f"{scale.num_used:,}",
                f"{scale.usage:.1%}",
                f"{scale.perplexity:,.1f}",
            )
            for scale in (*self.scales, self.total)
        ]
        return [self.title, *text_table((*heads, "used", "of codebook", "perplexity"), rows)]


def summarize(
    role: str, images: Sequence[tuple[CodedImage, Reconstruction]], codebook_size: int
) -> RoleSummary:
    """Summarize those images of a role that have as many scales as the first one."""
    num_scales = images[0][0].schedule.num_scales
    images = [pair for pair in images if pair[0].schedule.num_scales == num_scales]
    num_codes = np.sum([image.num_codes for image, _ in images], axis=0)
    flipped = np.sum([image.flipped for image, _ in images], axis=0)
    sampled = [image.sampled for image, _ in images if image.sampled is not None]
    target_db = np.mean([decoded.target_db for _, decoded in images], axis=0)
    input_db = np.mean([decoded.input_db for _, decoded in images], axis=0)
    by_scale = [np.split(i.target_codes, i.schedule.code_ends[:-1]) for i, _ in images]

    def summary(name: str, scales: slice) -> ScaleSummary:
        codes = np.concatenate([part for parts in by_scale for part in parts[scales]])
        total, counts = len(codes), np.unique(codes, return_counts=True)[1]
        num_used = len(counts)
        is_known = len(sampled) == len(images)
        return ScaleSummary(
            name=name,
            num_codes=total,
            sampled=float(np.sum(sampled, axis=0)[scales].sum() / total) if is_known else None,
            flipped=float(flipped[scales].sum() / total),
            target_db=float(target_db[scales][-1]),
            input_db=float(input_db[scales][-1]),
            num_used=num_used,
            usage=num_used / codebook_size,
            perplexity=float(perplexity(torch.from_numpy(counts))),
        )

    scales = [summary(str(s + 1), slice(s, s + 1)) for s in range(len(num_codes))]
    return RoleSummary(role, len(images), scales, summary("all", slice(None)))
