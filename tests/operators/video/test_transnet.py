"""TransNetV2: each frame gets one probability."""

import math
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import save_file

from nextscale.infra.image.arrays import resize
from nextscale.infra.image.pixels import decode
from nextscale.operators.video.transnet import (
    load_transnet,
    probabilities,
    transnet_cuts,
    video_probabilities,
)
from tests.operators.video.test_shot_cuts import blend


@pytest.fixture(scope="session")
def weights(tmp_path_factory: pytest.TempPathFactory) -> str:
    """A network of the right shapes that has learned nothing."""
    generator = torch.Generator().manual_seed(0)
    tensors: dict[str, torch.Tensor] = {}

    def draw(name: str, *shape: int) -> None:
        fan_in = math.prod(shape[1:])  # Scaling by it keeps the activations near 1.
        tensors[name] = torch.randn(shape, generator=generator) / fan_in**0.5

    width = 3
    for block, filters in enumerate((16, 32, 64)):
        for cell in range(2):
            name = f"SDDCNN.{block}.DDCNN.{cell}"
            for dilation in (1, 2, 4, 8):
                draw(f"{name}.Conv3D_{dilation}.layers.0.weight", 2 * filters, width, 1, 3, 3)
                draw(f"{name}.Conv3D_{dilation}.layers.1.weight", filters, 2 * filters, 3, 1, 1)
            width = 4 * filters
            for part in ("weight", "bias", "running_mean"):
                draw(f"{name}.bn.{part}", width)
            tensors[f"{name}.bn.running_var"] = torch.ones(width)
    layers = {
        "frame_sim_layer.projection": (128, 448),
        "frame_sim_layer.fc": (128, 101),
        "color_hist_layer.fc": (128, 101),
        "fc1": (1024, 4864),
        "cls_layer1": (1, 1024),
    }
    for name, shape in layers.items():
        draw(f"{name}.weight", *shape)
        draw(f"{name}.bias", shape[0])
    path = tmp_path_factory.mktemp("weights") / "transnet.safetensors"
    save_file(tensors, path)
    return str(path)


@pytest.mark.integration
@pytest.mark.parametrize("num", [1, 51])
def test_every_frame_gets_a_probability(weights: str, num: int) -> None:
    # TransNetV2 takes frames of 27 x 48 pixels. 51 frames need a second window.
    frames = np.random.default_rng(num).integers(0, 256, (num, 27, 48, 3), np.uint8)
    frame_probabilities = video_probabilities(load_transnet(weights), frames)
    assert frame_probabilities.shape == (num,)
    assert ((frame_probabilities > 0) & (frame_probabilities < 1)).all()
    assert np.ptp(frame_probabilities) > 0 or num == 1

    # The paper's code pads with the end frames, and uses the middle 50 of each 100 frames.
    padded = np.concatenate([np.repeat(frames[:1], 25, 0), frames, np.repeat(frames[-1:], 100, 0)])
    windows = [
        probabilities(load_transnet(weights), padded[start : start + 100])[25:75]
        for start in range(0, num, 50)
    ]
    np.testing.assert_array_equal(frame_probabilities, np.concatenate(windows)[:num])


@pytest.mark.integration
def test_a_dissolve_belongs_to_neither_shot(assets: Path, photos: Path) -> None:
    def pan(name: str) -> np.ndarray:
        rgb = decode((photos / name).read_bytes(), 200).rgb
        return np.array([resize(rgb[20:128, 2 * i : 2 * i + 160], 72, 128) for i in range(48)])

    before = pan("china.jpg")
    after = pan("rocket.jpg")
    video = np.concatenate([before[:33], blend(before[33:47], after[1:15]), after[15:]])
    frames = np.array([resize(frame, 27, 48) for frame in video.astype(np.uint8)])
    network = load_transnet(str(assets / "weights/transnetv2_fp16.safetensors"))

    # The times are the frame numbers, and 0.5 is the threshold for the probability.
    [cut] = transnet_cuts(network, np.arange(80.0), frames, 0.5)
    # Frames 33 to 46 of the 80 frames are blended.
    assert 32 <= cut.start_s < cut.end_s <= 49

    # A video without frames has no cuts.
    assert transnet_cuts(network, np.arange(0.0), frames[:0], 0.5) == []


def test_a_file_that_is_not_a_transnet_checkpoint_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="cannot be loaded"):
        load_transnet(str(tmp_path / "none"))
    (tmp_path / "text").write_text("weights")
    with pytest.raises(ValueError, match="cannot be loaded"):
        load_transnet(str(tmp_path / "text"))
    save_file({"a": torch.zeros(3)}, tmp_path / "other")
    with pytest.raises(ValueError, match="is not TransNetV2"):
        load_transnet(str(tmp_path / "other"))
