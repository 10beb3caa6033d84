from pathlib import Path

import pytest
import torch
from torch import nn

from nextscale.infra.networks.weight_files import hash_network, read_weights


def test_a_file_saved_by_torch_is_read_back(tmp_path: Path) -> None:
    torch.save({"step": 3, "weights": torch.arange(3)}, tmp_path / "state.pt")
    state = read_weights(tmp_path / "state.pt")
    assert state["step"] == 3
    assert torch.equal(state["weights"], torch.arange(3))


@pytest.mark.parametrize("size", [0, 10, 300, -1])
def test_truncated_files_are_rejected(tmp_path: Path, size: int) -> None:
    path = tmp_path / "state.pt"
    torch.save({"weights": torch.arange(1_000)}, path)
    path.write_bytes(path.read_bytes()[:size])
    with pytest.raises(ValueError, match="cannot be loaded") as caught:
        read_weights(path)
    assert "\n" not in str(caught.value)


def test_a_text_file_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "text.pt").write_text("<html>404</html>")
    with pytest.raises(ValueError, match="cannot be loaded"):
        read_weights(tmp_path / "text.pt")


def test_the_hash_of_a_network_depends_only_on_its_names_and_values() -> None:
    assert hash_network(None) == "none"
    torch.manual_seed(0)
    first = nn.Conv2d(3, 4, 2)
    second = nn.Conv2d(3, 4, 2)
    # Equal values give an equal hash, even in another memory layout.
    second.load_state_dict(first.state_dict())
    assert hash_network(first) == hash_network(second.to(memory_format=torch.channels_last))
    # Wrapping the layer changes the names of its parameters.
    assert hash_network(first) != hash_network(nn.Sequential(first))

    # Even a tiny change of one value changes the hash.
    with torch.no_grad():
        second.bias[0] += 1e-6
    assert hash_network(first) != hash_network(second)
