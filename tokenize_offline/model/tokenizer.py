"""The tokenizer network: a pixel and a semantic encoder, the quantizer and two decoders.

Pixels [B, 3, H, W] in [-1, 1] become features [B, D, H/16, W/16], with D = semantic + pixel
channels, which the quantizer converts to codes. The pixel decoder reconstructs the image from both
branches. The semantic decoder predicts the features of a frozen teacher from the semantic branch
alone, so that the shared index also encodes semantics (paper, section 2.1; TokenFlow).

H and W may be any multiples of 16. The pixel branch consists of convolutions without normalization
over the image, so a feature depends only on its surroundings. The same holds for the semantic
encoder of the small tokenizer. The full-size one is SigLIP2-NaFlex, which attends to all patches.
"""

import dataclasses
from collections.abc import Iterator
from itertools import groupby
from typing import cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from nextscale.infra.networks.codebook import Codebook
from nextscale.tokenize_offline.model.quantizer import Quantizer
from nextscale.tokenize_offline.model.settings import TokenizerSettings
from nextscale.tokenize_offline.model.vision_transformer import VisionTransformer


class Tokenizer(nn.Module):
    """Encoders, quantizer and decoders."""

    def __init__(self, settings: TokenizerSettings) -> None:
        super().__init__()
        self.settings = settings
        dim = settings.semantic_dim + settings.pixel_dim
        fine, middle, coarse = settings.encoder_channels
        one, two, three = settings.encoder_blocks
        self.pixel_encoder = nn.Sequential(
            nn.PixelUnshuffle(4),
            nn.Conv2d(48, fine, 3, padding=1),
            *(ResidualBlock(fine) for _ in range(one)),
            _down(fine, middle),
            *(ResidualBlock(middle) for _ in range(two)),
            _down(middle, coarse),
            *(ResidualBlock(coarse) for _ in range(three)),
            nn.SiLU(),
            nn.Conv2d(coarse, settings.pixel_dim, 1),
        )
        self.semantic_encoder = _semantic_encoder(settings)
        self.quantizer = Quantizer(
            settings.num_codes, settings.semantic_dim, settings.pixel_dim, settings.pixel_weight
        )
        coarse, middle, fine = settings.decoder_channels
        three, two, one = settings.decoder_blocks
        self.pixel_decoder = nn.Sequential(
            nn.Conv2d(dim, coarse, 3, padding=1),
            *(ResidualBlock(coarse) for _ in range(three)),
            _up(coarse, middle),
            *(ResidualBlock(middle) for _ in range(two)),
            _up(middle, fine),
            *(ResidualBlock(fine) for _ in range(one)),
            nn.SiLU(),
            nn.Conv2d(fine, 48, 3, padding=1),
            nn.PixelShuffle(4),
        )
        self.semantic_decoder = _semantic_decoder(settings)
        self.teacher_mean: Tensor
        self.teacher_deviation: Tensor
        self.register_buffer("teacher_mean", torch.zeros(settings.teacher_dim))
        self.register_buffer("teacher_deviation", torch.ones(settings.teacher_dim))

    @property
    def device(self) -> torch.device:
        return self.quantizer.semantic.device

    def pretrained(self) -> Iterator[nn.Parameter]:
        """Return the weights that `siglip2.initialise` sets; none in the small tokenizer."""
        return iter(()) if self.settings.siglip2 is None else self.semantic_encoder[0].parameters()

    @property
    def codebook(self) -> Codebook:
        """The codebook. A trainer's embedding of a code consists of its vector and its search key.

        The inputs of a model are linear in the former, and its logits in the latter.
        """
        codebook = self.quantizer.codebook
        embeddings = torch.cat([codebook.vectors, self.quantizer.search_keys().T], dim=1)
        return dataclasses.replace(codebook, embeddings=embeddings)

    def nearest(self, rows: Tensor, scale: int, k: int) -> tuple[Tensor, Tensor]:
        """See `Quantizer.nearest`."""
        return self.quantizer.nearest(rows, scale, k)

    def encode(self, pixels: Tensor) -> Tensor:
        """Encode pixels [B, 3, H, W] in [-1, 1] to [B, semantic + pixel channels, H/16, W/16]."""
        return torch.cat([self.semantic_encoder(pixels), self.pixel_encoder(pixels)], dim=1)

    def decode(self, features: Tensor) -> Tensor:
        """Reconstruct pixels [B, 3, H, W], about [-1, 1] but not clipped, from features."""
        return self.pixel_decoder(features)

    def decode_semantics(self, features: Tensor) -> Tensor:
        """Predict the teacher's standardized features from the semantic branch of ``features``."""
        return self.semantic_decoder(features[:, : self.settings.semantic_dim])

    def standardize(self, teacher_features: Tensor) -> Tensor:
        """Scale the teacher's features [B, T, h, w] to mean 0 and deviation 1 per channel."""
        mean, deviation = self.teacher_mean[:, None, None], self.teacher_deviation[:, None, None]
        return (teacher_features.float() - mean) / deviation


