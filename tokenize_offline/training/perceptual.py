"""Perceptual distance between images: the distance between the features of a frozen classifier."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Literal

import torch
import torch.nn.functional as F
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import Tensor, nn

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.recipe_paths import FilePath
from nextscale.tokenize_offline.training.teacher import load_efficientnet

PerceptualDistance = nn.Module
"""Called with two batches [B, 3, H, W] in [-1, 1]; returns the distance of each pair of images."""

_STAGE_ENDS = (0, 2, 4, 7, 10)  # EfficientNet's last blocks at 1/2, 1/4, 1/8 and, twice, 1/16
_IMAGENET = [-0.03, -0.088, -0.188], [0.458, 0.448, 0.45]  # mean and deviation in [-1, 1]


@dataclass(frozen=True, kw_only=True)
class PerceptualSettings:
    """The network whose features are compared.

    ``vgg16`` is LPIPS 0.1 (Zhang et al. 2018, arXiv:1801.03924). torchvision downloads VGG-16 once;
    without a network connection, put ``vgg16-397923af.pth`` into ``$TORCH_HOME/hub/checkpoints``.
    ``efficientnet_lite0`` compares features of the small tokenizer's teacher. It is not fitted to
    human judgements, but needs no download. ``resnet50`` is not fitted either. It reads all pixels
    at full size, so it also notices small artefacts (``hf download timm/resnet50.a1_in1k``).
    """

    network: Literal["vgg16", "efficientnet_lite0", "resnet50"] = "vgg16"
    weights: FilePath = ""  # path of the safetensors file of EfficientNet-Lite0 or ResNet-50
    weight: float = 0.0  # of the loss; 0: none, and no network is loaded

    def __post_init__(self) -> None:
        check_range(self, ("weight",), 0)
        if (self.network == "vgg16") == bool(self.weights):
            raise ValueError(
                "weights must be the path of a file, except with vgg16, which has none"
            )


class FeatureDistance(nn.Module):
    """Mean squared difference of unit-length features, summed over the network's depths."""

    def __init__(self, network: nn.Module, features: Callable[[Tensor], Iterable[Tensor]]) -> None:
        super().__init__()
        self.network, self.features = network, features

    def forward(self, drawn: Tensor, pixels: Tensor) -> Tensor:
        """Return distances [B] in float32. Gradients reach the images, never the network."""
        total = torch.zeros(len(drawn), device=drawn.device)
        for pair in zip(self.features(drawn), self.features(pixels), strict=True):
            a, b = (F.normalize(features.float(), dim=1, eps=1e-10) for features in pair)
            total = total + (a - b).square().sum(dim=1).mean(dim=(1, 2))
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
    """Load the network. Raises ConfigError if its weights are missing or have another format."""
    network: nn.Module
    if settings.network == "efficientnet_lite0":
        teacher = load_efficientnet(settings.weights)
        network = FeatureDistance(
            teacher, lambda x: (f for i, f in enumerate(teacher.outputs(x)) if i in _STAGE_ENDS)
        )
    elif settings.network == "resnet50":
        from torchvision.transforms.functional import normalize

        resnet = _load_resnet50(settings.weights)
        network = FeatureDistance(resnet, lambda x: resnet(normalize(x, *_IMAGENET)).values())
    else:
        # torchmetrics takes a second to import, and few trainings use LPIPS.
        from torchmetrics.image.lpip import LearnedPerceptualImagePatchSimilarity

        try:
            network = LearnedPerceptualImagePatchSimilarity("vgg").net
        except OSError as error:  # includes those of urllib
            raise ConfigError(
                f"VGG-16 cannot be downloaded ({error}): put vgg16-397923af.pth into "
                "$TORCH_HOME/hub/checkpoints"
            ) from None
    # Convolutions are fastest with channels last.
    return network.to(device).to(memory_format=torch.channels_last)
