"""A recipe with `kind: reinforce`: a training run with its prompts and rewards."""

import math
from dataclasses import dataclass
from typing import Literal

from nextscale.infra.errors import ConfigError
from nextscale.infra.recipe_paths import FilePath, PathOrName
from nextscale.operators.vlm.chat_completions import Endpoint
from nextscale.tokenize_offline.protocol import NamedTokenizer
from nextscale.trainer.config import ReinforceConfig


@dataclass(frozen=True, kw_only=True)
class RewardSource(Endpoint):
    """A server or a function that rates images. Raises ConfigError for invalid values."""

    # Weight of each reward in the sum. Other rewards of the source are ignored.
    weights: dict[str, float]
    # Instead of `base_url`: import path of a function, which receives a list of images [H, W, 3]
    # uint8 and their prompts, and returns a list of numbers for each name. If it has a parameter
    # `inputs`, it also receives the list of input images of each prompt.
    function: str = ""
    # Which prompts it rates: all, or only those with or without input images.
    applies_to: Literal["all", "with_inputs", "without_inputs"] = "all"
    # How long to wait for a server that cannot be reached, before its groups are not trained.
    wait_s: float = 3600.0

    def __post_init__(self) -> None:
        super().__post_init__()
        if bool(self.base_url) == bool(self.function):
            raise ConfigError("set either `base_url` or `function` of each source")
        if not self.weights or not all(map(math.isfinite, self.weights.values())):
            raise ConfigError(f"`weights` is {self.weights}, expected at least one number")

    def rates(self, has_inputs: bool) -> bool:
        """Return whether it rates a prompt with, or without, input images."""
        return self.applies_to in ("all", "with_inputs" if has_inputs else "without_inputs")

    @property
    def name(self) -> str:
        return self.base_url or self.function


@dataclass(frozen=True, kw_only=True)
class ReinforceRecipe(ReinforceConfig):
    """A run with its prompts and rewards."""

    # A text file with a prompt per line, a table WORKSPACE/documents/DATASET, or a list of them,
    # which take turns. A document's prompt is the texts and images before its first target.
    prompts: FilePath | tuple[FilePath, ...]
    rewards: tuple[RewardSource, ...]  # servers or functions; the sum of their rewards is trained
    # Whether a prompt, with its images, is a message of the user in ChatML; null: as in training.
    chat: bool | None = None
    aspect: str = "1:1"  # width:height; prompts with input images have that of their target
    level: int | None = None  # of the images; null: that of the model's training
    tokenizer: NamedTokenizer | None = None  # null: the built-in one that the model names
    vocabulary: PathOrName = ""  # text vocabulary; "": that of Qwen2.5

    def __post_init__(self) -> None:
        super().__post_init__()
        if not self.prompts:
            raise ConfigError("prompts is empty: name a text file or a documents table")
        if not self.rewards:
            raise ConfigError("rewards is empty: list at least one server or function")
