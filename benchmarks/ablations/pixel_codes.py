"""The codes of the tokenizer `latent`, with an autoencoder that needs no network.

Calibration, quantizer, bit flips, inputs and head are the product's. Only the autoencoder differs:
its latents are the image's pixels at a quarter of the resolution.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from nextscale.infra.image.pixels import Pixels
from nextscale.infra.networks.calibration import read_calibration
from nextscale.infra.networks.latent_codebook import LatentCodebook
from nextscale.infra.recipe_paths import FilePath
from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.infra.sequence.schedules import PIXELS_PER_CELL
from nextscale.tokenize_offline.codes import to_unit
from nextscale.tokenize_offline.latent.calibrate import fit_calibration
from nextscale.tokenize_offline.latent.network import LatentNetwork

FACTOR = 4
BITS = 32


class PixelAutoencoder:
    """Replaces `AutoencoderNetwork`."""

    has_time_axis = False

    def uses_bf16_encoder(self, device: torch.device) -> bool:
        return False

    def encode(self, pixels: Tensor) -> Tensor:
        return F.avg_pool2d(pixels, FACTOR)

    def decode(self, latents: Tensor) -> Tensor:
        return F.interpolate(latents, scale_factor=FACTOR, mode="bicubic")


@dataclass(frozen=True)
class PixelCodes:
    """A visual tokenizer. In a recipe: `{use: "...:PixelCodes", calibration: PATH}`."""

    calibration: FilePath  # The file of `write_calibration`.

    schedules = PAPER
    bitwise = True
    num_codes = 2**BITS

    @property
    def identity(self) -> str:
        return read_calibration(self.calibration).identity

    def load(self, device: torch.device) -> LatentNetwork:
        codebook = LatentCodebook.from_calibration(read_calibration(self.calibration))
        autoencoder: Any = PixelAutoencoder()
        return LatentNetwork(autoencoder, codebook.to(device))


def write_calibration(path: Path, images: Sequence[Pixels]) -> None:
    """Fit the codes to square images [level, level, 3]."""
    checkpoint = SimpleNamespace(model="pixels", commit=None)
    files: Any = SimpleNamespace(
        checkpoint=checkpoint, weights_hash="pixels", patch_size=PIXELS_PER_CELL // FACTOR
    )
    level = len(images[0])
    latents = PixelAutoencoder().encode(to_unit(images))
    path.write_bytes(fit_calibration(files, PAPER, {level: latents}, BITS).to_bytes())
