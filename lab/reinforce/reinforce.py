"""``nextscale train RECIPE``: fine-tune an exported model by reinforcement learning on its images.

This module connects the training loop in `loop` to prompts, the tokenizer and rewards.
``torchrun -m nextscale train RECIPE`` starts a process per GPU.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import torch

from nextscale.infra.cards import public_name
from nextscale.infra.errors import ConfigError
from nextscale.infra.store.folders import Location
from nextscale.infra.training.launcher import is_first_rank
from nextscale.infra.training.trackers import Sample, sample_tag
from nextscale.lab.reinforce.loop import (
    Condition,
    ImageGroup,
    ReinforceLog,
    Rewards,
    reinforce,
)
from nextscale.lab.reinforce.prompts import Prompts
from nextscale.lab.reinforce.recipe import ReinforceRecipe
from nextscale.lab.reinforce.rewards import (
    RatedGroup,
    Values,
    check_rewards,
    rate_images,
)
from nextscale.lab.sampling.trained_model import PromptEncoder, parse_aspect
from nextscale.pipelines.engine.progress import Progress
from nextscale.tokenize_offline.codes import decode, read_stored


@dataclass(frozen=True)
class EncodedPrompts:
    """Prompts that are tokenized on access, in the same way as by ``nextscale model sample``."""

    raw: Prompts
    encoder: PromptEncoder
    level: int
    is_chat: bool

    def __len__(self) -> int:
        return len(self.raw)

    def __getitem__(self, number: int) -> Condition:
        """Tokenize a prompt. An edit also gets the schedule for its target's aspect ratio."""
        parts, size = self.raw[number]
        schedule = self.encoder.schedules.nearest(*size, self.level) if size else None
        return Condition(self.encoder.encode_prompt(parts, self.level, self.is_chat), schedule)

    def decode_group(self, group: ImageGroup) -> RatedGroup:
        """Decode the images sampled for one prompt, and add its text and inputs for rating."""
        prompt = self.raw[group.prompt]
        encoder = self.encoder
        decoded_files = [read_stored(file, encoder.schedules, self.level) for file in prompt.files]
        inputs = [pixels for _schedule, pixels in decoded_files]
        images = decode(encoder.tokenizer, group.codes, group.schedule)
        return RatedGroup(list(images), prompt.text, inputs)

    def to_samples(self, group: ImageGroup) -> Mapping[str, Sample]:
        """Return images for the training log by tag: a two-row grid of the group, and inputs."""
        decoded = self.decode_group(group)
        half = len(group.codes) // 2
        grid = np.vstack([np.hstack(decoded.images[:half]), np.hstack(decoded.images[half:])])

        tag = sample_tag(group.prompt, decoded.prompt)
        samples = {tag: grid}
        for number, rgb in enumerate(decoded.inputs, start=1):
            samples[f"{tag}_input_{number}"] = rgb
        return samples


def train_on_rewards(recipe: ReinforceRecipe) -> Location:
    """Run or resume reinforcement learning, and return the folder of the exported model.

    Raises:
        ConfigError: If the prompts or rewards are unusable, or the training diverges.
    """
    aspect = parse_aspect(recipe.aspect)
    encoder = PromptEncoder(recipe.model, recipe.tokenizer, recipe.vocabulary)
    if encoder.device.type == "cuda":
        # A reward function may load a model to "cuda", which must mean this rank's GPU.
        torch.cuda.set_device(encoder.device)

    level = recipe.level or encoder.metadata.level
    schedule = encoder.schedules.nearest(*aspect, level)
    paths = [recipe.prompts] if isinstance(recipe.prompts, str) else recipe.prompts
    is_chat = encoder.metadata.chat if recipe.chat is None else recipe.chat
    prompts = EncodedPrompts(Prompts(paths, level), encoder, level, is_chat)
    weight_by_reward = check_rewards(recipe.rewards, prompts.raw.kinds)
    progress = Progress(f"reinforce {recipe.output}", recipe.steps, "steps")

    origins = {"prompts from": ", ".join(public_name(path) for path in paths)}
    for source in recipe.rewards:
        # The address of a server is private, and is of no use to readers of the card.
        origins[f"{', '.join(source.weights)} rated by"] = source.function or "a reward server"

    def get_rewards(groups: Sequence[ImageGroup]) -> list[Rewards]:
        """Decode the groups of images, and merge each group's rewards from all sources."""
        decoded = [prompts.decode_group(group) for group in groups]
        merged: list[Values] = [{} for _ in groups]
        for source in recipe.rewards:
            for rewards, values in zip(merged, rate_images(source, decoded), strict=True):
                rewards.update(values)
        return list(merged)

    def show_progress(entry: ReinforceLog, steps: int) -> None:
        progress.add(entry.step - progress.done)

    try:
        model_folder = reinforce(
            recipe,
            prompts,
            schedule,
            weight_by_reward,
            get_rewards,
            show_progress,
            prompts.to_samples,
            origins,
        )
    except FloatingPointError as error:
        raise ConfigError(str(error)) from None

    if is_first_rank():  # Only the first rank prints.
        progress.close(str(model_folder))
    return model_folder
