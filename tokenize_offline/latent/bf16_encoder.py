"""The encoder of an `AutoencoderKL` in bf16, with few passes over its activations.

On a GPU, the modules of diffusers spend most of their time between the convolutions: they convert
the memory layout, add biases, and normalise with few threads. Here, all activations stay
channels-last, and each bias is folded into the next normalisation.

Each image is encoded alone, because a GPU's rounding can depend on an image's place in its batch.
CUDA graphs on several streams keep the GPU busy nevertheless. A compiler is no faster, and it would
make an image's codes depend on whether its worker has compiled, and on the kernels that it chose.
"""

import copy
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from nextscale.infra.networks.cuda_graphs import CudaGraphs

_CONCURRENT_PIXELS = 8 * 256**2  # Images with this many pixels in all are encoded at once.
_MIN_STREAMS = 2  # One image's normalisation then overlaps with another's convolution.
_MAX_STREAMS = 8
_ATTENTION_ROWS = 4096  # This many queries have 130 MB of scores at level 1024.


class _Activations(NamedTuple):
    """The activations ``values + bias``. Adding the bias would read and write all values."""

    values: Tensor  # [H, W, C] in bf16.
    bias: Tensor  # [C] in fp32.


def is_supported(autoencoder: Any) -> bool:
    """Return whether an autoencoder of diffusers has only the layers that `Bf16Encoder` knows."""
    config = autoencoder.config
    return (
        type(autoencoder).__name__ == "AutoencoderKL"
        and set(config.down_block_types) == {"DownEncoderBlock2D"}
        and config.act_fn == "silu"
    )


class Bf16Encoder:
    """Computes the most likely latents of an autoencoder that `is_supported`."""

    def __init__(self, autoencoder: Any) -> None:
        self.encoder = copy.deepcopy(autoencoder.encoder)
        self.graphs = CudaGraphs()
        self.quant_conv = autoencoder.quant_conv or nn.Identity()
        for layer in self.encoder.modules():
            if isinstance(layer, nn.Conv2d):  # Biases and the weights of norms stay in fp32.
                weight = layer.weight.data
                layer.weight.data = weight.to(torch.bfloat16, memory_format=torch.channels_last)
            elif isinstance(layer, nn.Linear):
                layer.to(torch.bfloat16)

    def __call__(self, pixels: Tensor) -> Tensor:
        """Return the latents [B, C, h, w] in fp32 of pixels [B, 3, H, W] in [-1, 1]."""
        _, _, height, width = pixels.shape
        num_streams = round(_CONCURRENT_PIXELS / (height * width))
        num_streams = min(max(num_streams, _MIN_STREAMS), _MAX_STREAMS)
        images = pixels.permute(0, 2, 3, 1).unbind()
        return torch.stack(self.graphs.map(self._encode, images, num_streams=num_streams))

    def _encode(self, image: Tensor) -> Tensor:
        """Return the latents [C, h, w] of one image [H, W, 3]."""
        encoder = self.encoder
        with torch.autocast(image.device.type, enabled=False):
            x = _convolve(encoder.conv_in, image.bfloat16().contiguous())
            for block in encoder.down_blocks:
                for resnet in block.resnets:
                    x = _apply_resnet(resnet, x)
                for downsampler in block.downsamplers or ():
                    x = _downsample(downsampler.conv, x)

            first_resnet, second_resnet = encoder.mid_block.resnets
            [attention] = encoder.mid_block.attentions
            x = _apply_resnet(first_resnet, x)
            if attention is not None:
                x = _attend(attention, x)
            x = _apply_resnet(second_resnet, x)

            x = _convolve(encoder.conv_out, _activate(encoder.conv_norm_out, x))
            moments = self.quant_conv(_as_batch(x.values + x.bias))
        means: Tensor
        means, _ = moments[0].chunk(2)
        return means


def _as_batch(values: Tensor) -> Tensor:
    """View [H, W, C] as a channels-last batch [1, C, H, W]."""
    return values[None].permute(0, 3, 1, 2)


def _from_batch(batch: Tensor) -> Tensor:
    return batch[0].permute(1, 2, 0)


def _convolve(layer: Any, values: Tensor) -> _Activations:
    """Apply a convolution to values [H, W, C], and leave its bias for later."""
    result = F.conv2d(_as_batch(values), layer.weight, None, layer.stride, layer.padding)
    return _Activations(_from_batch(result), layer.bias)


def _normalise(norm: nn.GroupNorm, x: _Activations) -> Tensor:
    """Apply a group norm, as a batch norm whose statistics are those of each channel's group."""
    height, width, num_channels = x.values.shape
    # Each row is reduced first, because a single result per channel would leave most cores idle.
    rows = x.values.new_empty(2, height, num_channels, dtype=torch.float32)
    torch.sum(x.values, dim=1, dtype=torch.float32, out=rows[0])
    torch.linalg.vector_norm(x.values, dim=1, dtype=torch.float32, out=rows[1]).square_()
    means, squares = rows.sum(dim=1).div_(height * width).view(2, norm.num_groups, -1)

    # A channel's values lie around its centre: the mean of its group, without its own bias.
    bias = x.bias.view_as(means)
    centres = (means + bias).mean(dim=1, keepdim=True) - bias
    deviations = torch.addcmul(squares, centres, centres.sub(means, alpha=2))
    variances = deviations.mean(dim=1, keepdim=True).expand_as(centres).clamp(min=0)

    statistics = centres.flatten(), variances.flatten()
    batch = F.batch_norm(_as_batch(x.values), *statistics, norm.weight, norm.bias, eps=norm.eps)
    return _from_batch(batch)


def _activate(norm: nn.GroupNorm, x: _Activations) -> Tensor:
    return F.silu(_normalise(norm, x), inplace=True)


def _apply_resnet(block: Any, x: _Activations) -> _Activations:
    """Apply a `ResnetBlock2D`."""
    branch = _convolve(block.conv1, _activate(block.norm1, x))
    branch = _convolve(block.conv2, _activate(block.norm2, branch))
    if block.conv_shortcut is not None:
        # A 1 x 1 convolution maps the bias of its input to another bias.
        shortcut = _convolve(block.conv_shortcut, x.values)
        matrix = block.conv_shortcut.weight.flatten(1).float()
        x = _Activations(shortcut.values, torch.addmv(shortcut.bias, matrix, x.bias))
    return _Activations(branch.values.add_(x.values), branch.bias + x.bias)


def _downsample(layer: nn.Conv2d, x: _Activations) -> _Activations:
    """Pad the bottom and the right side with zeros, and apply a strided convolution."""
    height, width, num_channels = x.values.shape
    padded = x.values.new_empty(height + 1, width + 1, num_channels)
    padded[-1].zero_()
    padded[:, -1].zero_()
    torch.add(x.values, x.bias.bfloat16(), out=padded[:-1, :-1])
    return _convolve(layer, padded)


def _attend(attention: Any, x: _Activations) -> _Activations:
    """Apply the attention over all pixels. Its single head is too wide for FlashAttention."""
    normalised = _normalise(attention.group_norm, x).flatten(0, 1)
    queries = attention.to_q(normalised).mul_(attention.scale)
    keys = attention.to_k(normalised)
    values = attention.to_v(normalised)
    attended = [
        F.linear(F.linear(rows, keys).softmax(dim=1), values.T)
        for rows in queries.split(_ATTENTION_ROWS)
    ]
    output = attention.to_out[0](torch.cat(attended)).view_as(x.values)
    return _Activations(output.add_(x.values), x.bias)
