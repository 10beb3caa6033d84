"""The bundled networks load strictly, stay small, and give the expected predictions."""

from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from nextscale.infra.image.pixels import decode, resize_crop
from nextscale.operators.models import mobilenets
from nextscale.operators.models.model_files import BUNDLED, EFFICIENTNET, NIMA


@pytest.mark.parametrize(
    ("load", "file"),
    [(mobilenets.load_nima, NIMA), (mobilenets.load_efficientnet, EFFICIENTNET)],
)
def test_the_weights_match_the_network_and_are_loaded_frozen_in_fp32(
    load: Callable[[], torch.nn.Module], file: Path
) -> None:
    network = load()

    # A second call returns the cached network.
    assert load() is network
    assert not network.training
    stored = load_file(file)
    assert set(stored) == set(network.state_dict())
    for parameter in network.parameters():
        assert parameter.dtype == torch.float32
        assert not parameter.requires_grad


def test_bundled_weights_stay_small_and_are_listed_in_the_readme() -> None:
    files = list(BUNDLED.glob("*.safetensors"))

    # All weights together stay below 18 MiB.
    assert sum(file.stat().st_size for file in files) < 18 * 2**20
    readme = (BUNDLED / "README.md").read_text(encoding="utf-8")
    for file in [*files, *BUNDLED.glob("LICENSE-*")]:
        assert f"`{file.name}`" in readme


def test_the_classifier_recognises_the_subjects_of_photographs(photos: Path) -> None:
    network = mobilenets.load_efficientnet()
    # These are ImageNet class indices, such as 281 (tabby), 967 (espresso) and 698 (palace).
    labels = {"chelsea.png": {281, 282, 285}, "coffee.png": {967}, "china.jpg": {698, 442, 663}}
    for name, expected in labels.items():
        rgb = resize_crop(decode((photos / name).read_bytes(), 512).rgb, 224, 224)[0]
        image = torch.from_numpy(rgb)[None]
        with torch.inference_mode():
            assert int(network(image).argmax()) in expected, name


def test_folding_and_rounding_change_the_ratings_little(assets: Path) -> None:
    """The reference uses the original fp32 weights, with separate batch normalisations."""
    original = load_file(assets / "weights/nima_mobilenet_aesthetic.safetensors")
    folded = mobilenets.load_nima()

    # This applies a batch normalisation and then ReLU6.
    def normalised(x: torch.Tensor, norm: str) -> torch.Tensor:
        mean = original[f"{norm}.running_mean"]
        variance = original[f"{norm}.running_var"]
        weight = original[f"{norm}.weight"]
        bias = original[f"{norm}.bias"]
        return torch.nn.functional.batch_norm(x, mean, variance, weight, bias, eps=1e-3).clamp(0, 6)

    # This is MobileNet v1: one convolution, 13 depthwise separable blocks and a linear head.
    def reference(x: torch.Tensor) -> torch.Tensor:
        conv = torch.nn.functional.conv2d
        pad = torch.nn.functional.pad
        x = normalised(conv(pad(x, (0, 1, 0, 1)), original["conv1.weight"], stride=2), "bn1")
        for i in range(13):
            kernel = original[f"dw.{i}.weight"]
            stride = 2 if i in (1, 3, 5, 11) else 1
            x = pad(x, (0, 1, 0, 1) if stride == 2 else (1, 1, 1, 1))
            x = normalised(conv(x, kernel, stride=stride, groups=len(kernel)), f"dwbn.{i}")
            x = normalised(conv(x, original[f"pw.{i}.weight"]), f"pwbn.{i}")
        logits = x.mean((2, 3)) @ original["fc.weight"].T + original["fc.bias"]
        return logits.softmax(-1)

    ratings = torch.arange(1.0, 11.0)
    for name in ("coco_10014.jpg", "lomiri_umang.jpg", "skimage_text.png", "mdn_surfer.jpg"):
        rgb = resize_crop(decode((assets / "images" / name).read_bytes(), 512).rgb, 224, 224)[0]

        # The reference takes channels first, with values from -1 to 1.
        image = torch.from_numpy(rgb).permute(2, 0, 1)[None].float() / 127.5 - 1
        with torch.inference_mode():
            # The network predicts a probability for each rating, so this compares mean ratings.
            difference = (folded(torch.from_numpy(rgb)[None]) - reference(image)) @ ratings

        # Ratings range from 1 to 10, so 0.01 only allows for rounding.
        assert abs(float(difference)) < 0.01, name
