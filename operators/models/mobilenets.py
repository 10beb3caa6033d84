"""Two small convolutional networks whose weights come with the project.

In the bundled weights, each batch normalisation is folded into the preceding convolution. A layer
is therefore a convolution with a bias, followed by a ReLU6. The networks use the channels-last
memory format, which is 1.5 times as fast on a CPU.
"""

import itertools
from pathlib import Path

import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn import functional as F

from nextscale.infra.networks.efficientnet import SameConv, lite0_blocks
from nextscale.infra.networks.memory import cache_models
from nextscale.operators.models.model_files import EFFICIENTNET, NIMA


class MobileNetNima(nn.Module):
    """MobileNet v1 with ten outputs, the probabilities of the ratings 1 to 10.

    A. Howard et al., "MobileNets" (arXiv:1704.04861); H. Talebi and P. Milanfar, "NIMA: Neural
    Image Assessment" (arXiv:1709.05424). Input [n, 224, 224, 3] uint8, output [n, 10].
    """

    def __init__(self) -> None:
        super().__init__()
        self.stem = SameConv(3, 32, 3, stride=2)
        widths = [32, 64, 128, 128, 256, 256, 512, 512, 512, 512, 512, 512, 1024, 1024]
        strides = [1, 2, 1, 2, 1, 2, 1, 1, 1, 1, 1, 2, 1]
        self.depthwise = nn.ModuleList(
            SameConv(width, width, 3, stride, groups=width)
            for width, stride in zip(widths, strides, strict=False)
        )
        self.pointwise = nn.ModuleList(
            SameConv(inputs, outputs, 1) for inputs, outputs in itertools.pairwise(widths)
        )
        self.ratings = nn.Linear(1024, 10)

    def forward(self, images: Tensor) -> Tensor:
        """Return the probabilities [n, 10] of the ratings for uint8 images [n, 224, 224, 3]."""
        x = self.stem(images.permute(0, 3, 1, 2).float() / 127.5 - 1)
        x = F.relu6(x)
        for depthwise, pointwise in zip(self.depthwise, self.pointwise, strict=True):
            x = F.relu6(depthwise(x))
            x = F.relu6(pointwise(x))
        logits: Tensor = self.ratings(x.mean(dim=(2, 3)))
        return logits.softmax(dim=-1)


class EfficientNetLite0(nn.Module):
    """EfficientNet-Lite0, a classifier of the 1,000 ImageNet classes.

    M. Tan and Q. Le, "EfficientNet" (arXiv:1905.11946), without squeeze-and-excitation. Input
    [n, 224, 224, 3] uint8, output logits [n, 1000].
    """

    def __init__(self) -> None:
        super().__init__()
        self.stem = SameConv(3, 32, 3, stride=2)
        self.blocks = lite0_blocks()
        self.head = SameConv(320, 1280, 1)
        self.classes = nn.Linear(1280, 1000)

    def features(self, images: Tensor) -> Tensor:
        """Return the pooled features [n, 1280] that the classification layer reads."""
        x = F.relu6(self.stem((images.permute(0, 3, 1, 2).float() - 127) / 128))
        x = F.relu6(self.head(self.blocks(x)))
        return x.mean(dim=(2, 3))

    def forward(self, images: Tensor) -> Tensor:
        logits: Tensor = self.classes(self.features(images))
        return logits


@cache_models(4)
def load_nima(device: str = "cpu") -> MobileNetNima:
    """Load the bundled NIMA aesthetics model in fp32, once per process."""
    return _load(MobileNetNima(), NIMA, device)


@cache_models(4)
def load_efficientnet(device: str = "cpu") -> EfficientNetLite0:
    """Load the bundled ImageNet classifier in fp32, once per process."""
    return _load(EfficientNetLite0(), EFFICIENTNET, device)


def _load[Network: nn.Module](network: Network, file: Path, device: str) -> Network:
    """Load weights into a network, freeze it, and move it to ``device``."""
    network.load_state_dict(load_file(file))  # The stored fp16 values are converted to fp32.
    network.eval().requires_grad_(False)
    return network.to(device=device, memory_format=torch.channels_last)  # type: ignore[call-overload]
