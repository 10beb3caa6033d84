import io
import itertools
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Literal

import cv2
import numpy as np
import pytest
import torch
import torch.nn.functional as F
from PIL import Image
from safetensors.torch import save_file
from torch import Tensor, nn
from torchvision.models import resnet50, vgg16

from nextscale.infra.config import build
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels
from nextscale.lab.tokenizer_training.images import NamedImage
from nextscale.lab.tokenizer_training.perceptual import (
    PerceptualDistance,
    PerceptualSettings,
    load_perceptual,
)
from nextscale.tokenize_offline.codes import to_unit

EFFICIENTNET = Path(__file__).parents[3] / "operators/weights/efficientnet_lite0_fp16.safetensors"
AFTER = (3, 8, 15, 22, 29)
POOLS = (4, 9, 16, 23)


@pytest.fixture(scope="module")
def efficientnet() -> PerceptualDistance:
    settings = PerceptualSettings(network="efficientnet_lite0", weights=str(EFFICIENTNET))
    return load_perceptual(settings)


@pytest.fixture(scope="module")
def vgg(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PerceptualDistance]:
    """LPIPS with a VGG-16 of random weights, where torchvision keeps its downloads."""
    folder = tmp_path_factory.mktemp("torch") / "hub" / "checkpoints"
    folder.mkdir(parents=True)
    generator = torch.Generator().manual_seed(0)
    with torch.device("meta"):
        shapes = {name: value.shape for name, value in vgg16().state_dict().items()}
    weights = {}
    for name, shape in shapes.items():
        if name.startswith("features."):
            spread = (2 / shape[1:].numel()) ** 0.5 if len(shape) == 4 else 0.1
            weights[name] = spread * torch.randn(shape, generator=generator)
        else:
            weights[name] = torch.zeros(1).expand(shape)  # takes no space in the file
    torch.save(weights, folder / "vgg16-397923af.pth")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TORCH_HOME", str(folder.parents[1]))
        yield load_perceptual(PerceptualSettings(weight=1.0))


@pytest.fixture(scope="module")
def resnet(tmp_path_factory: pytest.TempPathFactory) -> PerceptualDistance:
    """ResNet-50 with random weights."""
    path = tmp_path_factory.mktemp("resnet") / "model.safetensors"
    torch.manual_seed(0)
    save_file(resnet50().state_dict(), path)
    return load_perceptual(PerceptualSettings(network="resnet50", weights=str(path)))


@pytest.fixture(params=["efficientnet", "resnet", "vgg"])
def distance(request: pytest.FixtureRequest) -> PerceptualDistance:
    network: PerceptualDistance = request.getfixturevalue(request.param)
    return network


@pytest.fixture(scope="module")
def crops(sample_images: list[NamedImage]) -> list[Pixels]:
    return [photo.rgb[80:176, 100:228] for photo in sample_images[:3]]


@pytest.mark.nightly
def test_the_distance_is_zero_for_equal_images_symmetric_and_computed_per_image(
    distance: PerceptualDistance, crops: list[Pixels]
) -> None:
    pixels = to_unit(crops)
    assert distance(pixels, pixels).flatten().tolist() == [0, 0, 0]
    # Reversing the batch makes the first and the last pair the same two images.
    reversed_pixels = pixels.flip(0)
    forward = distance(pixels, reversed_pixels).flatten()
    backward = distance(reversed_pixels, pixels).flatten()
    assert forward.shape == (3,)
    assert forward.dtype == torch.float32
    # Different photos have a distance clearly above zero.
    assert float(forward[0]) > 0.01
    torch.testing.assert_close(forward, backward)
    torch.testing.assert_close(forward[0], forward[2])

    # Neither the other images of the batch nor the memory layout change a distance.
    torch.testing.assert_close(forward[:1], distance(pixels[:1], reversed_pixels[:1]).flatten())
    contiguous_distances = distance(pixels.contiguous(), reversed_pixels.contiguous()).flatten()
    torch.testing.assert_close(contiguous_distances, forward)


def noisy(rgb: Pixels, amount: int) -> Pixels:
    noise = np.random.default_rng(0).normal(size=rgb.shape) * amount
    return np.clip(rgb + noise, 0, 255).astype(np.uint8)


def blurred(rgb: Pixels, amount: int) -> Pixels:
    return np.asarray(cv2.GaussianBlur(rgb, (0, 0), amount / 4), np.uint8)


def squeezed(rgb: Pixels, amount: int) -> Pixels:
    file = io.BytesIO()
    Image.fromarray(rgb).save(file, "JPEG", quality=100 - 6 * amount)
    return np.asarray(Image.open(file))


def warped(rgb: Pixels, amount: int) -> Pixels:
    y, x = np.mgrid[: rgb.shape[0], : rgb.shape[1]].astype(np.float32)
    wave = amount / 4 * np.sin(y / 7).astype(np.float32)
    return np.asarray(cv2.remap(rgb, x + wave, y, cv2.INTER_CUBIC, borderMode=cv2.BORDER_REFLECT))


