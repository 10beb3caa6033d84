from pathlib import Path

import pytest
import torch
from torch import Tensor, nn

from nextscale.infra.errors import ConfigError
from nextscale.lab.tokenizer_training.frechet import efficientnet_features, load_inception
from nextscale.lab.tokenizer_training.images import NamedImage
from nextscale.lab.tokenizer_training.teacher import EfficientNetTeacher
from nextscale.tokenize_offline.codes import to_unit


def test_efficientnet_features_are_means_over_the_image(sample_images: list[NamedImage]) -> None:
    torch.manual_seed(0)
    teacher = EfficientNetTeacher()
    features = efficientnet_features(teacher)
    pixels = to_unit([sample_images[0].rgb[:96, :128]])
    assert features.name == "efficientnet_lite0"
    assert features(pixels).shape == (1, features.num_features)
    torch.testing.assert_close(features(pixels).float(), teacher(pixels).mean((2, 3)))


class Stored(nn.Module):
    """Like clean-fid's file, whose ``layers`` are the network."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.AvgPool2d(299))

    def forward(self, pixels: Tensor) -> Tensor:
        return self.layers(pixels)


@pytest.mark.filterwarnings("ignore:`torch.jit:FutureWarning")
def test_a_torchscript_file_is_loaded_as_the_inception_network(
    tmp_path: Path, sample_images: list[NamedImage]
) -> None:
    # Save a stand-in for the Inception network as TorchScript.
    torch.jit.script(Stored()).save(tmp_path / "stored.pt")
    torch.jit.load(tmp_path / "stored.pt").layers.save(tmp_path / "inception.pt")
    pixels = to_unit([sample_images[0].rgb[:100, :200]])
    features = load_inception(tmp_path / "inception.pt")
    assert (features.name, features.num_features) == ("inception", 3)
    assert features(pixels).shape == (1, 3)  # the network returns [1, 3, 1, 1]
    # The stand-in network averages each colour channel.
    torch.testing.assert_close(features(pixels).float(), pixels.mean((2, 3)), atol=0.01, rtol=0)


def test_files_that_are_not_torchscript_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"missing\.pt cannot be loaded"):
        load_inception(tmp_path / "missing.pt")
    (tmp_path / "text.pt").write_text("text")
    with pytest.raises(ConfigError, match=r"text\.pt cannot be loaded as TorchScript"):
        load_inception(tmp_path / "text.pt")
