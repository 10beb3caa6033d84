"""``nextscale reinforce RECIPE``: train an exported model on rewards of its images.

torchrun -m nextscale.pipelines.cli reinforce RECIPE starts a process per GPU.
"""

import argparse
import os
from collections.abc import Sequence
from itertools import takewhile
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.config import load
from nextscale.infra.errors import ConfigError
from nextscale.infra.sequence.schedules import Schedule
from nextscale.infra.sequence.segments import Text
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import load_record
from nextscale.infra.training.distributed import check_device
from nextscale.infra.training.log import read_log
from nextscale.pipelines.arguments import add_recipe
from nextscale.pipelines.engine.progress import Progress
from nextscale.pipelines.pages import html
from nextscale.pipelines.pages.charts import LineChart, line_chart
from nextscale.pipelines.pages.templates import TEMPLATES
from nextscale.pipelines.pages.thumbnails import thumbnail
from nextscale.pipelines.recipes.built_in import recipe_path
from nextscale.pipelines.recipes.reinforce import ReinforceRecipe
from nextscale.pipelines.reinforce.rewards import check_rewards, rate_images
from nextscale.pipelines.train.trained_model import match_tokenizers, parse_aspect
from nextscale.tokenize_offline import text
from nextscale.tokenize_offline.codes import decode
from nextscale.tokenize_offline.protocol import Network
from nextscale.trainer.config import ReinforceConfig
from nextscale.trainer.export import load_for_sampling, read_model_metadata
from nextscale.trainer.reinforce import ImageGroup, ReinforceLog, Rewards, reinforce, sampling_of
from nextscale.trainer.sampling import sample_images


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_recipe(parser)


def run_command(args: argparse.Namespace) -> None:
    recipe = load(ReinforceRecipe, recipe_path(args.recipe), args.overrides)
    aspect = parse_aspect(recipe.aspect)
    described = match_tokenizers(recipe.model, recipe.tokenizer, recipe.vocabulary)
    level = recipe.level or read_model_metadata(recipe.model).level
    schedule = described.schedules.nearest(*aspect, level)
    prompts = read_prompts(recipe.prompts)
    weights = check_rewards(recipe.rewards)
    encode = text.load(recipe.vocabulary).encode
    tokenizer = described.load(check_device(""))
    progress = Progress(f"reinforce {recipe.output}", recipe.steps, "steps")

    def get_rewards(groups: Sequence[ImageGroup]) -> list[Rewards]:
        images = [
            (list(decode(tokenizer, group.codes, schedule)), prompts[group.prompt])
            for group in groups
        ]
        values = [rate_images(source, images) for source in recipe.rewards]
        return [
            {k: v for of in group for k, v in of.items()} for group in zip(*values, strict=True)
        ]

    def show(entry: ReinforceLog, steps: int) -> None:
        progress.add(entry.step - progress.done)

    ids = [np.array(encode(prompt), np.int32) for prompt in prompts]
    try:
        model = reinforce(recipe, ids, schedule, weights, get_rewards, show)
    except FloatingPointError as error:
        raise ConfigError(str(error)) from None
    if os.environ.get("RANK", "0") == "0":  # only the first rank of a launcher prints and writes
        page = f"{recipe.output}/rewards.html"
        write_rewards_page(page, recipe, str(model), prompts, ids, schedule, tokenizer)
        progress.close(f"{model}, {page}")


def read_prompts(path: str) -> list[str]:
    """Return the lines of a text file, or the texts before the images of a documents table.

    Raises ConfigError if there are none.
    """
    if Path(path).is_file():
        lines = Path(path).read_text(encoding="utf-8").splitlines()
        prompts = [line.strip() for line in lines if line.strip()]
    else:
        workspace, _, dataset = path.rstrip("/").rpartition("/documents/")
        storage = Storage(workspace or ".")
        record = load_record(storage, f"documents/{dataset}") if workspace else None
        if record is None:
            raise ConfigError(
                f"prompts {path} is neither a text file nor a table: write "
                "WORKSPACE/documents/DATASET"
            )
        columns = [f"segments.list.element.{name}" for name in ("kind", "text", "role")]
        prompts = [
            prompt
            for part in range(len(record.parts))
            for prompt in _prompts_of(storage.read_table(record.path(part), columns))
        ]
    if not prompts:
        raise ConfigError(
            f"prompts {path} does not contain any: add a line, or use other documents"
        )
    return prompts


def _prompts_of(documents: pa.Table) -> list[str]:
    """Return the text before the first image of each document, if the image is a target."""
    prompts = []
    for segments in documents["segments"].to_pylist():
        texts = [s["text"] for s in takewhile(lambda s: s["kind"] == "text", segments or [])]
        if any(texts) and segments[len(texts) :] and segments[len(texts)]["role"] == "target":
            prompts.append("".join(texts))
    return prompts


PROMPTS, IMAGES = 4, 8  # shown on the page


def write_rewards_page(
    path: str,
    config: ReinforceConfig,
    exported: str,
    prompts: Sequence[str],
    ids: Sequence[NDArray[np.int32]],
    schedule: Schedule,
    tokenizer: Network,
) -> str:
    """Write the page of a run to ``path``. Both models use the same seeds."""
    before, after = (
        _sample(folder, config, ids[:PROMPTS], schedule, tokenizer)
        for folder in (config.model, exported)
    )
    page = html.render(
        TEMPLATES,
        "reinforce.html",
        charts=reward_charts(read_log(f"{config.output}/log.jsonl")),
        groups=list(zip(prompts, before, after, strict=False)),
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
    folder: str,
    config: ReinforceConfig,
    prompts: Sequence[NDArray[np.int32]],
    schedule: Schedule,
    tokenizer: Network,
) -> list[list[str]]:
    """Return the images for each prompt as data URIs."""
    model, later = load_for_sampling(folder, check_device(""))
    groups = []
    for ids in prompts:
        prompt = [Text(ids)] if len(ids) else []
        sampling = sampling_of(config, config.seed)
        codes = sample_images(model, [prompt] * IMAGES, schedule, sampling, later)
        images = decode(tokenizer, codes, schedule)
        groups.append([thumbnail(image) for image in images])
    return groups