@pytest.mark.nightly
@pytest.mark.parametrize("worsen", [noisy, blurred, squeezed, warped])
def test_the_distance_grows_with_the_distortion(
    efficientnet: PerceptualDistance, crops: list[Pixels], worsen: Callable[[Pixels, int], Pixels]
) -> None:
    pixels = to_unit(crops)
    previous_distances = torch.zeros(3)
    for amount in (2, 4, 8, 15):
        distances = efficientnet(to_unit([worsen(crop, amount) for crop in crops]), pixels)
        assert (distances > previous_distances).all(), amount
        previous_distances = distances


@pytest.mark.nightly
def test_gradients_reach_the_image_and_not_the_network(
    distance: PerceptualDistance, crops: list[Pixels]
) -> None:
    pixels = to_unit(crops[:1])
    # The reconstructions are a brighter copy, a grey image and a black image.
    for start in (pixels + 0.1, torch.zeros_like(pixels), torch.full_like(pixels, -1.0)):
        reconstruction = start.clone().requires_grad_()
        distance(reconstruction, pixels).sum().backward()
        assert reconstruction.grad is not None
        assert reconstruction.grad.isfinite().all()
        assert float(reconstruction.grad.abs().sum()) > 0
    assert all(p.grad is None and not p.requires_grad for p in distance.parameters())

    # An image that equals its target has no gradient.
    exact_copy = pixels.clone().requires_grad_()
    distance(exact_copy, pixels).sum().backward()
    assert exact_copy.grad is not None
    assert float(exact_copy.grad.abs().max()) == 0


@pytest.mark.nightly
def test_bfloat16_autocast_changes_the_distance_by_at_most_5_percent(
    distance: PerceptualDistance, crops: list[Pixels]
) -> None:
    pixels = to_unit(crops[:1])
    noisy_pixels = to_unit([noisy(crops[0], 15)])
    with torch.autocast("cpu", dtype=torch.bfloat16):
        bfloat16_distance = distance(noisy_pixels, pixels)
    torch.testing.assert_close(
        bfloat16_distance.float(), distance(noisy_pixels, pixels), rtol=0.05, atol=0
    )


def lpips(network: nn.Module, a: Tensor, b: Tensor) -> list[float]:
    """Equation 1 of Zhang et al. 2018, in float64; bytes are [0, 255]."""
    weights = network.state_dict()
    shift = torch.tensor([-0.030, -0.088, -0.188]).double()[:, None, None]
    scale = torch.tensor([0.458, 0.448, 0.450]).double()[:, None, None]
    distances = []
    for pair in zip(a, b, strict=True):
        x = (torch.stack(pair).double() / 127.5 - 1 - shift) / scale
        total = 0.0
        for index in range(30):
            layer = f"net.slice{1 + sum(index > end for end in AFTER)}.{index}"
            if index in POOLS:
                x = F.max_pool2d(x, 2)
            elif f"{layer}.weight" in weights:
                kernel, bias = (weights[f"{layer}.{n}"] for n in ("weight", "bias"))
                x = F.conv2d(x, kernel.double(), bias.double(), padding=1)
            else:
                x = x.clamp_min(0)
            if index in AFTER:
                unit = x / (x.square().sum(1, keepdim=True).sqrt() + 1e-10)
                head = weights[f"lin{AFTER.index(index)}.model.1.weight"].double().flatten()
                squares = (unit[0] - unit[1]) ** 2
                total += float(torch.einsum("chw,c->hw", squares, head).mean())
        distances.append(total)
    return distances


@pytest.mark.nightly
def test_the_vgg16_distance_matches_the_lpips_formula(
    vgg: PerceptualDistance, crops: list[Pixels]
) -> None:
    clean_crops = [crop[:48, :64] for crop in crops[:2]]
    noisy_crops = [noisy(crop, 20) for crop in clean_crops]
    clean_bytes, noisy_bytes = (
        torch.from_numpy(np.stack(x)).permute(0, 3, 1, 2) for x in (clean_crops, noisy_crops)
    )
    expected = lpips(vgg, clean_bytes, noisy_bytes)
    assert vgg(to_unit(clean_crops), to_unit(noisy_crops)).flatten().tolist() == pytest.approx(
        expected, rel=1e-4
    )


@pytest.mark.parametrize(
    ("section", "message"),
    [
        ({"weight": -1.0}, "learning.perceptual.*weight is -1.0: use at least 0"),
        ({"weight": float("inf")}, "weight is inf"),
        ({"network": "alexnet"}, "learning.perceptual.network.*alexnet.*vgg16"),
        ({"network": "efficientnet_lite0"}, "weights must be the path"),
        ({"weights": "vgg.pth"}, "weights must be the path"),
    ],
)
def test_invalid_settings_are_rejected(section: dict[str, object], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        build(PerceptualSettings, section, "learning.perceptual")


@pytest.mark.nightly
def test_missing_weights_and_weights_of_another_network_are_rejected(tmp_path: Path) -> None:
    save_file({"weight": torch.zeros(2)}, tmp_path / "other.safetensors")
    networks: tuple[Literal["efficientnet_lite0", "resnet50"], ...]
    networks = ("efficientnet_lite0", "resnet50")
    for network, name in itertools.product(networks, ("other", "missing")):
        path = str(tmp_path / f"{name}.safetensors")
        with pytest.raises(ConfigError, match=f"{name}.safetensors"):
            load_perceptual(PerceptualSettings(network=network, weights=path))
