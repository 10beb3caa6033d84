"""The convolutional encoder and decoder of VQGAN (arXiv:2012.09841), from `diffusers`.

VAR, TokenFlow and Infinity use them with different widths and names. A cell has 16 x 16 pixels.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from diffusers.models.autoencoders.vae import Decoder, Encoder
from torch import Tensor, nn

from nextscale.tokenize_offline.published.tensors import Renames, Tensors

_GROUPS = 32  # of the normalization
_MIN_WINOGRAD_CELLS = 32 * 32  # for fewer, transforming the kernels costs more than it saves

_IN_BLOCKS: Renames = (
    ("conv_norm_out", "norm_out"),
    ("conv_shortcut", "nin_shortcut"),
    ("group_norm", "norm"),
    (r"to_out\.0", "proj_out"),
    (r"to_([qkv])", r"\1"),
    (r"(down|up)samplers\.0", r"\1sample"),
)
LATENT_DIFFUSION_NAMES: Renames = (
    (r"mid_block\.resnets\.0", "mid.block_1"),
    (r"mid_block\.resnets\.1", "mid.block_2"),
    (r"mid_block\.attentions\.0", "mid.attn_1"),
    ("down_blocks", "down"),
    *((rf"up_blocks\.{number}", f"up.{4 - number}") for number in range(5)),
    ("resnets", "block"),
    ("attentions", "attn"),
)


@dataclass(frozen=True)
class Architecture:
    """What the published networks do not share. Their width is that of the stored tensors."""

    multipliers: Sequence[int]  # of the width, at each of the five resolutions
    latent_channels: int
    has_attention: bool  # at the lowest resolution
    names: Renames  # of the blocks, from those of `diffusers`

    def load_encoder(self, tensors: Tensors) -> nn.Module:
        width = tensors.width("encoder.conv_in.weight", _GROUPS)
        last = "AttnDownEncoderBlock2D" if self.has_attention else "DownEncoderBlock2D"
        blocks = (*["DownEncoderBlock2D"] * 4, last)
        with torch.device("meta"):
            encoder = Encoder(3, self.latent_channels, blocks, double_z=False, **self._sizes(width))
        return speed_up(tensors.fill(encoder, "encoder.", (*self.names, *_IN_BLOCKS)))

    def load_decoder(self, tensors: Tensors, num_blocks: int = 2) -> nn.Module:
        width = tensors.width("decoder.norm_out.weight", _GROUPS)
        first = "AttnUpDecoderBlock2D" if self.has_attention else "UpDecoderBlock2D"
        blocks = (first, *["UpDecoderBlock2D"] * 4)
        with torch.device("meta"):
            decoder = Decoder(self.latent_channels, 3, blocks, **self._sizes(width, num_blocks))
        return speed_up(tensors.fill(decoder, "decoder.", (*self.names, *_IN_BLOCKS)))

    def _sizes(self, width: int, num_blocks: int = 2) -> dict[str, Any]:
        return {
            "block_out_channels": tuple(width * factor for factor in self.multipliers),
            "layers_per_block": num_blocks,
            "mid_block_add_attention": self.has_attention,
        }


def load_convolution(
    tensors: Tensors, name: str, inputs: int, outputs: int, size: int
) -> nn.Module:
    """Return a convolution that keeps the size of the grid."""
    layer = nn.Conv2d(inputs, outputs, size, padding=size // 2, device="meta")
    return tensors.fill(layer, f"{name}.")


class _Winograd(nn.Module):
    """A 3 x 3 convolution that is 2.5 times as fast on a CPU (arXiv:1509.09308), with NNPACK."""

    def __init__(self, convolution: nn.Conv2d) -> None:
        super().__init__()
        self.convolution = convolution

    def forward(self, x: Tensor) -> Tensor:
        is_supported = (
            x.is_cpu and torch._nnpack_available() and not torch.is_autocast_enabled("cpu")
        )
        if not is_supported or x[0, 0].numel() < _MIN_WINOGRAD_CELLS:
            return self.convolution(x)
        # PyTorch prefers oneDNN, and has no public function that selects NNPACK for one image.
        weight, bias = self.convolution.weight, self.convolution.bias
        return torch._nnpack_spatial_convolution(x, weight, bias, padding=(1, 1))


def speed_up(network: nn.Module) -> nn.Module:
    """Replace the 3 x 3 convolutions, which must have a padding of 1, by faster ones."""
    for name, layer in list(network.named_modules()):
        if isinstance(layer, nn.Conv2d) and (layer.kernel_size, layer.stride) == ((3, 3), (1, 1)):
            network.set_submodule(name, _Winograd(layer))
    return network
