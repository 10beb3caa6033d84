"""The frozen teachers of the semantic branch: SigLIP2 or EfficientNet-Lite0.

A teacher maps pixels [B, 3, H, W] in [-1, 1] to features [B, dim, H/16, W/16] without gradients. It
is only used during training. The full-size tokenizer learns SigLIP2's second-to-last hidden state.
The small one learns features of an image classifier that needs no model hub.
"""

from collections import deque
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.efficientnet import SameConv, lite0_blocks
from nextscale.infra.networks.weight_files import read_weights
from nextscale.tokenize_offline.model import siglip2
from nextscale.tokenize_offline.model.tokenizer import Tokenizer


class EfficientNetTeacher(nn.Module):
    """EfficientNet-Lite0 up to its last block at 1/16 of the image size."""

    dim = 112

    def __init__(self) -> None:
        super().__init__()
        self.stem = SameConv(3, 32, 3, stride=2)
        self.blocks = lite0_blocks()[:11]
        self.eval().requires_grad_(False)

    @torch.no_grad()
    def forward(self, pixels: Tensor) -> Tensor:
        """Return the last block's features [B, 112, H/16, W/16], without keeping earlier ones."""
        return deque(self.outputs(pixels), maxlen=1).pop()

    def outputs(self, pixels: Tensor) -> Iterator[Tensor]:
        """Yield the output of each block. Unlike `forward`, this lets gradients pass through."""
        # The network was trained on (byte - 127) / 128, which is nearly our range of [-1, 1].
        features = F.relu6(self.stem(pixels))
        for block in self.blocks:
            features = block(features)
            yield features


class Siglip2Teacher(nn.Module):
    """The published vision encoder of SigLIP 2."""

    def __init__(self, source: str | Path) -> None:
        super().__init__()
        settings, self.encoder = siglip2.read(source)
        self.dim = settings.hidden_size
        self.eval().requires_grad_(False)

    @torch.no_grad()
    def forward(self, pixels: Tensor) -> Tensor:
        features: Tensor = self.encoder(pixels)
        return features


Teacher = EfficientNetTeacher | Siglip2Teacher


def load_teacher(source: str | Path, device: str | torch.device = "cpu") -> Teacher:
    """Load EfficientNet-Lite0 from a file, or SigLIP2 from a folder or hub id.

    Raises ConfigError if the source is missing or contains another network.
    """
    path = Path(source)
    if path.is_file() or path.suffix == ".safetensors":
        return load_efficientnet(path).to(device)
    return Siglip2Teacher(source).to(device)


def load_efficientnet(path: str | Path) -> EfficientNetTeacher:
    """Load EfficientNet-Lite0 from a safetensors file, which may contain more layers.

    Raises ConfigError if the file is missing or does not contain the network.
    """
    stored = read_weights(path)
    teacher = EfficientNetTeacher()
    expected = teacher.state_dict()
    for name, value in expected.items():
        if name not in stored or stored[name].shape != value.shape:
            raise ConfigError(f"{path} is not an EfficientNet-Lite0: check `{name}`")
    teacher.load_state_dict({name: stored[name] for name in expected})
    return teacher


def initialise(tokenizer: "Tokenizer", source: str | Path) -> None:
    """Copy the published weights into the tokenizer's semantic encoder.

    Raises ConfigError if the source cannot be loaded or has other sizes than the settings.
    """
    expected = tokenizer.settings.siglip2
    if expected is None:
        raise ConfigError("semantic_encoder is not siglip2: set it to initialize from SigLIP2")

    settings, encoder = siglip2.read(source)
    for name, size in asdict(settings).items():
        if getattr(expected, name) != size:
            raise ConfigError(
                f"tokenizer.siglip2.{name} is {getattr(expected, name)}, but SigLIP2 {source} has "
                f"{size}: set it to {size}"
            )
    tokenizer.semantic_encoder[0].load_state_dict(encoder.state_dict())
