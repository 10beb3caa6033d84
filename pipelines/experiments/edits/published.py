"""Read benchmarks for image editing in their published layouts, with the rules for their scores.

- Own benchmarks (``nextscale edits benchmark``): the mean of all scores of the rubric.
- GEdit-Bench (Step1X-Edit, commit a0b392e): Arrow files. The lower score of each of two questions
  counts, and the overall score is the square root of their product. The questions are ours, with
  the same criteria and scales.
- ImgEdit-Bench (PKU-YuanGroup/ImgEdit, commit c14480a): a JSON file next to the images. The basic
  suite has a published question for each type of edit, which the benchmark contains. The suite UGE
  has one question for all, which is ours. People rate the suite with several turns.
"""

import json
import math
import re
import statistics
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.config import build
from nextscale.infra.errors import ConfigError
from nextscale.operators.vlm.judge import Judge

Scores = Mapping[str, float]

GEDIT_COLUMNS = ["task_type", "key", "instruction", "instruction_language", "Intersection_exist"]
IMGEDIT_FILES = ("singleturn.json", "basic_edit.json", "UGE_edit.json", "hard_edit.json")
PROMPT_FILES = ("judge_prompt.json", "prompts.json")
_CRITERION = re.compile(r"^(.+): A number from 1 to 5\.?$", re.MULTILINE)


class BenchmarkEdit(NamedTuple):
    """An image to edit."""

    key: str  # path of the result in its folder, without extension
    task: str
    instruction: str
    read: Callable[[], bytes]  # returns the file of the image
    subsets: tuple[str, ...] = ("",)  # in which the result counts


class Benchmark(NamedTuple):
    """The edits of a benchmark, and how their results are rated."""

    edits: list[BenchmarkEdit]
    judges: Mapping[str, tuple[Judge, ...]]  # by task
    combine: Callable[[Scores], Scores]  # from the scores of the judges to those of the table


def read_benchmark(folder: Path, parameters: Mapping[str, Any]) -> Benchmark:
    """Return a benchmark, and its judges with the given ``parameters``. Raises ConfigError."""
    files = [folder / name for name in ("metadata.jsonl", *IMGEDIT_FILES)]
    path = next(filter(Path.is_file, files), folder)
    try:
        if path.name == "metadata.jsonl":
            return _read_own(folder, parameters)
        if path != folder:
            return _read_imgedit(path, parameters)
        if tables := sorted(folder.rglob("*.arrow")):
            return _read_gedit(tables, parameters)
    except ConfigError:
        raise
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        problem = f"{type(error).__name__}: {error}"
        raise ConfigError(f"{path}: cannot read the benchmark: {problem}") from None
    raise ConfigError(
        f"{folder} does not contain a benchmark: expected metadata.jsonl (`nextscale edits "
        f"benchmark`), the Arrow files of GEdit-Bench, or one of {', '.join(IMGEDIT_FILES)} "
        "(ImgEdit-Bench)"
    )


def _build_judge(parameters: Mapping[str, Any], prompt: str, **rules: Any) -> Judge:
    """Return a judge whose question is part of the benchmark's rules. Raises ConfigError."""
    if "prompt" in parameters:
        raise ConfigError("the benchmark has its own questions: remove `prompt` from the judge")
    settings = {"images": ["input_image", "image"], **parameters, "prompt": prompt, **rules}
    return build(Judge, settings)


def _reader(folder: Path, name: str) -> Callable[[], bytes]:
    path = folder / name
    if Path(name).is_absolute() or ".." in Path(name).parts:  # the judge would receive the file
        raise ConfigError(f"the benchmark names {name}, which is outside {folder}: correct it")
    if not path.is_file():
        raise ConfigError(f"the benchmark has no image {path}: copy its images to this folder")
    return path.read_bytes


def _mean(scores: Scores) -> Scores:
    return {"score": statistics.fmean(scores.values())}


def _read_own(folder: Path, parameters: Mapping[str, Any]) -> Benchmark:
    lines = (folder / "metadata.jsonl").read_text(encoding="utf-8").splitlines()
    edits = [
        BenchmarkEdit(p["key"], p["task"], p["instruction"], _reader(folder, p["input_file_name"]))
        for p in map(json.loads, lines)
    ]
    defaults = {"prompt": "judge_edit.txt", "images": ["input_image", "image"]}
    judge = build(Judge, {**defaults, **parameters})
    return Benchmark(edits, {edit.task: (judge,) for edit in edits}, _mean)


def _read_gedit(files: list[Path], parameters: Mapping[str, Any]) -> Benchmark:
    edits = []
    for file in files:
        table = pa.ipc.open_stream(pa.memory_map(str(file))).read_all()
        images = pc.struct_field(table["input_image"], "bytes")
        for number, row in enumerate(table.select(GEDIT_COLUMNS).to_pylist()):
            task, language = row["task_type"], row["instruction_language"]
            subsets = (language, f"{language}, intersection")[: 1 + row["Intersection_exist"]]
            key = f"fullset/{task}/{language}/{row['key']}"
            edits.append(
                BenchmarkEdit(key, task, row["instruction"], images[number].as_py, subsets)
            )
    judges = (
        _build_judge(parameters, "judge_gedit_semantics.txt"),
        _build_judge(
            parameters, "judge_gedit_quality.txt", images=["image"], reasons="quality_reasons"
        ),
    )
    return Benchmark(edits, {edit.task: judges for edit in edits}, _combine_gedit)


def _combine_gedit(scores: Scores) -> Scores:
    semantics = min(scores["gedit_success"], scores["gedit_restraint"])
    quality = min(scores["gedit_natural"], scores["gedit_clean"])
    return {"semantics": semantics, "quality": quality, "overall": math.sqrt(semantics * quality)}


def _read_imgedit(path: Path, parameters: Mapping[str, Any]) -> Benchmark:
    folder, records = path.parent, json.loads(path.read_text(encoding="utf-8"))
    edits = [
        BenchmarkEdit(key, row.get("edit_type", ""), row["prompt"], _reader(folder, row["id"]))
        for key, row in records.items()
    ]
    tasks = {edit.task for edit in edits}
    if tasks == {""}:
        judge = _build_judge(parameters, "judge_imgedit_uge.txt")
        return Benchmark(edits, {"": (judge,)}, _mean)
    file = next(filter(Path.is_file, map(folder.joinpath, PROMPT_FILES)), folder / PROMPT_FILES[0])
    prompts = json.loads(file.read_text(encoding="utf-8"))
    prompts.setdefault("alter", prompts.get("adjust"))  # both names are published
    judges = {task: (_build_judge(parameters, _to_rubric(prompts[task])),) for task in tasks}
    return Benchmark(edits, judges, _mean)


def _to_rubric(prompt: str) -> str:
    """Return a published question with its criteria as `Judge` expects them."""

    def define_score(line: re.Match[str]) -> str:
        name = re.sub(r"\W+", "_", line[1]).lower()
        return f"{name} (1 to 5): {line[1]}."

    return _CRITERION.sub(define_score, prompt.replace("<edit_prompt>", "{caption}"))