def double_decoder(tokenizer: Tokenizer) -> Tokenizer:
    """Return a copy of the tokenizer with twice the blocks in its pixel decoder.

    The last training stage has a decoder of twice the capacity (paper, section 3.1). The new blocks
    start as identities, so the reconstructions are the same until training continues.
    """
    one, two, three = tokenizer.settings.decoder_blocks
    settings = dataclasses.replace(tokenizer.settings, decoder_blocks=(2 * one, 2 * two, 2 * three))
    larger = Tokenizer(settings)
    weights = tokenizer.state_dict()
    rest = {name: value for name, value in weights.items() if not name.startswith("pixel_decoder.")}
    larger.load_state_dict(larger.state_dict() | rest)
    runs = zip(_runs(larger.pixel_decoder), _runs(tokenizer.pixel_decoder), strict=True)
    for new_layers, trained_layers in runs:
        for new, trained in zip(new_layers, trained_layers, strict=False):
            new.load_state_dict(trained.state_dict())
    return larger


def _runs(layers: nn.Sequential) -> list[list[nn.Module]]:
    """Split the layers into runs of blocks and runs of other layers."""
    return [list(run) for _, run in groupby(layers, lambda layer: isinstance(layer, ResidualBlock))]


def _semantic_encoder(settings: TokenizerSettings) -> nn.Sequential:
    """Create the network from pixels [B, 3, H, W] to [B, semantic_dim, H/16, W/16]."""
    if settings.siglip2 is not None:
        width = settings.siglip2.hidden_size
        return nn.Sequential(
            settings.siglip2.build(),
            nn.Conv2d(width, width, 1),
            nn.Tanh(),
            nn.Conv2d(width, settings.semantic_dim, 1),
        )
    wide, deep = settings.semantic_channels
    return nn.Sequential(
        nn.PixelUnshuffle(8),
        nn.Conv2d(192, wide, 1),
        ResidualBlock(wide),
        _down(wide, deep),
        ResidualBlock(deep),
        nn.SiLU(),
        nn.Conv2d(deep, settings.semantic_dim, 1),
    )


def _semantic_decoder(settings: TokenizerSettings) -> nn.Sequential:
    """Create the network from [B, semantic_dim, h, w] to [B, teacher_dim, h, w]."""
    width = settings.teacher_dim
    if settings.semantic_decoder_layers:
        return nn.Sequential(
            VisionTransformer(
                channels=settings.semantic_dim,
                patch_size=1,
                width=width,
                intermediate=4 * width,
                num_heads=settings.semantic_decoder_heads,
                num_layers=settings.semantic_decoder_layers,
                num_positions=256,  # 16 x 16: a square image at level 256
            ),
            nn.Conv2d(width, width, 1),
            nn.Tanh(),
            nn.Conv2d(width, width, 1),
        )
    first, last = nn.Conv2d(settings.semantic_dim, width, 1), nn.Conv2d(width, width, 1)
    return nn.Sequential(first, nn.SiLU(), last)


class ResidualBlock(nn.Module):
    """x + conv(act(conv(act(x)))). The second convolution starts at zero: an identity."""

    def __init__(self, channels: int) -> None:
        super().__init__()
        self.first = nn.Conv2d(channels, channels, 3, padding=1)
        self.second = nn.Conv2d(channels, channels, 3, padding=1)
        nn.init.zeros_(self.second.weight)
        nn.init.zeros_(cast(Tensor, self.second.bias))

    def forward(self, x: Tensor) -> Tensor:
        return x + self.second(F.silu(self.first(F.silu(x))))


def _down(channels: int, out: int) -> nn.Module:
    return nn.Sequential(nn.PixelUnshuffle(2), nn.Conv2d(4 * channels, out, 1))


def _up(channels: int, out: int) -> nn.Module:
    return nn.Sequential(nn.Conv2d(channels, 4 * out, 1), nn.PixelShuffle(2))
