"""The tokenizers of TokenFlow (arXiv:2412.03069), with the schedules of ByteFlow-AI/TokenFlow."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Literal

from nextscale.infra.recipe_paths import PathOrName
from nextscale.infra.sequence.schedules import Schedules, square
from nextscale.tokenize_offline.published.weights import PublishedWeights

if TYPE_CHECKING:
    import torch

    from nextscale.tokenize_offline.protocol import Network

_CLIP = square(1, 2, 4, 6, 8, 10, 12, 14, 16)
_SIGLIP = square(1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 12, 14, 17, 22, 27)
_SCHEDULES = {
    "clip": Schedules({224: [_CLIP.first(8)], 256: [_CLIP]}),
    "siglip": Schedules({384: [_SIGLIP]}, pixels_per_cell=384 / 27),
}
_FILES = {"clip": "tokenflow_clipb_32k_enhanced.pt", "siglip": "tokenflow_siglip_32k.pt"}


@dataclass(frozen=True, kw_only=True)
class TokenFlow(PublishedWeights):
    """TokenFlow's tokenizer for square images, with 32,768 pairs of semantic and pixel codes."""

    num_codes: ClassVar[int] = 32_768
    memory_gb: ClassVar[float] = 5.0

    weights: PathOrName = "ByteFlow-AI/TokenFlow"
    # The semantic encoder. `clip` supports the levels 224 and 256, and `siglip` the level 384.
    encoder: Literal["clip", "siglip"] = "clip"

    @property
    def schedules(self) -> Schedules:
        return _SCHEDULES[self.encoder]

    @property
    def published_file(self) -> str:
        return _FILES[self.encoder]

    def load(self, device: "torch.device") -> "Network":
        from nextscale.tokenize_offline.published.tokenflow_network import TokenFlowNetwork

        return TokenFlowNetwork(self.path, self.encoder, self.num_codes, device)
