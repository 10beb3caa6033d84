"""The network of TokenFlow (arXiv:2412.03069), as in ByteFlow-AI/TokenFlow at 9812da0.

The features have 32 semantic channels from a vision transformer, and 8 pixel channels from a
convolutional encoder. Only the pixel channels are decoded, so the semantic decoder is not loaded.
"""

from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from nextscale.infra.networks.codebook import Codebook
from nextscale.infra.sequence.schedules import PIXELS_PER_CELL
from nextscale.tokenize_offline.published.autoencoder import Architecture, load_convolution
from nextscale.tokenize_offline.published.tensors import Tensors
from nextscale.tokenize_offline.search import largest_products

_SEMANTIC_DIM = 32
_PIXEL_DIM = 8
_LATENT_CHANNELS = 256
_SIGLIP_GRID_SIDE = 27
_NAMES = (
    (r"mid_block\.resnets\.0", "mid.0"),
    (r"mid_block\.attentions\.0", "mid.1"),
    (r"mid_block\.resnets\.1", "mid.2"),
    ("(down|up)_blocks", "conv_blocks"),
    ("resnets", "res"),
    ("attentions", "attn"),
)
_ARCHITECTURE = Architecture(
    multipliers=(1, 1, 2, 2, 4), latent_channels=_LATENT_CHANNELS, has_attention=True, names=_NAMES
)
_UNUSED = (
    r"decoder_vqkd\.|decode_task_layer\.|scaling_layer\.|quantize\.codebook_used"
    r"|encoder_vqkd\.vision_model\.(head|post_layernorm|encoder\.layers\.26)\."
)


class _Clip(nn.Module):
    """CLIP ViT-B/16: pixels [B, 3, H, H] in [-1, 1] to the features [B, n, width] of patches."""

    patch_size = 16

    def __init__(self, tensors: Tensors) -> None:
        from open_clip.transformer import QuickGELU, VisionTransformer

        super().__init__()
        head_dim = 64
        self.width = tensors.width("encoder_vqkd.conv1.weight", multiple_of=head_dim)
        with torch.device("meta"):
            model = VisionTransformer(
                image_size=224,
                patch_size=16,
                width=self.width,
                layers=12,
                heads=self.width // head_dim,
                mlp_ratio=4,
                act_layer=QuickGELU,
            )
        model.proj = None
        self.model: Any = tensors.fill(model, "encoder_vqkd.")

    def forward(self, pixels: Tensor) -> Tensor:
        """Return the patch features, with the position embeddings resized to the image."""
        model = self.model
        patches = model.conv1(pixels)
        class_position = model.positional_embedding[0]
        table = model.positional_embedding[1:].T.reshape(1, -1, *model.grid_size)
        if patches.shape[2:] != table.shape[2:]:
            # TokenFlow adds 0.1 to the side, as DINO does, which slightly moves the positions.
            factor = (patches.shape[2] + 0.1) / table.shape[2]
            table = F.interpolate(table, scale_factor=factor, mode="bicubic")

        class_token = (model.class_embedding + class_position).expand(len(pixels), 1, -1)
        tokens = torch.cat([class_token, (patches + table).flatten(2).mT], dim=1)
        tokens = model.ln_post(model.transformer(model.ln_pre(tokens)))
        return tokens[:, 1:]  # The class token is dropped.


class _Siglip(nn.Module):
    """SigLIP so400m: pixels [B, 3, 384, 384] to its second-to-last hidden state [B, 729, width]."""

    patch_size = 384 / _SIGLIP_GRID_SIDE  # The real patches have 14 pixels, and leave 6 uncovered.

    def __init__(self, tensors: Tensors) -> None:
        from transformers import SiglipVisionConfig, SiglipVisionModel

        super().__init__()
        prefix = "encoder_vqkd.vision_model."
        self.width = tensors.width(f"{prefix}embeddings.patch_embedding.weight", multiple_of=16)
        sizes: dict[str, Any] = {
            "hidden_size": self.width,
            "intermediate_size": tensors.width(f"{prefix}encoder.layers.0.mlp.fc1.weight"),
            "num_hidden_layers": 26,
            "num_attention_heads": 16,
            "image_size": 384,
            "patch_size": 14,
            "vision_use_head": False,
        }
        with torch.device("meta"):
            model: Any = SiglipVisionModel(SiglipVisionConfig(**sizes))
        model.post_layernorm = nn.Identity()
        # This buffer is not in the state dict, so it would stay on the device `meta`.
        model.embeddings.position_ids = torch.arange(_SIGLIP_GRID_SIDE**2)[None]
        self.model = tensors.fill(model, prefix)

    def forward(self, pixels: Tensor) -> Tensor:
        return self.model(pixels).last_hidden_state


