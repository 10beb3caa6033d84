"""The architecture of tokenizers, without PyTorch."""

import math
from dataclasses import dataclass, fields
from typing import TYPE_CHECKING, Literal

from nextscale.infra.config import check_positive
from nextscale.infra.sequence.schedules import PIXELS_PER_CELL

if TYPE_CHECKING:
    from nextscale.tokenize_offline.model.vision_transformer import VisionTransformer


@dataclass(frozen=True, kw_only=True)
class Siglip2Settings:
    """The sizes of a vision encoder. The defaults are google/siglip2-so400m-patch16-naflex."""

    hidden_size: int = 1152  # Width of the transformer's hidden states.
    intermediate_size: int = 4304  # Width of the transformer's feed-forward layers.
    num_layers: int = 27  # Number of layers in the published model. The last one is not used.
    num_heads: int = 16  # Number of attention heads.
    # Number of learned position embeddings. They are interpolated, so images may have any size.
    num_patches: int = 256
    patch_size: int = 16  # Side of an image patch, in pixels. It must be 16.

    def __post_init__(self) -> None:
        check_positive(self, *(field.name for field in fields(self)))
        if self.hidden_size % self.num_heads:
            raise ValueError(
                f"hidden_size is {self.hidden_size}: use a multiple of num_heads, {self.num_heads}"
            )
        if self.num_layers < 2:
            raise ValueError("num_layers is 1: use 2 or more")
        if math.isqrt(self.num_patches) ** 2 != self.num_patches:
            raise ValueError(f"num_patches is {self.num_patches}: use a square number")
        if self.patch_size != PIXELS_PER_CELL:
            raise ValueError(f"patch_size is {self.patch_size}: use {PIXELS_PER_CELL}")

    def build(self) -> "VisionTransformer":
        """Create an encoder that maps [B, 3, H, W] in [-1, 1] to [B, hidden_size, H/16, W/16]."""
        from nextscale.tokenize_offline.model.vision_transformer import VisionTransformer

        return VisionTransformer(
            channels=3,
            patch_size=self.patch_size,
            width=self.hidden_size,
            intermediate=self.intermediate_size,
            num_heads=self.num_heads,
            num_layers=self.num_layers - 1,  # The published model's last layer is not used.
            num_positions=self.num_patches,
        )


@dataclass(frozen=True)
class TokenizerSettings:
    """The architecture of a tokenizer, which is stored next to its weights."""

    # Type of the semantic encoder: a small convolutional network, or a pretrained SigLIP 2.
    semantic_encoder: Literal["convolutions", "siglip2"] = "convolutions"
    num_codes: int = 4096  # Size of the codebook. Each code has a semantic and a pixel vector.
    semantic_dim: int = 8  # Number of channels in the semantic vector of a code.
    pixel_dim: int = 16  # Number of channels in the pixel vector of a code.
    # Weight of the pixel distance when the nearest code is chosen. The semantic distance has 1.
    pixel_weight: float = 2.0
    # Channels of the pixel encoder at 1/4, 1/8 and 1/16 of the image size.
    encoder_channels: tuple[int, int, int] = (64, 128, 160)
    # Residual blocks in the pixel encoder at 1/4, 1/8 and 1/16 of the image size.
    encoder_blocks: tuple[int, int, int] = (1, 1, 2)
    # Channels of the pixel decoder at 1/16, 1/8 and 1/4 of the image size.
    decoder_channels: tuple[int, int, int] = (160, 128, 64)
    # Residual blocks in the pixel decoder at 1/16, 1/8 and 1/4 of the image size. The last training
    # stage doubles them.
    decoder_blocks: tuple[int, int, int] = (1, 1, 1)
    # Channels of the convolutional semantic encoder at 1/8 and 1/16 of the image size.
    semantic_channels: tuple[int, int] = (64, 80)
    # Sizes of the SigLIP 2 encoder. They are required if `semantic_encoder` is siglip2.
    siglip2: Siglip2Settings | None = None
    # Feature channels of the frozen teacher network, which the semantic decoder learns to predict
    # at 1/16 of the image size.
    teacher_dim: int = 112
    # Number of transformer layers in the semantic decoder, whose width is `teacher_dim`. With 0,
    # the decoder consists of two convolutions.
    semantic_decoder_layers: int = 0
    semantic_decoder_heads: int = 16  # Number of attention heads in the semantic decoder.

    def __post_init__(self) -> None:
        check_positive(
            self, "num_codes", "semantic_dim", "pixel_dim", "pixel_weight", "teacher_dim"
        )
        for part in ("encoder_channels", "decoder_channels", "semantic_channels"):
            if min(getattr(self, part)) < 1:
                raise ValueError(f"{part} is {list(getattr(self, part))}: use 1 or more each")
        if min(self.encoder_blocks + self.decoder_blocks) < 0:
            raise ValueError(
                "encoder_blocks or decoder_blocks contain a negative number: use 0 or more"
            )

        if self.semantic_encoder == "siglip2" and self.siglip2 is None:
            raise ValueError("siglip2 is missing: set its sizes, or `siglip2: {}` for so400m")
        if self.semantic_encoder != "siglip2" and self.siglip2 is not None:
            raise ValueError("siglip2 is set but not used: set semantic_encoder to siglip2")

        layers = self.semantic_decoder_layers
        heads = self.semantic_decoder_heads
        dim = self.teacher_dim
        if layers < 0:
            raise ValueError(f"semantic_decoder_layers is {layers}: use 0 or more")
        if heads < 1 or (layers and dim % heads):
            raise ValueError(
                f"semantic_decoder_heads is {heads}: use a divisor of teacher_dim, {dim}"
            )
