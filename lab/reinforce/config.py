"""The settings of the loop of reinforcement learning."""

from dataclasses import dataclass

from nextscale.infra.config import check_range
from nextscale.infra.recipe_paths import FilePath
from nextscale.trainer.config import LoopConfig


@dataclass(frozen=True, kw_only=True)
class ReinforceConfig(LoopConfig):
    """A run of reinforcement learning, from an exported model to an exported model."""

    # Folder of the exported model to start from. It is also the reference for the KL penalty.
    model: FilePath
    micro_batches: int = 4  # Number of prompts per rank and step.
    group_size: int = 8  # Number of images that are sampled and compared for each prompt.
    # Number of coarse image scales that are trained. The unchanged initial model samples the
    # remaining scales.
    trained_scales: int = 8
    # Classifier-free guidance for the scales that are not trained, where 1 means none. Trained
    # scales are always sampled without guidance.
    guidance: float = 1.0
    # Number of optimizer updates on the same sampled images. `clip` only has an effect from the
    # second update on.
    updates: int = 1
    # Clipping range as in PPO: the ratio of a code's new to its old probability is clipped to
    # between 1 - clip and 1 + clip.
    clip: float = 0.2
    kl_weight: float = 0.04  # Weight of the penalty on the KL divergence from the initial model.
    learning_rate: float = 1e-6
    weight_decay: float = 0.0

    def __post_init__(self) -> None:
        super().__post_init__()
        check_range(self, ("group_size",), 2)  # An advantage needs other images to compare with.
        check_range(self, ("updates", "trained_scales"), 1)
        check_range(self, ("kl_weight", "guidance"), 0)
        if not 0 < self.clip < 1:
            raise ValueError(f"clip is {self.clip}: use a number in (0, 1)")
