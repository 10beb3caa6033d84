"""Move the tensors of a published file to networks, and check that both match exactly."""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from torch import Tensor, nn

from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.weight_files import read_weights

Renames = Sequence[tuple[str, str]]
"""Regular expressions and their replacements, which are applied to a name in turn."""


def rename(name: str, renames: Renames) -> str:
    """Apply each regular-expression replacement to ``name``, in order."""
    for pattern, replacement in renames:
        name = re.sub(pattern, replacement, name)
    return name


class Tensors:
    """The tensors of a file that no network has taken yet. All methods raise ConfigError.

    Args:
        path: A safetensors file or a `torch.save` file.
        model: The name of the tokenizer, for error messages.
        sections: Keys under which the file may nest its tensors. The first existing key is used.
    """

    def __init__(self, path: Path, model: str, sections: Sequence[str] = ()) -> None:
        self._path = path
        self._model = model

        content = read_weights(path)
        if isinstance(content, Mapping):
            # The tensors may be nested under one of the keys in `sections`.
            content = next((content[key] for key in sections if key in content), content)
        if not isinstance(content, Mapping):
            raise self.error(f"it contains a {type(content).__name__}")
        self.by_name: dict[str, Tensor] = dict(content)

    def error(self, reason: str) -> ConfigError:
        """Return the error for a file that does not match the expected architecture."""
        return ConfigError(
            f"{self._path} is not the tokenizer of {self._model} ({reason}): check the "
            "tokenizer's `use`, `weights` and other parameters"
        )

    def width(self, name: str, multiple_of: int = 1) -> int:
        """Return a tensor's first dimension, which must be a multiple of ``multiple_of``."""
        shape = self._find(name).shape
        if not shape or not shape[0] or shape[0] % multiple_of:
            raise self.error(f"`{name}` is {list(shape)}")
        return shape[0]

    def take(self, name: str, *shape: int) -> Tensor:
        """Remove the tensor ``name``, check that it has ``shape``, and return it in float32."""
        tensor = self._find(name)
        # A file may store a linear layer as a 1 x 1 convolution.
        if tensor.shape not in (shape, (*shape, 1, 1)):
            raise self.error(f"`{name}` is {list(tensor.shape)}, expected {list(shape)}")
        return self.by_name.pop(name).detach().float().reshape(shape).contiguous()

    def fill(self, network: nn.Module, prefix: str, renames: Renames = ()) -> nn.Module:
        """Move all weights of ``network`` out of the file and into it, and return the network.

        Args:
            network: A module that was created on the device `meta`.
            prefix: The start of its tensors' names in the file.
            renames: Replacements that turn the module's parameter names into the file's names.
        """
        weights = {
            name: self.take(prefix + rename(name, renames), *empty.shape)
            for name, empty in network.state_dict().items()
        }
        network.load_state_dict(weights, assign=True)
        return network

    def check_rest(self, unused: str) -> None:
        """Raise ConfigError if a tensor is left over whose name does not match ``unused``."""
        unexpected = [name for name in self.by_name if not re.match(unused, str(name))]
        if unexpected:
            raise self.error(f"`{unexpected[0]}` is unexpected")

    def _find(self, name: str) -> Tensor:
        if not isinstance(self.by_name.get(name), Tensor):
            raise self.error(f"`{name}` is missing")
        return self.by_name[name]
