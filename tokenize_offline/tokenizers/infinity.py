"""The tokenizers of Infinity (arXiv:2412.04431), with the schedules of its repository."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

from nextscale.infra.config import check_range
from nextscale.infra.recipe_paths import PathOrName
from nextscale.infra.sequence.schedules import Schedule, Schedules, parse_schedule
from nextscale.tokenize_offline.published.weights import PublishedWeights

if TYPE_CHECKING:
    import torch

    from nextscale.infra.networks.codebook import Codebook
    from nextscale.tokenize_offline.protocol import Network

_SQUARE_AND_TALL = (
    "1x1 2x2 4x4 6x6 8x8 12x12 16x16 20x20 24x24 32x32 40x40 48x48 64x64",
    "1x1 2x2 3x3 5x4 10x8 15x12 20x16 25x20 30x24 35x28 45x36 55x44 70x56",
    "1x1 2x2 4x3 8x6 12x9 16x12 20x15 24x18 28x21 36x27 48x36 60x45 72x54",
    "1x1 2x2 3x2 6x4 9x6 15x10 21x14 27x18 33x22 39x26 48x32 63x42 78x52",
    "1x1 2x2 3x3 7x4 11x6 14x8 21x12 28x16 35x20 42x24 56x32 70x40 84x48",
    "1x1 2x2 4x2 6x3 10x5 16x8 22x11 30x15 38x19 46x23 60x30 74x37 90x45",
    "1x1 2x2 5x2 10x4 15x6 20x8 25x10 30x12 40x16 50x20 65x26 80x32 100x40",
    "1x1 2x2 6x2 9x3 15x5 21x7 27x9 36x12 45x15 54x18 72x24 90x30 111x37",
)
_NUM_SCALES = {256: 7, 512: 10, 768: 12, 1024: 13}


def _create_schedules() -> Schedules:
    """Return Infinity's schedules. Wide ones are transposed, and lower levels use fewer scales."""
    square, *tall = [parse_schedule(text) for text in _SQUARE_AND_TALL]
    schedules = [square, *tall]
    for schedule in tall:
        transposed = tuple((width, height) for height, width in schedule.grids)
        schedules.append(Schedule(transposed))

    levels = {}
    for level, num_scales in _NUM_SCALES.items():
        levels[level] = [schedule.first(num_scales) for schedule in schedules]
    return Schedules(levels)


@dataclass(frozen=True, kw_only=True)
class Infinity(PublishedWeights):
    """Infinity's tokenizer, which uses bits instead of a codebook and has 15 aspect ratios."""

    schedules: ClassVar[Schedules] = _create_schedules()
    bitwise: ClassVar[bool] = True

    weights: PathOrName = "FoundationVision/Infinity"
    bits: int = 32  # Bits per code. Weights are published for 16, 24, 32 and 64 bits.

    def __post_init__(self) -> None:
        check_range(self, ("bits",), 1, 64)

    @property
    def num_codes(self) -> int:
        return 1 << self.bits

    @property
    def published_file(self) -> str:
        """The name of the weight file. Two files have 32 bits, and Infinity-2B uses "reg"."""
        suffix = "reg" if self.bits == 32 else ""
        return f"infinity_vae_d{self.bits}{suffix}.pth"

    def load_codebook(self) -> "Codebook":
        from nextscale.tokenize_offline.published.infinity_network import create_codebook

        return create_codebook(self.bits)

    def load(self, device: "torch.device") -> "Network":
        from nextscale.tokenize_offline.published.infinity_network import InfinityNetwork

        return InfinityNetwork(self.path, self.bits, device)
