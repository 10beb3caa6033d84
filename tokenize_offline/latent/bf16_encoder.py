"""The encoder of an `AutoencoderKL` in bf16, with few passes over its activations.

On a GPU, the modules of diffusers spend most of their time between the convolutions: they convert
the memory layout, add biases, and normalise with few threads. Here, all activations stay
channels-last, and each bias is folded into the next normalisation.

This needs no compiler. Compiled kernels round differently, so an image's codes would depend on
whether its worker has compiled, and on the kernels that the compiler's autotuning has chosen.
"""

import copy
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn


class _Activations(NamedTuple):
    """The activations ``values + bias``. Adding the bias would read and write all values."""

    values: Tensor  # [B, H, W, C] in bf16.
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
        self.quant_conv = autoencoder.quant_conv or nn.Identity()
        for layer in self.encoder.modules():
            if isinstance(layer, nn.Conv2d):  # Biases and the weights of norms stay in fp32.
                weight = layer.weight.data
                layer.weight.data = weight.to(torch.bfloat16, memory_format=torch.channels_last)
            elif isinstance(layer, nn.Linear):
                layer.to(torch.bfloat16)

    def __call__(self, pixels: Tensor) -> Tensor:
        """Return the latents [B, C, h, w] in fp32 of pixels [B, 3, H, W] in [-1, 1]."""
        encoder = self.encoder
        with torch.autocast(pixels.device.type, enabled=False):
            x = _convolve(encoder.conv_in, pixels.permute(0, 2, 3, 1).bfloat16().contiguous())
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
            moments = self.quant_conv((x.values + x.bias).permute(0, 3, 1, 2))
        means: Tensor
        means, _ = moments.chunk(2, dim=1)
        return means


def _convolve(layer: Any, values: Tensor) -> _Activations:
    """Apply a convolution to values [B, H, W, C], and leave its bias for later."""
    result = F.conv2d(values.permute(0, 3, 1, 2), layer.weight, None, layer.stride, layer.padding)
    return _Activations(result.permute(0, 2, 3, 1), layer.bias)


def _normalise(norm: nn.GroupNorm, x: _Activations) -> Tensor:
    """Apply a group norm, as one scale and one shift for each channel of each image."""
    num_images, height, width, _ = x.values.shape
    groups = (norm.num_groups, -1)
    num_pixels = height * width
    # Unlike `torch.var_mean`, these reductions return fp32 without a copy of their input.
    means = x.values.sum(dim=(1, 2), dtype=torch.float32) / num_pixels
    lengths = torch.linalg.vector_norm(x.values, dim=(1, 2), dtype=torch.float32)
    variances = torch.addcmul(lengths.square() / num_pixels, means, means, value=-1)

    # A group's variance is that within its channels plus that between their means.
    biased_means = (means + x.bias).view(num_images, *groups)
    between, group_means = torch.var_mean(biased_means, dim=2, correction=0, keepdim=True)
    within = variances.view_as(biased_means).mean(dim=2, keepdim=True).clamp(min=0)
    scales = norm.weight.view(groups) * (within + between + norm.eps).rsqrt()
    shifts = torch.addcmul(norm.bias.view(groups), x.bias.view(groups) - group_means, scales)

    per_channel = (num_images, 1, 1, -1)
    scales = scales.bfloat16().view(per_channel)
    shifts = shifts.bfloat16().view(per_channel)
    return torch.addcmul(shifts, x.values, scales)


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
    num_images, height, width, num_channels = x.values.shape
    padded = x.values.new_empty(num_images, height + 1, width + 1, num_channels)
    padded[:, -1].zero_()
    padded[:, :, -1].zero_()
    torch.add(x.values, x.bias.bfloat16(), out=padded[:, :-1, :-1])
    return _convolve(layer, padded)


def _attend(attention: Any, x: _Activations) -> _Activations:
    """Apply the attention over all pixels, which has a single head."""
    normalised = _normalise(attention.group_norm, x).flatten(1, 2)[:, None]
    projections = (attention.to_q, attention.to_k, attention.to_v)
    attended = F.scaled_dot_product_attention(*(project(normalised) for project in projections))
    output = attention.to_out[0](attended).view_as(x.values)
    return _Activations(output.add_(x.values), x.bias)
