"""A bitwise tokenizer without weights. In a recipe: `tokenizer: {use: "own_tokenizer:Mosaic"}`."""

from dataclasses import dataclass

import torch
import torch.nn.functional as F
from torch import Tensor

from nextscale import Codebook, Schedules, parse_schedule

BITS = 48  # a cell of 16 x 16 pixels has 4 x 4 tiles with 3 colours
STEPS = (0.2, 0.2, 0.25, 0.3, 0.4, 0.25, 0.12)  # what a bit adds or subtracts, at each scale
GRIDS = {
    64: ["1x1 2x2 2x2 3x3 4x4 4x4 4x4"],
    128: ["1x1 2x2 3x3 5x5 8x8 8x8 8x8", "1x1 1x2 2x3 4x6 6x9 6x9 6x9"],
    256: ["1x1 2x2 4x4 8x8 16x16 16x16 16x16", "1x1 2x3 4x6 8x12 12x18 12x18 12x18"],
}


@dataclass(frozen=True)
class Mosaic:
    """Describes the tokenizer. Fields of the class would be its parameters in a recipe."""

    schedules = Schedules({level: [*map(parse_schedule, texts)] for level, texts in GRIDS.items()})
    bitwise = True
    num_codes = 2**BITS
    identity = str(STEPS)  # usually a hash of the weights

    def load(self, device: torch.device) -> "MosaicNetwork":
        gains = torch.tensor(STEPS)[:, None].expand(-1, BITS)
        codebook = Codebook(torch.eye(BITS), bitwise=True, interpolation="bilinear", gains=gains)
        return MosaicNetwork(codebook.to(device))


@dataclass(frozen=True)
class MosaicNetwork:
    codebook: Codebook

    def encode(self, pixels: Tensor) -> Tensor:
        return F.pixel_unshuffle(F.avg_pool2d(pixels, 4), 4)

    def decode(self, features: Tensor) -> Tensor:
        return F.interpolate(F.pixel_shuffle(features, 4), scale_factor=4, mode="bicubic")
