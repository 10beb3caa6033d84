"""The tokenizer `latent` with its real quantizer, but with pixels instead of an autoencoder."""

from dataclasses import dataclass

from nextscale.tokenize_offline.latent.network import LatentNetwork
from nextscale.tokenize_offline.tokenizers.latent import Latent


class EveryEighthPixel:
    has_time_axis = False

    def encode(self, pixels):
        return 4 * pixels[:, [0, 1, 2, 0], ::8, ::8]


@dataclass(frozen=True, kw_only=True)
class TinyLatent(Latent):
    def load(self, device):
        return LatentNetwork(EveryEighthPixel(), self.load_codebook().to(device))
