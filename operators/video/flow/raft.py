"""Load the RAFT networks of torchvision.

``weights`` is "" for the bundled file (``raft_small`` only), ``torchvision`` to download them, or
the path of a state dictionary with torchvision's names (.safetensors or .pth).
operators/weights/make_raft.py converts the original weights of princeton-vl.
"""

import torch
from torch import nn
from torch.hub import load_state_dict_from_url

from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.hub import hash_file
from nextscale.infra.networks.memory import cache_models
from nextscale.infra.networks.weight_files import read_weights
from nextscale.operators.models.model_files import RAFT_SMALL

DOWNLOAD = "torchvision"


def identity(method: str, weights: str) -> str:
    """Return the hash or published name of the weights, without downloading them.

    Raises ValueError for a file that does not fit the network.
    """
    if weights == DOWNLOAD:
        return _published_url(method).rpartition("/")[2]
    path = weights or str(RAFT_SMALL)
    _load_from_file(method, path)  # Fail early if the file does not fit.
    return hash_file(path)


@cache_models(4)
def load_raft(
    method: str, weights: str, device: str, dtype: torch.dtype = torch.float32
) -> nn.Module:
    """Load ``raft_small`` or ``raft_large``, once per process.

    ``weights`` is a file, `DOWNLOAD` for torchvision's weights, or "" for the bundled weights.
    """
    if weights != DOWNLOAD:
        return _load_from_file(method, weights or str(RAFT_SMALL)).to(device, dtype)
    network = _create_network(method)
    url = _published_url(method)
    state = load_state_dict_from_url(url, map_location="cpu", check_hash=True, weights_only=True)
    network.load_state_dict(state)
    return network.to(device, dtype)


def _published_url(method: str) -> str:
    """Return the URL of torchvision's weights, which ends with their hash."""
    from torchvision.models.optical_flow import Raft_Large_Weights, Raft_Small_Weights

    kinds = {"raft_small": Raft_Small_Weights, "raft_large": Raft_Large_Weights}
    return str(kinds[method].DEFAULT.url)


def _create_network(method: str) -> nn.Module:
    """Create a frozen ``raft_small`` or ``raft_large`` with random weights."""
    from torchvision.models.optical_flow import raft_large, raft_small

    with torch.random.fork_rng(devices=[]):  # Keep the caller's random state unchanged.
        network: nn.Module = {"raft_small": raft_small, "raft_large": raft_large}[method]()
    return network.eval().requires_grad_(False)


def _load_from_file(method: str, path: str) -> nn.Module:
    """Create RAFT with the weights of a file. Raises ValueError if they do not fit."""
    network = _create_network(method)
    try:
        network.load_state_dict(read_weights(path))  # This converts stored fp16 to fp32.
    except (ConfigError, RuntimeError, TypeError) as error:
        reason = " ".join(str(error).split())[:200]
        raise ValueError(
            f"weights {path} cannot be read ({reason}): use a state dictionary of torchvision's "
            f"{method} (operators/weights/README.md)"
        ) from None
    return network
