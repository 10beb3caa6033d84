from pathlib import Path

import pytest
import torch
from torch import nn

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


def test_an_exported_network_takes_batches_of_any_size(
    tmp_path: Path, sample_images: list[NamedImage]
) -> None:
    # This stand-in for the Inception network averages each colour channel.
    network = nn.Sequential(nn.AvgPool2d(299))
    images = torch.zeros(2, 3, 299, 299)
    batch_axis = {0: torch.export.Dim.DYNAMIC}
    program = torch.export.export(network, (images,), dynamic_shapes=[batch_axis])
    torch.export.save(program, tmp_path / "inception.pt2")

    features = load_inception(tmp_path / "inception.pt2")
    assert (features.name, features.num_features) == ("inception", 3)
    for size in (1, 5):
        pixels = to_unit([sample_images[0].rgb[:100, :200]] * size)
        expected = pixels.mean((2, 3))
        torch.testing.assert_close(features(pixels).float(), expected, atol=0.01, rtol=0)


def test_files_that_are_not_exported_networks_are_rejected(tmp_path: Path) -> None:
    (tmp_path / "text.pt2").write_text("text")
    torch.save({"weight": torch.zeros(1)}, tmp_path / "weights.pt")
    for name in ("missing.pt2", "text.pt2", "weights.pt"):
        with pytest.raises(ConfigError, match=f"{name} cannot be loaded: name a file"):
            load_inception(tmp_path / name)
