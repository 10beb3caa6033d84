"""Our own tokenizers, with the architecture and the schedules of the paper."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

from nextscale.infra.recipe_paths import FilePath
from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.infra.sequence.schedules import Schedules
from nextscale.tokenize_offline import checkpoint

if TYPE_CHECKING:
    import torch

    from nextscale.infra.networks.codebook import Codebook
    from nextscale.tokenize_offline.model.tokenizer import Tokenizer


@dataclass(frozen=True)
class Nextscale:
    """The bundled tokenizer, or one that `nextscale train` has written."""

    schedules: ClassVar[Schedules] = PAPER
    bitwise: ClassVar[bool] = False

    # Path of a trained tokenizer, NAME.safetensors, with its settings NAME.json next to it. If
    # empty, the bundled weights are used.
    weights: FilePath = ""

    @property
    def num_codes(self) -> int:
        return checkpoint.read_settings(self.weights).num_codes

    @property
    def code_dim(self) -> int:
        """The width of the code embeddings (`Tokenizer.codebook`), without loading PyTorch."""
        settings = checkpoint.read_settings(self.weights)
        vector_dim = settings.semantic_dim + settings.pixel_dim
        search_key_dim = vector_dim + 2
        return vector_dim + search_key_dim

    @property
    def identity(self) -> str:
        return checkpoint.identity(self.weights)

    def prepare(self) -> None:
        """Raise ConfigError if this node lacks the files of the tokenizer."""
        checkpoint.read_settings(self.weights)

    def load_codebook(self) -> "Codebook":
        """Return the codebook on the CPU, without loading the encoders and decoders."""
        return checkpoint.load_codebook(self.weights)

    def load(self, device: "str | torch.device") -> "Tokenizer":
        return checkpoint.load(self.weights, device)
