"""RAFT loads its bundled weights and custom weights, and refuses invalid files."""

from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file

from nextscale.infra.tables.records import describe
from nextscale.operators.models.model_files import RAFT_SMALL
from nextscale.operators.video.flow.optical_flow import Flow
from nextscale.operators.video.flow.raft import load_raft


def test_the_bundled_weights_are_the_published_weights_in_fp16(assets: Path) -> None:
    published = load_file(assets / "weights/raft_small_tv.safetensors")
    bundled = load_file(RAFT_SMALL)
    assert bundled.keys() == published.keys()
    assert all(torch.equal(bundled[name], published[name].half()) for name in bundled)


def test_loading_is_cached_and_does_not_change_the_random_state() -> None:
    torch.manual_seed(1)

    # These numbers follow the seed unless loading draws random numbers in between.
    expected = torch.rand(3)
    torch.manual_seed(1)
    network = load_raft("raft_small", str(RAFT_SMALL), "cpu")
    assert torch.equal(torch.rand(3), expected)

    # A second call returns the same network, in evaluation mode and in fp32.
    assert load_raft("raft_small", str(RAFT_SMALL), "cpu") is network
    assert not network.training
    assert {tensor.dtype for tensor in network.parameters()} == {torch.float32}


def test_weights_are_identified_by_their_content_and_not_by_their_path(tmp_path: Path) -> None:
    copy = tmp_path / "elsewhere.safetensors"
    copy.write_bytes(RAFT_SMALL.read_bytes())
    assert describe(Flow(weights=str(copy))) == describe(Flow())

    # Changing one tensor changes the description.
    tensors = load_file(copy)
    tensors["update_block.flow_head.conv2.bias"] += 1
    save_file(tensors, copy)
    assert describe(Flow(weights=str(copy))) != describe(Flow())

    # A PyTorch checkpoint is accepted too. Reading `identity` raises for invalid weights.
    as_published = tmp_path / "raft.pth"
    torch.save(
        {name: tensor.float() for name, tensor in load_file(RAFT_SMALL).items()}, as_published
    )
    Flow(weights=str(as_published)).identity  # noqa: B018

    # DIS has no weights, so its identity is empty.
    assert describe(Flow(method="dis"))["identity"] == ""
    # The name of torchvision's file ends with its hash, so no download is needed.
    assert Flow(weights="torchvision").identity.startswith("raft_small_C_T_V2-")
    assert Flow(method="raft_large", weights="torchvision").identity.startswith("raft_large_C_T_")


def missing(path: Path) -> None:
    path.unlink()


def page(path: Path) -> None:
    path.write_text("<html>")


def part(path: Path) -> None:
    tensors = load_file(path)
    del tensors["context_encoder.conv.bias"]
    save_file(tensors, path)


def wrong_shape(path: Path) -> None:
    tensors = load_file(path)
    tensors["context_encoder.conv.bias"] = tensors["context_encoder.conv.bias"][:3].clone()
    save_file(tensors, path)


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (missing, "cannot be read .*No such file"),
        (page, "cannot be read"),
        (part, r"cannot be read .*Missing key.* \"context_encoder.conv.bias\""),
        (wrong_shape, r"cannot be read .*size mismatch for context_encoder.conv.bias"),
    ],
)
@pytest.mark.parametrize("ending", ["safetensors", "pth"])
def test_damaged_weights_are_reported_before_the_work_starts(
    damage: Callable[[Path], None], message: str, ending: str, tmp_path: Path
) -> None:
    path = tmp_path / "w.safetensors"
    path.write_bytes(RAFT_SMALL.read_bytes())
    damage(path)

    # The same damage is transferred to a file with the ending .pth.
    if ending == "pth" and damage in (part, wrong_shape):
        tensors = load_file(path)
        torch.save(tensors, tmp_path / "w.pth")
    elif ending == "pth" and damage is page:
        path.rename(tmp_path / "w.pth")

    # The message is one line that names the file and the damage, and refers to the README.
    with pytest.raises(
        ValueError, match=rf"^weights .*w\.{ending} {message}.*README\.md\)$"
    ) as raised:
        describe(Flow(weights=str(tmp_path / f"w.{ending}")))
    assert "\n" not in str(raised.value)


def test_the_weights_of_another_network_are_refused() -> None:
    with pytest.raises(ValueError, match=r"cannot be read .*torchvision's raft_large"):
        describe(Flow(method="raft_large", weights=str(RAFT_SMALL)))
