"""The blocks of EfficientNet-Lite0, which scores images and teaches the small tokenizer.

M. Tan and Q. Le, "EfficientNet" (arXiv:1905.11946), without squeeze-and-excitation, and with batch
normalisation folded into the convolutions.
"""

from torch import Tensor, nn
from torch.nn import functional as F

# Each row has the channels, kernel size, first block's stride, expansion and number of blocks.
_STAGES = (
    (16, 3, 1, 1, 1),
    (24, 3, 2, 6, 2),
    (40, 5, 2, 6, 2),
    (80, 3, 2, 6, 3),
    (112, 5, 1, 6, 3),
    (192, 5, 2, 6, 4),
    (320, 3, 1, 6, 1),
)


class SameConv(nn.Conv2d):
    """A convolution with TensorFlow's padding "same"; a stride of 2 needs even sides."""

    def __init__(
        self, inputs: int, outputs: int, kernel: int, stride: int = 1, groups: int = 1
    ) -> None:
        padding = kernel // 2 if stride == 1 else 0
        super().__init__(inputs, outputs, kernel, stride, padding, groups=groups)
        # With a stride of 2, TensorFlow pads more after the image than before it, which Conv2d
        # cannot do. The order is left, right, top, bottom.
        before = (kernel - 2) // 2
        after = kernel - 2 - before
        self.uneven_padding = (before, after, before, after) if stride == 2 else None

    def forward(self, input: Tensor) -> Tensor:
        if self.uneven_padding:
            input = F.pad(input, self.uneven_padding)
        return super().forward(input)


class InvertedResidual(nn.Module):
    """An MBConv block: expansion, depthwise convolution, projection, and a shortcut if it fits."""

    def __init__(self, inputs: int, outputs: int, kernel: int, stride: int, expansion: int) -> None:
        super().__init__()
        width = inputs * expansion
        self.expand = SameConv(inputs, width, 1) if expansion > 1 else None
        self.depthwise = SameConv(width, width, kernel, stride, groups=width)
        self.project = SameConv(width, outputs, 1)
        self.residual = stride == 1 and inputs == outputs

    def forward(self, x: Tensor) -> Tensor:
        wide = x if self.expand is None else F.relu6(self.expand(x))
        narrow: Tensor = self.project(F.relu6(self.depthwise(wide)))
        return x + narrow if self.residual else narrow


def lite0_blocks() -> nn.Sequential:
    """Return the 16 blocks, from 32 to 320 channels. The first 11 end at 1/16 of the image size."""
    blocks = []
    inputs = 32
    for outputs, kernel, first_stride, expansion, num_blocks in _STAGES:
        for index in range(num_blocks):
            stride = first_stride if index == 0 else 1
            blocks.append(InvertedResidual(inputs, outputs, kernel, stride, expansion))
            inputs = outputs
    return nn.Sequential(*blocks)
