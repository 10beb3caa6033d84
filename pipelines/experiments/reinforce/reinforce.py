"""``nextscale train RECIPE``: train an exported model on rewards of its images.

torchrun -m nextscale train RECIPE starts a process per GPU.
"""

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import torch

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.folders import Location
from nextscale.infra.training.trackers import Sample, sample_tag
from nextscale.pipelines.engine.progress import Progress
from nextscale.pipelines.experiments.reinforce.prompts import Prompts
from nextscale.pipelines.experiments.reinforce.rewards import RatedGroup, check_rewards, rate_images
from nextscale.pipelines.phases.train.trained_model import PromptEncoder, parse_aspect
from nextscale.pipelines.recipes.reinforce import ReinforceRecipe
from nextscale.tokenize_offline.codes import decode, read_stored
from nextscale.trainer.reinforce import (
    Condition,
    ImageGroup,
    ReinforceLog,
    Rewards,
    reinforce,
)


@dataclass(frozen=True)
class EncodedPrompts:
    """Prompts that are tokenized when they are used, as those of ``nextscale model sample``."""

    raw: Prompts
    encoder: PromptEncoder
    level: int
    is_chat: bool

    def __len__(self) -> int:
        return len(self.raw)

    def __getitem__(self, number: int) -> Condition:
        parts, size = self.raw[number]
        schedule = self.encoder.schedules.nearest(*size, self.level) if size else None
        return Condition(self.encoder.encode_prompt(parts, self.level, self.is_chat), schedule)

    def decode_group(self, group: ImageGroup) -> RatedGroup:
        """Return the pixels of a group's images, with their text and their original inputs."""
        prompt, encoder = self.raw[group.prompt], self.encoder
        inputs = [read_stored(file, encoder.schedules, self.level)[1] for file in prompt.files]
        images = decode(encoder.tokenizer, group.codes, group.schedule)
        return RatedGroup(list(images), prompt.text, inputs)

    def to_samples(self, group: ImageGroup) -> Mapping[str, Sample]:
        """Return a group's images as one image of two rows, and its input images, for the log."""
        decoded, half = self.decode_group(group), len(group.codes) // 2
        grid = np.vstack([np.hstack(decoded.images[:half]), np.hstack(decoded.images[half:])])
        tag = sample_tag(group.prompt, decoded.prompt)
        return {tag: grid} | {f"{tag}_input_{n}": rgb for n, rgb in enumerate(decoded.inputs, 1)}


def train_on_rewards(recipe: ReinforceRecipe) -> Location:
    """Train or resume, and return the folder of the exported model. Raises ConfigError."""
    aspect = parse_aspect(recipe.aspect)
    encoder = PromptEncoder(recipe.model, recipe.tokenizer, recipe.vocabulary)
    if encoder.device.type == "cuda":  # modules of reward functions may load a model to "cuda"
        torch.cuda.set_device(encoder.device)
    level = recipe.level or encoder.metadata.level
    schedule = encoder.schedules.nearest(*aspect, level)
    paths = [recipe.prompts] if isinstance(recipe.prompts, str) else recipe.prompts
    is_chat = encoder.metadata.chat if recipe.chat is None else recipe.chat
    prompts = EncodedPrompts(Prompts(paths, level), encoder, level, is_chat)
    weights = check_rewards(recipe.rewards, prompts.raw.kinds)
    progress = Progress(f"reinforce {recipe.output}", recipe.steps, "steps")

    def get_rewards(groups: Sequence[ImageGroup]) -> list[Rewards]:
        decoded = [prompts.decode_group(group) for group in groups]
        values = [rate_images(source, decoded) for source in recipe.rewards]
        return [
            {k: v for rated in group for k, v in rated.items()}
            for group in zip(*values, strict=True)
        ]

    def show(entry: ReinforceLog, steps: int) -> None:
        progress.add(entry.step - progress.done)

    try:
        model = reinforce(recipe, prompts, schedule, weights, get_rewards, show, prompts.to_samples)
    except FloatingPointError as error:
        raise ConfigError(str(error)) from None
    if os.environ.get("RANK", "0") == "0":  # only the first rank of a launcher prints and writes
        progress.close(str(model))
    return model
