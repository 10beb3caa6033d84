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

_NORM_GROUPS = 32  # Every width must be a multiple of the number of GroupNorm groups.
_MIN_WINOGRAD_CELLS = 32 * 32  # On smaller maps, transforming the kernels costs more than it saves.

# These patterns translate the parameter names of diffusers to the names in the published files.
_LAYER_NAMES: Renames = (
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
    """The settings in which the published networks differ. The base width is read from the file."""

    multipliers: Sequence[int]  # The factor of the base width at each of the five resolutions.
    latent_channels: int
    has_attention: bool  # Whether the lowest resolution has attention layers.
    names: Renames  # These translate the block names of diffusers to the names in the file.

    def load_encoder(self, tensors: Tensors) -> nn.Module:
        """Build the encoder, and move its weights out of ``tensors``. Raises ConfigError."""
        width = tensors.width("encoder.conv_in.weight", _NORM_GROUPS)
        last = "AttnDownEncoderBlock2D" if self.has_attention else "DownEncoderBlock2D"
        blocks = ("DownEncoderBlock2D",) * 4 + (last,)
        with torch.device("meta"):
            encoder = Encoder(
                3, self.latent_channels, blocks, double_z=False, **self._shared_options(width)
            )
        return speed_up(tensors.fill(encoder, "encoder.", (*self.names, *_LAYER_NAMES)))

    def load_decoder(self, tensors: Tensors, num_blocks: int = 2) -> nn.Module:
        """Build the decoder, and move its weights out of ``tensors``. Raises ConfigError."""
        width = tensors.width("decoder.norm_out.weight", _NORM_GROUPS)
        first = "AttnUpDecoderBlock2D" if self.has_attention else "UpDecoderBlock2D"
        blocks = (first,) + ("UpDecoderBlock2D",) * 4
        with torch.device("meta"):
            decoder = Decoder(
                self.latent_channels, 3, blocks, **self._shared_options(width, num_blocks)
            )
        return speed_up(tensors.fill(decoder, "decoder.", (*self.names, *_LAYER_NAMES)))

    def _shared_options(self, width: int, num_blocks: int = 2) -> dict[str, Any]:
        """Return the arguments that the `Encoder` and the `Decoder` of diffusers have in common."""
        return {
            "block_out_channels": tuple(width * factor for factor in self.multipliers),
            "layers_per_block": num_blocks,
            "mid_block_add_attention": self.has_attention,
        }


def load_convolution(
    tensors: Tensors, name: str, inputs: int, outputs: int, size: int
) -> nn.Module:
    """Load a convolution whose padding keeps the size of the grid.

    Args:
        tensors: The file's tensors, from which the weight and the bias are taken.
        name: The layer's name in the file.
        inputs: The input channels.
        outputs: The output channels.
        size: The side of the kernel.
    """
    layer = nn.Conv2d(inputs, outputs, size, padding=size // 2, device="meta")
    return tensors.fill(layer, f"{name}.")


class _Winograd(nn.Conv2d):
    """A 3 x 3 convolution that is 2.5 times as fast on a CPU (arXiv:1509.09308), with NNPACK."""

    def forward(self, x: Tensor) -> Tensor:
        """Convolve with NNPACK's Winograd algorithm where it is available and faster."""
        is_supported = (
            x.is_cpu and torch._nnpack_available() and not torch.is_autocast_enabled("cpu")
        )
        if not is_supported or x[0, 0].numel() < _MIN_WINOGRAD_CELLS:
            return super().forward(x)

        # PyTorch prefers oneDNN, and has no public function that selects NNPACK for one image.
        return torch._nnpack_spatial_convolution(x, self.weight, self.bias, padding=(1, 1))


def speed_up(network: nn.Module) -> nn.Module:
    """Switch 3 x 3 convolutions to a faster CPU algorithm, in place. Their padding must be 1."""
    for layer in network.modules():
        if isinstance(layer, nn.Conv2d) and (layer.kernel_size, layer.stride) == ((3, 3), (1, 1)):
            layer.__class__ = _Winograd
    return network
