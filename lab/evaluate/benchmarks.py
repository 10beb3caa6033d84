"""Write images in the folder layouts of published benchmarks, whose own scripts then rate them.

geneval   00000/metadata.jsonl, 00000/samples/0000.png to 0003.png    djghosh13/geneval
dpg       NAME.png, a 2 x 2 grid for the prompt in NAME.txt           TencentQQGYLab/ELLA
wise      1.png, named after the `prompt_id`                          PKU-YuanGroup/WISE
"""

import json
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import numpy as np
from PIL import Image

from nextscale.infra.errors import ConfigError, ConfirmationError
from nextscale.infra.image.pixels import Pixels
from nextscale.lab.sampling.trained_model import Generation, TrainedModel
from nextscale.pipelines.engine.progress import Progress

PROMPT_FILES = {
    "geneval": "its file evaluation_metadata.jsonl",
    "dpg": "its folder dpg_bench/prompts",
    "wise": "its folder of JSON files, or one of them",
}


class BenchmarkPrompt(NamedTuple):
    """A prompt, and the name of its file or folder."""

    name: str
    text: str
    metadata: str = ""  # For GenEval, the prompt's original JSON line.


def read_benchmark(benchmark: str, path: str) -> list[BenchmarkPrompt]:
    """Read the prompts of "geneval", "dpg" or "wise" from the user's download at ``path``.

    Raises:
        ConfigError: If no prompts can be read.
    """
    try:
        prompts = list(_parse_prompts(benchmark, Path(path)))
        problem = "there are none"
    except (OSError, ValueError, KeyError, TypeError) as error:
        prompts = []
        problem = f"{type(error).__name__}: {error}"
    if not prompts:
        raise ConfigError(
            f"cannot read prompts of {benchmark} from {path} ({problem}): "
            f"use {PROMPT_FILES[benchmark]}"
        )
    return prompts


def _parse_prompts(benchmark: str, path: Path) -> Iterator[BenchmarkPrompt]:
    """Parse the prompt files of GenEval (JSON Lines), DPG-Bench (text files) or WISE (JSON)."""
    if benchmark == "geneval":
        for number, line in enumerate(path.read_text(encoding="utf-8").splitlines()):
            yield BenchmarkPrompt(f"{number:05}", json.loads(line)["prompt"], line)
    elif benchmark == "dpg":
        for file in sorted(path.glob("*.txt")):
            yield BenchmarkPrompt(file.stem, file.read_text(encoding="utf-8").strip())
    else:
        files = sorted(path.glob("*.json")) if path.is_dir() else [path]
        for file in files:
            for entry in json.loads(file.read_text(encoding="utf-8")):
                yield BenchmarkPrompt(str(int(entry["prompt_id"])), entry["Prompt"])


def write_benchmark(
    benchmark: str,
    prompts: Sequence[BenchmarkPrompt],
    model: TrainedModel,
    settings: Generation,
    folder: Path,
    yes: bool = False,
) -> None:
    """Generate images for a benchmark's prompts, in the layout that its scoring scripts expect.

    Args:
        benchmark: "geneval", "dpg" or "wise".
        prompts: The benchmark's prompts.
        model: The model to sample from.
        settings: The sampling settings.
        folder: An existing output folder.
        yes: Whether existing images may be replaced.

    Raises:
        ConfirmationError: If images would be replaced, and ``yes`` is not set.
    """
    if not yes:
        for prompt in prompts:
            path = folder / (prompt.name if benchmark == "geneval" else f"{prompt.name}.png")
            if path.exists():
                problem = f"this would replace images in {folder}, such as {path.name}"
                raise ConfirmationError(problem, "choose another --output")

    per_prompt = 1 if benchmark == "wise" else 4
    texts = []
    for prompt in prompts:
        texts += [prompt.text] * per_prompt
    results = model.stream(texts, settings)

    progress = Progress(benchmark, len(prompts), "prompts")
    for prompt in prompts:
        # Each result lists the generated texts and images, and ends with the image to save.
        images: list[Pixels] = [np.asarray(parts[-1]) for parts in islice(results, per_prompt)]
        if benchmark == "geneval":
            samples = folder / prompt.name / "samples"
            samples.mkdir(parents=True, exist_ok=True)
            samples.with_name("metadata.jsonl").write_text(prompt.metadata, encoding="utf-8")
            for number, image in enumerate(images):
                Image.fromarray(image).save(samples / f"{number:04}.png")
        else:
            # This gives a 2 x 2 grid for DPG-Bench, and the single image for WISE.
            rows = [np.hstack(images[start : start + 2]) for start in range(0, per_prompt, 2)]
            Image.fromarray(np.vstack(rows)).save(folder / f"{prompt.name}.png")
        progress.add(1)
    progress.close()
