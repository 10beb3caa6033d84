"""The tokenizer of Switti (arXiv:2412.01819)."""

from dataclasses import dataclass

from nextscale.infra.recipe_paths import PathOrName
from nextscale.tokenize_offline.tokenizers.var import Var


@dataclass(frozen=True, kw_only=True)
class Switti(Var):
    """VAR's tokenizer after more training, for higher levels. It has the same schedules."""

    weights: PathOrName = "yresearch/VQVAE-Switti"

    @property
    def published_file(self) -> str:
        return "model.safetensors"

    load = Var.load  # Recipes only find tokenizer classes that define `load` themselves.
