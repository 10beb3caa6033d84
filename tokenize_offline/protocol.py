"""What nextscale needs from a visual tokenizer. Does not import PyTorch.

A recipe names a `VisualTokenizer`, which only describes it. Workers load its `Network`.
`tokenize_offline.testing` checks a class against this protocol.
"""

from typing import TYPE_CHECKING, Annotated, Any, Protocol, cast

import yaml

from nextscale.infra import config
from nextscale.infra.errors import ConfigError
from nextscale.infra.plugins import Plugin
from nextscale.infra.schema import digest
from nextscale.infra.sequence.schedules import Schedules
from nextscale.infra.sequence.segments import Vocabulary

if TYPE_CHECKING:
    import torch
    from torch import Tensor

    from nextscale.infra.networks.codebook import Codebook


class Network(Protocol):
    """A tokenizer with its weights on a device. It receives float32 or int64 tensors.

    On a GPU, `encode` and `decode` run under `torch.autocast` with bfloat16. If the network has
    a true attribute ``is_thread_safe``, several threads may encode images at once on a CPU. With a
    true attribute ``is_batch_invariant``, it gets larger batches of any size, without padding.
    """

    @property
    def codebook(self) -> "Codebook":
        """The vectors of the codes, on the same device."""

    def encode(self, pixels: "Tensor") -> "Tensor":
        """Return the features [B, D, h, w] of pixels [B, 3, H, W] in [-1, 1].

        (H, W) is the image size of a schedule, and (h, w) is its last grid.
        """

    def decode(self, features: "Tensor") -> "Tensor":
        """Return the pixels [B, 3, H, W] of quantized features. They are clipped to [-1, 1]."""


class SearchingNetwork(Network, Protocol):
    """A network that searches a codebook. Bitwise tokenizers take signs, and need no search."""

    def nearest(self, rows: "Tensor", scale: int, k: int) -> tuple["Tensor", "Tensor"]:
        """Return the k nearest codes of residuals [B, n, D], and their squared distances.

        Both are [B, n, k], with the nearest code first. ``scale`` counts from 0. Self-correction
        assumes that the distances are scaled so that a typical code vector has length 1.
        """


class VisualTokenizer(Protocol):
    """A frozen dataclass, whose fields are its parameters in a recipe.

    It may also define ``packages`` and ``memory_gb``, like an operator. If it has a method
    ``load_codebook()``, `codebook_of` does not have to load the whole network.
    """

    @property
    def schedules(self) -> Schedules:
        """The grids of each level and aspect ratio."""

    @property
    def num_codes(self) -> int:
        """The size of the codebook, which is 2 ** bits for a bitwise tokenizer."""

    @property
    def bitwise(self) -> bool:
        """Whether a code consists of up to 64 bits, which a model predicts separately."""

    @property
    def identity(self) -> str:
        """A text that changes with the meaning of any code, such as a hash of the weights."""

    def load(self, device: "torch.device") -> Network:
        """Return the network in evaluation mode. Raises ConfigError if it cannot be loaded."""


BUILT_IN = Plugin("tokenizer", "nextscale.tokenize_offline.tokenizers", "load")
NamedTokenizer = Annotated[VisualTokenizer, BUILT_IN]
"""The type of a recipe's field that contains a tokenizer."""

_ATTRIBUTES = {"schedules": Schedules, "num_codes": int, "bitwise": bool, "identity": str}


def codebook_of(tokenizer: VisualTokenizer) -> "Codebook":
    """Load a tokenizer's codebook on the CPU."""
    import torch

    if hasattr(tokenizer, "load_codebook"):
        return cast("Codebook", tokenizer.load_codebook())
    return tokenizer.load(torch.device("cpu")).codebook


def tokenizer_name(tokenizer: VisualTokenizer) -> str:
    return type(tokenizer).__name__.lower()


def tokenizer_id(tokenizer: VisualTokenizer) -> str:
    """Return the name of a tokenizer, with a hash of its identity and its schedules.

    Tokens, packs and models store it. Raises ConfigError if weights are missing.
    """
    levels = sorted(tokenizer.schedules.levels.items())
    grids = (f"{level}: {', '.join(map(str, schedules))}" for level, schedules in levels)
    codes = f"{tokenizer.num_codes} {tokenizer.bitwise}"
    return f"{tokenizer_name(tokenizer)}-{digest(tokenizer.identity, codes, *grids)[:16]}"


def check_attributes(
    tokenizer: VisualTokenizer, names: tuple[str, ...] = tuple(_ATTRIBUTES)
) -> None:
    """Raise ConfigError if one of the tokenizer's attributes ``names`` is missing or invalid."""
    class_name = type(tokenizer).__name__
    for name in names:
        if not isinstance(getattr(tokenizer, name, None), _ATTRIBUTES[name]):
            raise ConfigError(
                f"tokenizer {class_name} needs the attribute `{name}` of type "
                f"{_ATTRIBUTES[name].__name__}: define it as in tokenize_offline/protocol.py"
            )

    if "num_codes" in names:
        try:
            # The constructor checks the number of codes.
            Vocabulary(tokenizer.num_codes, bitwise=tokenizer.bitwise)
        except ValueError as error:
            raise ConfigError(f"tokenizer {class_name}: {error}") from None


def parse_tokenizer(value: Any, where: str = "--tokenizer") -> VisualTokenizer:
    """Create the tokenizer that a command-line option or an argument describes.

    Args:
        value: A built-in name, an import path, a YAML mapping such as
            ``{use: var, weights: vae.pth}``, the .safetensors file of a trained tokenizer, or a
            tokenizer object. An empty string selects the bundled tokenizer.
        where: The option's name, for error messages.

    Raises:
        ConfigError: If ``value`` does not describe a valid tokenizer.
    """
    if isinstance(value, str) and value.startswith("{"):
        try:
            value = yaml.safe_load(value)
        except yaml.YAMLError:
            raise ConfigError(f"{where} is {value}: write {{use: NAME, weights: PATH}}") from None
    elif isinstance(value, str) and (not value or value.endswith(".safetensors")):
        value = {"use": "nextscale", "weights": value}

    tokenizer: VisualTokenizer = config.convert(value, NamedTokenizer, where)
    check_attributes(tokenizer)
    return tokenizer


def find_tokenizer(value: Any, expected_id: str, owner: str) -> VisualTokenizer:
    """Return the tokenizer with which a model or packs were created.

    Args:
        value: The user's choice, as for `parse_tokenizer`. If empty, the built-in tokenizer named
            in ``expected_id`` is used. Custom code is never imported just because a file names it.
        expected_id: The `tokenizer_id` that the model or the packs store.
        owner: The name of the model or the packs, for error messages.

    Raises:
        ConfigError: If the tokenizer cannot be created, or has a different id.
    """
    name = expected_id.rpartition("-")[0]  # An id has the form NAME-HASH.
    is_built_in = name in BUILT_IN.names()
    key = "model" if name == "latent" else "weights"
    example = f"'{{use: {name}, {key}: PATH}}'" if is_built_in else "MODULE:CLASS"
    fix = f"set --tokenizer as in its recipe, such as {example}"

    default = name if is_built_in else ""
    try:
        tokenizer = parse_tokenizer(value or default)
    except ConfigError as error:
        if value:
            raise
        raise ConfigError(f"{owner} has the tokenizer {expected_id}: {fix} ({error})") from None

    given = tokenizer_id(tokenizer)
    if given != expected_id:
        raise ConfigError(f"{owner} has the tokenizer {expected_id}, not {given}: {fix}")
    return tokenizer
