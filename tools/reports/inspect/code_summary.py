"""PSNR, flipped codes and codebook usage of inspected images, for each scale."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch

from nextscale.pipelines.summary.funnel import text_table
from nextscale.tokenize_offline.metrics import perplexity
from nextscale.tools.pages.charts import LineChart, line_chart
from nextscale.tools.reports.inspect.coded_images import CodedImage, Reconstruction


class ScaleSummary(NamedTuple):
    """Code statistics over all inspected images, for one scale or for all scales together."""

    name: str
    num_codes: int
    sampled: float | None  # Fraction of codes that were sampled instead of taking the nearest.
    flipped: float  # Fraction of input codes that differ from their target code.
    target_db: float  # Mean PSNR of the target codes, decoded up to this scale.
    input_db: float  # Mean PSNR of the input codes, decoded up to this scale.
    num_used: int  # Number of distinct target codes.
    usage: float  # Fraction of the codebook that is used.
    perplexity: float


class RoleSummary(NamedTuple):
    """Code statistics for either target or condition images, which get different noise."""

    role: str
    num_images: int
    scales: list[ScaleSummary]
    total: ScaleSummary

    @property
    def title(self) -> str:
        return f"{self.num_images:,} {self.role} image{'s' if self.num_images != 1 else ''}"

    @property
    def psnr(self) -> LineChart | None:
        """A chart of the mean PSNR after each scale."""
        return self._chart(
            ("from targets, dB", [scale.target_db for scale in self.scales]),
            ("from inputs, dB", [scale.input_db for scale in self.scales]),
        )

    @property
    def flips(self) -> LineChart | None:
        """A chart of the percentages of sampled and of flipped codes at each scale."""
        return self._chart(
            (
                "sampled, %",
                [100 * scale.sampled for scale in self.scales if scale.sampled is not None],
            ),
            ("flipped, %", [100 * scale.flipped for scale in self.scales]),
        )

    def _chart(self, *lines: tuple[str, list[float]]) -> LineChart | None:
        """Plot named lists, which have one value per scale, against the scale numbers from 1."""
        series = []
        for name, values in lines:
            points = [(float(scale), value) for scale, value in enumerate(values, start=1)]
            series.append((name, points))
        return line_chart(series)

    def text(self) -> list[str]:
        """Return the lines of a table for the terminal, with a row per scale and a total."""
        headers = (
            "scale",
            "codes",
            "sampled",
            "flipped",
            "targets dB",
            "inputs dB",
            "used",
            "of codebook",
            "perplexity",
        )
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
        return [self.title, *text_table(headers, rows)]


def summarize(
    role: str, images: Sequence[tuple[CodedImage, Reconstruction]], codebook_size: int
) -> RoleSummary:
    """Compute PSNR, noise and codebook usage for each scale, over a set of images.

    Args:
        role: The images' role, "target" or "condition".
        images: The codes and PSNR values of each image. Images with a different number of scales
            than the first are ignored.
        codebook_size: The number of possible codes.
    """
    first_image, _ = images[0]
    num_scales = first_image.schedule.num_scales
    images = [
        (image, decoded) for image, decoded in images if image.schedule.num_scales == num_scales
    ]

    # Noise is counted per scale. A code is "sampled" if it was drawn instead of taking the nearest,
    # and "flipped" if the input code then differs from the target code.
    flipped = np.sum([image.flipped for image, _ in images], axis=0)
    sampled = [image.sampled for image, _ in images if image.sampled is not None]
    target_db = np.mean([decoded.target_db for _, decoded in images], axis=0)
    input_db = np.mean([decoded.input_db for _, decoded in images], axis=0)
    codes_by_image = [
        np.split(image.target_codes, image.schedule.code_ends[:-1]) for image, _ in images
    ]

    def summary(name: str, scales: slice) -> ScaleSummary:
        """Pool the statistics of a range of scales. The PSNR is measured after its last scale."""
        selected_codes = []
        for codes_by_scale in codes_by_image:
            selected_codes += codes_by_scale[scales]
        codes = np.concatenate(selected_codes)
        total = len(codes)
        _, counts = np.unique(codes, return_counts=True)
        num_used = len(counts)

        sampled_fraction = None
        if len(sampled) == len(images):
            sampled_fraction = float(np.sum(sampled, axis=0)[scales].sum() / total)

        return ScaleSummary(
            name=name,
            num_codes=total,
            sampled=sampled_fraction,
            flipped=float(flipped[scales].sum() / total),
            target_db=float(target_db[scales][-1]),
            input_db=float(input_db[scales][-1]),
            num_used=num_used,
            usage=num_used / codebook_size,
            perplexity=float(perplexity(torch.from_numpy(counts))),
        )

    scales = [summary(str(scale + 1), slice(scale, scale + 1)) for scale in range(num_scales)]
    return RoleSummary(role, len(images), scales, summary("all", slice(None)))
