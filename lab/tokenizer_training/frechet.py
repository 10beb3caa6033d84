"""Feature networks for the Fréchet distance between images and their reconstructions.

The distance depends on the network. It is an FID (Heusel et al. 2017, arXiv:1706.08500) only with
the Inception network of 2015, and it is only comparable for the same images.
"""

from collections.abc import Callable
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from nextscale.infra.errors import ConfigError
from nextscale.lab.tokenizer_training.teacher import EfficientNetTeacher

_INCEPTION_SIZE = (299, 299)


class FeatureNetwork(nn.Module):
    """A network from images [B, 3, H, W] in [-1, 1] to features [B, num_features]."""

    def __init__(self, name: str, num_features: int, extract: Callable[[Tensor], Tensor]) -> None:
        super().__init__()
        self.name = name
        self.num_features = num_features
        self.extract = extract

    def forward(self, pixels: Tensor) -> Tensor:
        # The Fréchet distance is returned with the precision of the features.
        return self.extract(pixels).double()


def efficientnet_features(teacher: EfficientNetTeacher) -> FeatureNetwork:
    """Return a network that averages the teacher's 112 features over an image, without resizing."""
    return FeatureNetwork(
        "efficientnet_lite0", teacher.dim, lambda pixels: teacher(pixels).mean(dim=(2, 3))
    )


def load_inception(path: str | Path, device: str | torch.device = "cpu") -> FeatureNetwork:
    """Load an exported network from [B, 3, 299, 299] in [-1, 1] to [B, d] or [B, d, 1, 1].

    Images are resized with antialiased bicubic interpolation, as in clean-fid. These lines export
    the Inception network of the package pytorch-fid:

        network = torch.nn.Sequential(*pytorch_fid.inception.InceptionV3().blocks).eval()
        images = torch.zeros(2, 3, 299, 299)
        batch_axis = {0: torch.export.Dim.DYNAMIC}
        program = torch.export.export(network, (images,), dynamic_shapes=[batch_axis])
        torch.export.save(program, "inception.pt2")

    Raises ConfigError if the file is missing, or `torch.export` has not written it.
    """
    from torch.export.pt2_archive import is_pt2_package

    if not is_pt2_package(str(path)):  # `torch.export.load` would print a traceback.
        raise ConfigError(f"frechet: {path} cannot be loaded: name a file of `torch.export.save`")
    network = torch.export.load(path).module().to(device)

    def extract(pixels: Tensor) -> Tensor:
        resized = F.interpolate(
            pixels, size=_INCEPTION_SIZE, mode="bicubic", align_corners=False, antialias=True
        )
        return network(resized.clamp(-1, 1)).flatten(1)

    with torch.inference_mode():
        num_features = extract(torch.zeros(1, 3, *_INCEPTION_SIZE, device=device)).shape[1]
    return FeatureNetwork(Path(path).stem, num_features, extract)