class TokenFlowNetwork:
    """Implements `SearchingNetwork`. Raises ConfigError if the file contains another network."""

    def __init__(self, path: Path, encoder: str, num_codes: int, device: torch.device) -> None:
        """Load both encoders, the pixel decoder and the codebook from a published file."""
        tensors = Tensors(
            path, f"TokenFlow with {encoder}", sections=("ema", "model", "state_dict")
        )
        transformer = _Clip(tensors) if encoder == "clip" else _Siglip(tensors)
        width = transformer.width
        self._patch_size = transformer.patch_size
        with torch.device("meta"):
            head = nn.Sequential(
                nn.Linear(width, width), nn.Tanh(), nn.Linear(width, _SEMANTIC_DIM)
            )
        self._semantic = nn.Sequential(transformer, tensors.fill(head, "encode_task_layer."))

        self._encoder = nn.Sequential(
            _ARCHITECTURE.load_encoder(tensors),
            load_convolution(tensors, "quant_conv", _LATENT_CHANNELS, _PIXEL_DIM, 1),
        )
        # The "enhanced" checkpoints have more residual blocks in their decoder.
        is_enhanced = "decoder.conv_blocks.0.res.3.conv1.weight" in tensors.by_name
        self._decoder = nn.Sequential(
            load_convolution(tensors, "post_quant_conv", _PIXEL_DIM, _LATENT_CHANNELS, 1),
            _ARCHITECTURE.load_decoder(tensors, num_blocks=4 if is_enhanced else 2),
        )

        semantic = tensors.take("quantize.embedding_vqkd.weight", num_codes, _SEMANTIC_DIM)
        pixel = tensors.take("quantize.embedding_vqgan.weight", num_codes, _PIXEL_DIM)
        self.codebook = Codebook(_normalize(torch.cat([semantic, pixel], dim=1))).to(device)
        tensors.check_rest(_UNUSED)  # Fail if the file has unexpected tensors left.
        for network in self._semantic, self._encoder, self._decoder:
            network.to(device).eval().requires_grad_(False)

    def encode(self, pixels: Tensor) -> Tensor:
        """Encode square images to semantic and pixel features on one grid, [B, 40, h, h]."""
        side = round(pixels.shape[2] / self._patch_size)
        semantic = self._semantic(pixels).mT.unflatten(2, (side, side))
        # The pixel encoder needs 16 pixels per cell to produce the same grid as the transformer.
        resized = _resize(pixels.contiguous(), side * PIXELS_PER_CELL)
        return torch.cat([semantic, self._encoder(resized)], dim=1)

    def nearest(self, rows: Tensor, scale: int, k: int) -> tuple[Tensor, Tensor]:
        """Return the indices and squared distances of the k codes nearest to ``rows`` [B, n, D]."""
        index, products = largest_products(_normalize(rows), self.codebook.vectors.T, k)
        # Both branches have unit vectors, so each contributes 2 - 2 a.b to the squared distance.
        return index, (4 - 2 * products).clamp_min(0)

    def decode(self, features: Tensor) -> Tensor:
        """Decode the pixel channels of the features, and restore the original image size."""
        pixels = self._decoder(features[:, _SEMANTIC_DIM:].contiguous())
        return _resize(pixels, round(features.shape[2] * self._patch_size))


def _normalize(rows: Tensor) -> Tensor:
    """Scale the semantic and the pixel channels of rows [..., 40] to length 1 each."""
    parts = torch.split(rows, [_SEMANTIC_DIM, _PIXEL_DIM], dim=-1)
    return torch.cat([F.normalize(part, dim=-1) for part in parts], dim=-1)


def _resize(pixels: Tensor, side: int) -> Tensor:
    return pixels if pixels.shape[2] == side else F.interpolate(pixels, side, mode="bicubic")
