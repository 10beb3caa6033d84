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
from nextscale.pipelines.engine.progress import Progress
from nextscale.pipelines.phases.train.trained_model import Generation, TrainedModel

PROMPT_FILES = {
    "geneval": "its file evaluation_metadata.jsonl",
    "dpg": "its folder dpg_bench/prompts",
    "wise": "its folder of JSON files, or one of them",
}


class BenchmarkPrompt(NamedTuple):
    """A prompt, and the name of its file or folder."""

    name: str
    text: str
    metadata: str = ""  # the line of GenEval


def read_benchmark(benchmark: str, path: str) -> list[BenchmarkPrompt]:
    """Return the prompts in the user's copy of a benchmark. Raises ConfigError."""
    try:
        prompts, problem = list(_read(benchmark, Path(path))), "there are none"
    except (OSError, ValueError, KeyError, TypeError) as error:
        prompts, problem = [], f"{type(error).__name__}: {error}"
    if not prompts:
        raise ConfigError(
            f"cannot read prompts of {benchmark} from {path} ({problem}): "
            f"use {PROMPT_FILES[benchmark]}"
        )
    return prompts


def _read(benchmark: str, path: Path) -> Iterator[BenchmarkPrompt]:
    if benchmark == "geneval":
        for number, line in enumerate(path.read_text(encoding="utf-8").splitlines()):
            yield BenchmarkPrompt(f"{number:05}", json.loads(line)["prompt"], line)
    elif benchmark == "dpg":
        for file in sorted(path.glob("*.txt")):
            yield BenchmarkPrompt(file.stem, file.read_text(encoding="utf-8").strip())
    else:
        for file in sorted(path.glob("*.json")) if path.is_dir() else [path]:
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
    """Sample the images of all prompts, and write them into an existing folder.

    Without ``yes``, raises ConfirmationError if the folder contains images of these prompts.
    """
    paths = (folder / (p.name if benchmark == "geneval" else f"{p.name}.png") for p in prompts)
    if not yes and (existing := next(filter(Path.exists, paths), None)):
        problem = f"this would replace images in {folder}, such as {existing.name}"
        raise ConfirmationError(problem, "choose another --output")
    per_prompt = 1 if benchmark == "wise" else 4
    texts = [prompt.text for prompt in prompts for _ in range(per_prompt)]
    results, progress = model.stream(texts, settings), Progress(benchmark, len(prompts), "prompts")
    for prompt in prompts:
        images: list[Pixels] = [np.asarray(parts[-1]) for parts in islice(results, per_prompt)]
        if benchmark == "geneval":
            samples = folder / prompt.name / "samples"
            samples.mkdir(parents=True, exist_ok=True)
            samples.with_name("metadata.jsonl").write_text(prompt.metadata, encoding="utf-8")
            for number, image in enumerate(images):
                Image.fromarray(image).save(samples / f"{number:04}.png")
        else:
            rows = [np.hstack(images[start : start + 2]) for start in range(0, per_prompt, 2)]
            Image.fromarray(np.vstack(rows)).save(folder / f"{prompt.name}.png")
        progress.add(1)
    progress.close()
