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
    """Our visual tokenizer, which converts between pixels, features and multi-scale codes."""

    def __init__(self, settings: TokenizerSettings) -> None:
        super().__init__()
        self.settings = settings
        self.pixel_encoder = _pixel_encoder(settings)
        self.semantic_encoder = _semantic_encoder(settings)
        self.quantizer = create_quantizer(settings)
        self.pixel_decoder = _pixel_decoder(settings)
        self.semantic_decoder = _semantic_decoder(settings)

        self.teacher_mean: Tensor
        self.teacher_deviation: Tensor
        self.register_buffer("teacher_mean", torch.zeros(settings.teacher_dim))
        self.register_buffer("teacher_deviation", torch.ones(settings.teacher_dim))

    @property
    def device(self) -> torch.device:
        return self.quantizer.semantic.device

    def pretrained(self) -> Iterator[nn.Parameter]:
        """Return the parameters of the pretrained SigLIP 2 encoder, if the tokenizer has one."""
        if self.settings.siglip2 is None:
            return iter(())
        return self.semantic_encoder[0].parameters()

    @property
    def codebook(self) -> Codebook:
        """The codebook, with initial code embeddings for a trainer."""
        return self.quantizer.embedded_codebook

    def nearest(self, rows: Tensor, scale: int, k: int) -> tuple[Tensor, Tensor]:
        """Return the indices and squared distances of the k codes nearest to ``rows`` [B, n, D]."""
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
        mean = self.teacher_mean[:, None, None]
        deviation = self.teacher_deviation[:, None, None]
        return (teacher_features.float() - mean) / deviation


def double_decoder(tokenizer: Tokenizer) -> Tokenizer:
    """Return a copy of the tokenizer with twice the blocks in its pixel decoder.

    The last training stage has a decoder of twice the capacity (paper, section 3.1). The new blocks
    start as identities, so the reconstructions are the same until training continues.
    """
    coarse, middle, fine = tokenizer.settings.decoder_blocks
    doubled_blocks = (2 * coarse, 2 * middle, 2 * fine)
    settings = dataclasses.replace(tokenizer.settings, decoder_blocks=doubled_blocks)
    larger = Tokenizer(settings)

    weights = tokenizer.state_dict()
    unchanged = {
        name: value for name, value in weights.items() if not name.startswith("pixel_decoder.")
    }
    larger.load_state_dict(larger.state_dict() | unchanged)

    # The trained blocks fill the first half of each group of residual blocks.
    new_groups = _group_layers(larger.pixel_decoder)
    trained_groups = _group_layers(tokenizer.pixel_decoder)
    for new_layers, trained_layers in zip(new_groups, trained_groups, strict=True):
        for new, trained in zip(new_layers, trained_layers, strict=False):
            new.load_state_dict(trained.state_dict())
    return larger


def _group_layers(layers: nn.Sequential) -> list[list[nn.Module]]:
    """Split layers into alternating groups of consecutive residual blocks and of other layers."""
    groups = groupby(layers, key=lambda layer: isinstance(layer, ResidualBlock))
    return [list(group) for _, group in groups]


def create_quantizer(settings: TokenizerSettings) -> Quantizer:
    """Return the quantizer of a tokenizer, with random weights."""
    return Quantizer(
        settings.num_codes, settings.semantic_dim, settings.pixel_dim, settings.pixel_weight
    )


def _pixel_encoder(settings: TokenizerSettings) -> nn.Sequential:
    """Create the network that maps pixels [B, 3, H, W] to [B, pixel_dim, H/16, W/16]."""
    fine, middle, coarse = settings.encoder_channels
    fine_blocks, middle_blocks, coarse_blocks = settings.encoder_blocks
    return nn.Sequential(
        nn.PixelUnshuffle(4),
        nn.Conv2d(3 * 4**2, fine, 3, padding=1),
        *_residual_blocks(fine, fine_blocks),
        _downsampling_layer(fine, middle),
        *_residual_blocks(middle, middle_blocks),
        _downsampling_layer(middle, coarse),
        *_residual_blocks(coarse, coarse_blocks),
        nn.SiLU(),
        nn.Conv2d(coarse, settings.pixel_dim, 1),
    )


def _pixel_decoder(settings: TokenizerSettings) -> nn.Sequential:
    """Create the network that maps the features [B, D, H/16, W/16] of both branches to pixels."""
    coarse, middle, fine = settings.decoder_channels
    coarse_blocks, middle_blocks, fine_blocks = settings.decoder_blocks
    return nn.Sequential(
        nn.Conv2d(settings.semantic_dim + settings.pixel_dim, coarse, 3, padding=1),
        *_residual_blocks(coarse, coarse_blocks),
        _upsampling_layer(coarse, middle),
        *_residual_blocks(middle, middle_blocks),
        _upsampling_layer(middle, fine),
        *_residual_blocks(fine, fine_blocks),
        nn.SiLU(),
        nn.Conv2d(fine, 3 * 4**2, 3, padding=1),
        nn.PixelShuffle(4),
    )


def _semantic_encoder(settings: TokenizerSettings) -> nn.Sequential:
    """Create the network that maps pixels [B, 3, H, W] to [B, semantic_dim, H/16, W/16]."""
    if settings.siglip2 is not None:
        width = settings.siglip2.hidden_size
        return nn.Sequential(
            settings.siglip2.build(),
            nn.Conv2d(width, width, 1),
            nn.Tanh(),
            nn.Conv2d(width, settings.semantic_dim, 1),
        )

    fine, coarse = settings.semantic_channels
    return nn.Sequential(
        nn.PixelUnshuffle(8),
        nn.Conv2d(3 * 8**2, fine, 1),
        ResidualBlock(fine),
        _downsampling_layer(fine, coarse),
        ResidualBlock(coarse),
        nn.SiLU(),
        nn.Conv2d(coarse, settings.semantic_dim, 1),
    )


def _semantic_decoder(settings: TokenizerSettings) -> nn.Sequential:
    """Create the network that maps [B, semantic_dim, h, w] to [B, teacher_dim, h, w]."""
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
                num_positions=256,  # A square image at level 256 has 16 x 16 cells.
            ),
            nn.Conv2d(width, width, 1),
            nn.Tanh(),
            nn.Conv2d(width, width, 1),
        )
    return nn.Sequential(
        nn.Conv2d(settings.semantic_dim, width, 1), nn.SiLU(), nn.Conv2d(width, width, 1)
    )


class ResidualBlock(nn.Module):
    """Two convolutions with a shortcut. The second starts at zero, making the block an identity."""

    def __init__(self, channels: int) -> None:
        super().__init__()
        self.first = nn.Conv2d(channels, channels, 3, padding=1)
        self.second = nn.Conv2d(channels, channels, 3, padding=1)
        nn.init.zeros_(self.second.weight)
        nn.init.zeros_(cast(Tensor, self.second.bias))

    def forward(self, x: Tensor) -> Tensor:
        return x + self.second(F.silu(self.first(F.silu(x))))


def _residual_blocks(channels: int, count: int) -> list[ResidualBlock]:
    return [ResidualBlock(channels) for _ in range(count)]


def _downsampling_layer(channels: int, out_channels: int) -> nn.Module:
    return nn.Sequential(nn.PixelUnshuffle(2), nn.Conv2d(4 * channels, out_channels, 1))


def _upsampling_layer(channels: int, out_channels: int) -> nn.Module:
    return nn.Sequential(nn.Conv2d(channels, 4 * out_channels, 1), nn.PixelShuffle(2))
