"""``nextscale train RECIPE``: train an exported model on rewards of its images.

torchrun -m nextscale train RECIPE starts a process per GPU.
"""

import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from nextscale.infra.errors import ConfigError
from nextscale.infra.sequence.schedules import Schedule
from nextscale.infra.training.log import read_log
from nextscale.pipelines.engine.progress import Progress
from nextscale.pipelines.experiments.reinforce.prompts import Prompts
from nextscale.pipelines.experiments.reinforce.rewards import RatedGroup, check_rewards, rate_images
from nextscale.pipelines.pages import html
from nextscale.pipelines.pages.charts import LineChart, line_chart
from nextscale.pipelines.pages.templates import TEMPLATES
from nextscale.pipelines.pages.thumbnails import thumbnail
from nextscale.pipelines.phases.train.trained_model import PromptEncoder, parse_aspect
from nextscale.pipelines.recipes.reinforce import ReinforceRecipe
from nextscale.tokenize_offline.codes import decode, read_stored
from nextscale.trainer.config import ReinforceConfig
from nextscale.trainer.export import load_for_sampling
from nextscale.trainer.reinforce import (
    Condition,
    ImageGroup,
    ReinforceLog,
    Rewards,
    reinforce,
    sampling_of,
)
from nextscale.trainer.sampling import sample_images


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


def train_on_rewards(recipe: ReinforceRecipe) -> Path:
    """Train or resume, and return the folder of the exported model. Raises ConfigError."""
    aspect = parse_aspect(recipe.aspect)
    encoder = PromptEncoder(recipe.model, recipe.tokenizer, recipe.vocabulary)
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
            {k: v for of in group for k, v in of.items()} for group in zip(*values, strict=True)
        ]

    def show(entry: ReinforceLog, steps: int) -> None:
        progress.add(entry.step - progress.done)

    try:
        model = reinforce(recipe, prompts, schedule, weights, get_rewards, show)
    except FloatingPointError as error:
        raise ConfigError(str(error)) from None
    if os.environ.get("RANK", "0") == "0":  # only the first rank of a launcher prints and writes
        page = f"{recipe.output}/rewards.html"
        write_rewards_page(page, recipe, str(model), prompts, schedule)
        progress.close(f"{model}, {page}")
    return model


PROMPTS, IMAGES = 4, 8  # shown on the page


def write_rewards_page(
    path: str,
    config: ReinforceConfig,
    exported: str,
    prompts: EncodedPrompts,
    schedule: Schedule,
) -> str:
    """Write the page of a run to ``path``. Both models use the same seeds."""
    before, after = (
        list(_sample(folder, config, prompts, schedule)) for folder in (config.model, exported)
    )
    groups = []
    for old, new in zip(before, after, strict=True):
        rows = {"input": old.inputs, "before": old.images, "after": new.images}
        groups.append((old.prompt, {k: [*map(thumbnail, row)] for k, row in rows.items() if row}))
    page = html.render(
        TEMPLATES,
        "reinforce.html",
        charts=reward_charts(read_log(f"{config.output}/log.jsonl")),
        groups=groups,
        config=config,
    )
    return html.write_page(path, page)


def reward_charts(steps: Sequence[dict[str, Any]]) -> list[tuple[str, LineChart]]:
    """Return a title and a chart for the sum, each reward, and the distance from the reference."""
    rewards = {name: [step["rewards"][name] for step in steps] for name in steps[0]["rewards"]}
    series = {
        "weighted sum of the rewards": [step["reward"] for step in steps],
        **(rewards if len(rewards) > 1 else {}),
        "KL divergence from the initial model, nats per trained code": [
            step["divergence"] for step in steps
        ],
        "share of codes whose change was clipped": [step["clipped"] for step in steps],
    }
    charts = []
    for title, values in series.items():
        numbers = zip(steps, values, strict=True)
        points = [(float(step["step"]), value) for step, value in numbers if value is not None]
        if chart := line_chart([(title, points)]):
            charts.append((title, chart))
    return charts


def _sample(
    folder: str, config: ReinforceConfig, prompts: EncodedPrompts, run_schedule: Schedule
) -> Iterator[RatedGroup]:
    """Yield the images of a model for the first prompts."""
    model, later = load_for_sampling(folder, prompts.encoder.device)
    for number in range(min(PROMPTS, len(prompts))):
        segments, own_schedule = prompts[number]
        schedule, sampling = own_schedule or run_schedule, sampling_of(config, config.seed)
        codes = sample_images(model, [segments] * IMAGES, schedule, sampling, later)
        yield prompts.decode_group(ImageGroup(number, codes, segments, schedule))
