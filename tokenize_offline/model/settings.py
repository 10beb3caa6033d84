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

    hidden_size: int = 1152
    intermediate_size: int = 4304
    num_layers: int = 27  # in the published model; the last one is not used
    num_heads: int = 16
    num_patches: int = 256  # rows of the position table; images may have any number
    patch_size: int = 16  # pixels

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
        """Create the network from [B, 3, H, W] in [-1, 1] to [B, hidden_size, H/16, W/16]."""
        from nextscale.tokenize_offline.model.vision_transformer import VisionTransformer

        return VisionTransformer(
            channels=3,
            patch_size=self.patch_size,
            width=self.hidden_size,
            intermediate=self.intermediate_size,
            num_heads=self.num_heads,
            num_layers=self.num_layers - 1,
            num_positions=self.num_patches,
        )


@dataclass(frozen=True)
class TokenizerSettings:
    """The architecture of a tokenizer, which is stored next to its weights."""

    semantic_encoder: Literal["convolutions", "siglip2"] = "convolutions"
    num_codes: int = 4096
    semantic_dim: int = 8
    pixel_dim: int = 16
    pixel_weight: float = 2.0  # of the pixel distance; the semantic distance has weight 1
    encoder_channels: tuple[int, int, int] = (64, 128, 160)  # at 1/4, 1/8 and 1/16 of the image
    encoder_blocks: tuple[int, int, int] = (1, 1, 2)
    decoder_channels: tuple[int, int, int] = (160, 128, 64)  # at 1/16, 1/8 and 1/4
    decoder_blocks: tuple[int, int, int] = (1, 1, 1)  # doubled in the last training stage
    semantic_channels: tuple[int, int] = (64, 80)  # of the small semantic encoder, at 1/8 and 1/16
    siglip2: Siglip2Settings | None = None  # the encoder's sizes, if it is siglip2
    teacher_dim: int = 112  # channels of the teacher's features at 1/16
    semantic_decoder_layers: int = 0  # of a transformer of width teacher_dim; 0: two convolutions
    semantic_decoder_heads: int = 16

    def __post_init__(self) -> None:
        names = ("num_codes", "semantic_dim", "pixel_dim", "pixel_weight", "teacher_dim")
        check_positive(self, *names)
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
        layers, heads = self.semantic_decoder_layers, self.semantic_decoder_heads
        dim = self.teacher_dim
        if layers < 0:
            raise ValueError(f"semantic_decoder_layers is {layers}: use 0 or more")
        if heads < 1 or (layers and dim % heads):
            raise ValueError(
                f"semantic_decoder_heads is {heads}: use a divisor of teacher_dim, {dim}"
            )
