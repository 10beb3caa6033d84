"""The recipe of `nextscale reinforce`: a training run with its prompts and rewards."""

import math
from dataclasses import dataclass

from nextscale.infra.errors import ConfigError
from nextscale.operators.vlm.chat_completions import Endpoint
from nextscale.tokenize_offline.protocol import NamedTokenizer
from nextscale.trainer.config import ReinforceConfig


@dataclass(frozen=True, kw_only=True)
class RewardSource(Endpoint):
    """A server or a function that rates images. Raises ConfigError for invalid values."""

    # Weight of each reward in the sum. Other rewards of the source are ignored.
    weights: dict[str, float]
    # Instead of `base_url`: import path of a function, which receives a list of images [H, W, 3]
    # uint8 and their prompts, and returns a list of numbers for each name.
    function: str = ""
    # How long to wait for a server that cannot be reached, before its groups are not trained.
    wait_s: float = 3600.0

    def __post_init__(self) -> None:
        super().__post_init__()
        if bool(self.base_url) == bool(self.function):
            raise ConfigError("set either `base_url` or `function` of each source")
        if not self.weights or not all(map(math.isfinite, self.weights.values())):
            raise ConfigError(f"`weights` is {self.weights}, expected at least one number")

    @property
    def name(self) -> str:
        return self.base_url or self.function


@dataclass(frozen=True, kw_only=True)
class ReinforceRecipe(ReinforceConfig):
    """A run with its prompts and rewards."""

    prompts: str  # a text file with a prompt per line, or a table: WORKSPACE/documents/DATASET
    rewards: tuple[RewardSource, ...]  # servers or functions; the sum of their rewards is trained
    aspect: str = "1:1"  # width:height of the images
    level: int | None = None  # of the images; null: that of the model's training
    tokenizer: NamedTokenizer | None = None  # null: the built-in one that the model names
    vocabulary: str = ""  # text vocabulary; "": that of Qwen2.5

    def __post_init__(self) -> None:
        super().__post_init__()
        if not self.rewards:
            raise ConfigError("rewards is empty: list at least one server or function")
