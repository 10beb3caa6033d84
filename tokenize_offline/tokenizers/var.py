"""The tokenizer of VAR (arXiv:2404.02905), with the schedules of FoundationVision/VAR."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

from nextscale.infra.recipe_paths import PathOrName
from nextscale.infra.sequence.schedules import Schedules, square
from nextscale.tokenize_offline.published.weights import PublishedWeights

if TYPE_CHECKING:
    import torch

    from nextscale.tokenize_offline.protocol import Network


@dataclass(frozen=True, kw_only=True)
class Var(PublishedWeights):
    """VAR's tokenizer for square images: 4,096 codes of 32 dimensions, trained at level 256."""

    schedules: ClassVar[Schedules] = Schedules(
        {
            256: [square(1, 2, 3, 4, 5, 6, 8, 10, 13, 16)],
            512: [square(1, 2, 3, 4, 6, 9, 13, 18, 24, 32)],
            1024: [square(1, 2, 3, 4, 5, 7, 9, 12, 16, 21, 27, 36, 48, 64)],
        }
    )
    num_codes: ClassVar[int] = 4096

    weights: PathOrName = "FoundationVision/var"

    @property
    def published_file(self) -> str:
        return "vae_ch160v4096z32.pth"

    def load(self, device: "torch.device") -> "Network":
        from nextscale.tokenize_offline.published.var_network import VarNetwork

        return VarNetwork(self.path, self.num_codes, device)
