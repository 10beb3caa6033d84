"""A recipe with `kind: reinforce`: a training run with its prompts and rewards."""

import math
from dataclasses import dataclass
from typing import Literal

from nextscale.infra.errors import ConfigError
from nextscale.infra.recipe_paths import FilePath, PathOrName
from nextscale.lab.reinforce.config import ReinforceConfig
from nextscale.operators.vlm.endpoint import Endpoint
from nextscale.tokenize_offline.protocol import NamedTokenizer


@dataclass(frozen=True, kw_only=True)
class RewardSource(Endpoint):
    """A server or a function that rates images. Raises ConfigError for invalid values."""

    # Maps the name of a reward to its weight in the total reward. Unlisted rewards are ignored.
    weights: dict[str, float]
    # Import path of a reward function to use instead of a server at `base_url`. It receives a list
    # of uint8 images [H, W, 3] and their prompts, and returns a list of numbers for each reward's
    # name. If it has a parameter `inputs`, it also receives the input images of each prompt.
    function: str = ""
    # Whether this source rates all prompts, or only the prompts with or without input images.
    applies_to: Literal["all", "with_inputs", "without_inputs"] = "all"
    # Seconds to wait for an unreachable reward server. After that, training skips the groups of
    # images that it should have rated.
    wait_s: float = 3600.0

    def __post_init__(self) -> None:
        super().__post_init__()
        if bool(self.base_url) == bool(self.function):
            raise ConfigError("set either `base_url` or `function` of each source")
        if not self.weights or not all(map(math.isfinite, self.weights.values())):
            raise ConfigError(f"`weights` is {self.weights}, expected at least one number")

    def rates(self, has_inputs: bool) -> bool:
        """Return whether this reward source applies to a prompt with or without input images."""
        return self.applies_to in ("all", "with_inputs" if has_inputs else "without_inputs")

    @property
    def name(self) -> str:
        return ", ".join(self.addresses) or self.function


@dataclass(frozen=True, kw_only=True)
class ReinforceRecipe(ReinforceConfig):
    """A reinforcement learning run, with its prompts and rewards."""

    # A text file with a prompt per line, a table WORKSPACE/documents/DATASET, or a list of them,
    # which take turns. A document's prompt is the texts and images before its first target.
    prompts: FilePath | tuple[FilePath, ...]
    # The servers or functions that rate images. Training maximises their weighted sum.
    rewards: tuple[RewardSource, ...]
    # Whether a prompt and its images are formatted as a ChatML user message. With null, prompts are
    # formatted as in the model's training.
    chat: bool | None = None
    # Aspect ratio of the generated images, as width:height. A prompt with input images uses the
    # ratio of its target image instead.
    aspect: str = "1:1"
    # Resolution of the generated images. With null, it is the one that the model was trained on.
    level: int | None = None
    # The visual tokenizer. With null, it is the built-in tokenizer that the model names.
    tokenizer: NamedTokenizer | None = None
    vocabulary: PathOrName = ""  # The text vocabulary. If empty, the Qwen2.5 vocabulary is used.

    def __post_init__(self) -> None:
        super().__post_init__()
        if not self.prompts:
            raise ConfigError("prompts is empty: name a text file or a documents table")
        if not self.rewards:
            raise ConfigError("rewards is empty: list at least one server or function")
