"""Perceptual distance between images: the distance between the features of a frozen classifier."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Literal
from unittest.mock import patch

import torch
import torch.nn.functional as F
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import Tensor, nn

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.recipe_paths import FilePath
from nextscale.lab.tokenizer_training.teacher import load_efficientnet

PerceptualDistance = nn.Module
"""Called with two batches [B, 3, H, W] in [-1, 1]; returns the distance of each pair of images."""

# The last block of each EfficientNet stage, at 1/2, 1/4, 1/8, 1/16 and 1/16 of the image size.
_STAGE_ENDS = (0, 2, 4, 7, 10)
# The channel statistics of ImageNet, for pixels in [-1, 1].
_IMAGENET_MEAN = [-0.03, -0.088, -0.188]
_IMAGENET_DEVIATION = [0.458, 0.448, 0.45]


@dataclass(frozen=True, kw_only=True)
class PerceptualSettings:
    """The perceptual loss, which compares images by the features of a frozen network.

    ``vgg16`` is LPIPS 0.1 (Zhang et al. 2018, arXiv:1801.03924). torchvision downloads VGG-16 once;
    without a network connection, put ``vgg16-397923af.pth`` into ``$TORCH_HOME/hub/checkpoints``.
    ``efficientnet_lite0`` compares features of the small tokenizer's teacher. It is not fitted to
    human judgements, but needs no download. ``resnet50`` is not fitted either. It reads all pixels
    at full size, so it also notices small artefacts (``hf download timm/resnet50.a1_in1k``).
    """

    # Frozen network whose features the perceptual loss compares. `vgg16` is LPIPS.
    network: Literal["vgg16", "efficientnet_lite0", "resnet50"] = "vgg16"
    # Path of the safetensors file for EfficientNet-Lite0 or ResNet-50. Leave it empty for `vgg16`.
    weights: FilePath = ""
    weight: float = 0.0  # Weight of the perceptual loss. With 0, no network is loaded.

    def __post_init__(self) -> None:
        check_range(self, ("weight",), 0)
        needs_file = self.network != "vgg16"
        if needs_file != bool(self.weights):
            raise ValueError(
                "weights must be the path of a file, except with vgg16, which has none"
            )


class FeatureDistance(nn.Module):
    """Mean squared difference of unit-length features, summed over the network's depths."""

    def __init__(self, network: nn.Module, features: Callable[[Tensor], Iterable[Tensor]]) -> None:
        super().__init__()
        self.network = network
        self.features = features

    def forward(self, decoded: Tensor, pixels: Tensor) -> Tensor:
        """Return distances [B] in float32. Gradients reach the images, never the network."""
        total = torch.zeros(len(decoded), device=decoded.device)
        for actual, target in zip(self.features(decoded), self.features(pixels), strict=True):
            unit_actual = F.normalize(actual.float(), dim=1, eps=1e-10)
            unit_target = F.normalize(target.float(), dim=1, eps=1e-10)
            total = total + (unit_actual - unit_target).square().sum(dim=1).mean(dim=(1, 2))
        return total


def _load_resnet50(path: str) -> nn.Module:
    """Load ResNet-50 (He et al. 2015, arXiv:1512.03385) up to 1/8 of the image size."""
    from torchvision.models import resnet50
    from torchvision.models.feature_extraction import create_feature_extractor

    network = resnet50()
    try:
        network.load_state_dict(load_file(path))
    except (SafetensorError, OSError, RuntimeError) as error:
        reason = " ".join(str(error).split())[:300]
        raise ConfigError(f"ResNet-50 {path} cannot be loaded: {reason}") from None
    network.eval().requires_grad_(False)
    return create_feature_extractor(network, ["relu", "layer1", "layer2"])


def load_perceptual(
    settings: PerceptualSettings, device: str | torch.device = "cpu"
) -> PerceptualDistance:
    """Load the perceptual loss. Raises ConfigError if its weights are missing or invalid."""
    network: nn.Module
    if settings.network == "efficientnet_lite0":
        teacher = load_efficientnet(settings.weights)

        def stage_outputs(pixels: Tensor) -> Iterable[Tensor]:
            for block, output in enumerate(teacher.outputs(pixels)):
                if block in _STAGE_ENDS:
                    yield output

        network = FeatureDistance(teacher, stage_outputs)
    elif settings.network == "resnet50":
        from torchvision.transforms.functional import normalize

        resnet = _load_resnet50(settings.weights)

        def layer_outputs(pixels: Tensor) -> Iterable[Tensor]:
            return resnet(normalize(pixels, _IMAGENET_MEAN, _IMAGENET_DEVIATION)).values()

        network = FeatureDistance(resnet, layer_outputs)
    else:
        try:
            network = load_lpips("vgg")
        except OSError as error:  # This includes the errors of urllib.
            raise ConfigError(
                f"VGG-16 cannot be downloaded ({error}): put vgg16-397923af.pth into "
                "$TORCH_HOME/hub/checkpoints"
            ) from None

    # Convolutions are fastest with channels last.
    return network.to(device).to(memory_format=torch.channels_last)


def load_lpips(backbone: Literal["vgg", "alex"]) -> PerceptualDistance:
    """Return LPIPS. Raises OSError if the weights of the backbone cannot be downloaded."""
    # torchmetrics takes a second to import, and few trainings use LPIPS.
    from torchmetrics.image.lpip import LearnedPerceptualImagePatchSimilarity

    # The weights inside of torchmetrics 1.9 have a format that `weights_only` no longer reads.
    with patch("torch.load", partial(torch.load, weights_only=False)):
        return LearnedPerceptualImagePatchSimilarity(backbone).net
