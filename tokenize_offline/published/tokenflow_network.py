"""The network of TokenFlow (arXiv:2412.03069), as in ByteFlow-AI/TokenFlow at 9812da0.

The features consist of 32 channels of a vision transformer and 8 of a convolutional encoder. Only
the latter are decoded to pixels, so that the semantic decoder is not loaded.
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

_SEMANTIC_DIM, _PIXEL_DIM, _LATENT_CHANNELS = 32, 8, 256
_NAMES = (
    (r"mid_block\.resnets\.0", "mid.0"),
    (r"mid_block\.attentions\.0", "mid.1"),
    (r"mid_block\.resnets\.1", "mid.2"),
    ("(down|up)_blocks", "conv_blocks"),
    ("resnets", "res"),
    ("attentions", "attn"),
)
_ARCHITECTURE = Architecture((1, 1, 2, 2, 4), _LATENT_CHANNELS, True, _NAMES)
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
        self.width = width = tensors.width("encoder_vqkd.conv1.weight", 64)
        with torch.device("meta"):
            model = VisionTransformer(224, 16, width, 12, width // 64, 4, act_layer=QuickGELU)
        model.proj = None
        self.model: Any = tensors.fill(model, "encoder_vqkd.")

    def forward(self, pixels: Tensor) -> Tensor:
        model, patches = self.model, self.model.conv1(pixels)
        first, others = model.positional_embedding[0], model.positional_embedding[1:]
        table = others.T.reshape(1, -1, *model.grid_size)
        if patches.shape[2:] != table.shape[2:]:
            # TokenFlow adds 0.1 to the side, as DINO does, which slightly moves the positions.
            factor = (patches.shape[2] + 0.1) / table.shape[2]
            table = F.interpolate(table, scale_factor=factor, mode="bicubic")
        first = (model.class_embedding + first).expand(len(pixels), 1, -1)
        tokens = torch.cat([first, (patches + table).flatten(2).mT], dim=1)
        return model.ln_post(model.transformer(model.ln_pre(tokens)))[:, 1:]


class _Siglip(nn.Module):
    """SigLIP so400m: pixels [B, 3, 384, 384] to its second-to-last hidden state [B, 729, width]."""

    patch_size = 384 / 27  # the last 6 pixels are not part of a patch of 14

    def __init__(self, tensors: Tensors) -> None:
        from transformers import SiglipVisionConfig, SiglipVisionModel

        super().__init__()
        prefix = "encoder_vqkd.vision_model."
        self.width = tensors.width(f"{prefix}embeddings.patch_embedding.weight", 16)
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
        model.post_layernorm, model.embeddings.position_ids = nn.Identity(), torch.arange(729)[None]
        self.model = tensors.fill(model, prefix)

    def forward(self, pixels: Tensor) -> Tensor:
        return self.model(pixels).last_hidden_state


class TokenFlowNetwork:
    """Implements `SearchingNetwork`. Raises ConfigError if the file contains another network."""

    def __init__(self, path: Path, encoder: str, num_codes: int, device: torch.device) -> None:
        tensors = Tensors(path, f"TokenFlow with {encoder}", ("ema", "model", "state_dict"))
        transformer = _Clip(tensors) if encoder == "clip" else _Siglip(tensors)
        width, self._patch_size = transformer.width, transformer.patch_size
        with torch.device("meta"):
            head = nn.Sequential(
                nn.Linear(width, width), nn.Tanh(), nn.Linear(width, _SEMANTIC_DIM)
            )
        self._semantic = nn.Sequential(transformer, tensors.fill(head, "encode_task_layer."))
        self._encoder = nn.Sequential(
            _ARCHITECTURE.load_encoder(tensors),
            load_convolution(tensors, "quant_conv", _LATENT_CHANNELS, _PIXEL_DIM, 1),
        )
        is_enhanced = "decoder.conv_blocks.0.res.3.conv1.weight" in tensors.by_name
        self._decoder = nn.Sequential(
            load_convolution(tensors, "post_quant_conv", _PIXEL_DIM, _LATENT_CHANNELS, 1),
            _ARCHITECTURE.load_decoder(tensors, num_blocks=4 if is_enhanced else 2),
        )
        semantic = tensors.take("quantize.embedding_vqkd.weight", num_codes, _SEMANTIC_DIM)
        pixel = tensors.take("quantize.embedding_vqgan.weight", num_codes, _PIXEL_DIM)
        self.codebook = Codebook(_normalize(torch.cat([semantic, pixel], dim=1))).to(device)
        tensors.check_rest(_UNUSED)
        for network in self._semantic, self._encoder, self._decoder:
            network.to(device).eval().requires_grad_(False)

    def encode(self, pixels: Tensor) -> Tensor:
        side = round(pixels.shape[2] / self._patch_size)
        semantic = self._semantic(pixels).mT.unflatten(2, (side, side))
        resized = _resize(pixels.contiguous(), side * PIXELS_PER_CELL)
        return torch.cat([semantic, self._encoder(resized)], dim=1)

    def nearest(self, rows: Tensor, scale: int, k: int) -> tuple[Tensor, Tensor]:
        index, products = largest_products(_normalize(rows), self.codebook.vectors.T, k)
        return index, (4 - 2 * products).clamp_min(0)  # the sum for two pairs of unit vectors

    def decode(self, features: Tensor) -> Tensor:
        pixels = self._decoder(features[:, _SEMANTIC_DIM:].contiguous())
        return _resize(pixels, round(features.shape[2] * self._patch_size))


def _normalize(rows: Tensor) -> Tensor:
    """Scale the semantic and the pixel channels of rows [..., 40] to length 1 each."""
    parts = torch.split(rows, [_SEMANTIC_DIM, _PIXEL_DIM], dim=-1)
    return torch.cat([F.normalize(part, dim=-1) for part in parts], dim=-1)


def _resize(pixels: Tensor, side: int) -> Tensor:
    return pixels if pixels.shape[2] == side else F.interpolate(pixels, side, mode="bicubic")
