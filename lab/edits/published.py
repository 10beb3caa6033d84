"""Read benchmarks for image editing in their published layouts, with the rules for their scores.

- Benchmarks from ``nextscale edits benchmark``: the score is the mean of the rubric's scores.
- GEdit-Bench (Step1X-Edit, commit a0b392e) comes as Arrow files. The judge answers two prompts with
  two scores each. The lower score of each prompt counts, and the overall score is their geometric
  mean. The prompts are ours, with the published criteria and scales.
- ImgEdit-Bench (PKU-YuanGroup/ImgEdit, commit c14480a) is a JSON file next to the images. The basic
  suite includes a judge prompt for each type of edit. The UGE suite uses a single prompt, which is
  ours. The multi-turn suite is rated by people.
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

    key: str  # The result's path within the results folder, without its extension.
    task: str
    instruction: str
    read: Callable[[], bytes]  # Returns the input image's file.
    subsets: tuple[str, ...] = ("",)  # The summary tables in which the result counts.


class Benchmark(NamedTuple):
    """The edits of a benchmark, and how their results are rated."""

    edits: list[BenchmarkEdit]
    judges: Mapping[str, tuple[Judge, ...]]  # The judges for each task.
    combine: Callable[[Scores], Scores]  # Converts the judges' scores to the reported scores.


def read_benchmark(folder: Path, parameters: Mapping[str, Any]) -> Benchmark:
    """Detect the layout of the benchmark in ``folder``, and return its edits and its judges.

    ``parameters`` are settings of the `judge` operator, such as its model and URL.

    Raises:
        ConfigError: If the folder has no readable benchmark, or the parameters are invalid.
    """
    files = [folder / name for name in ("metadata.jsonl", *IMGEDIT_FILES)]
    path = next((file for file in files if file.is_file()), folder)
    try:
        if path.name == "metadata.jsonl":
            return _read_own(folder, parameters)
        if path != folder:
            return _read_imgedit(path, parameters)
        tables = sorted(folder.rglob("*.arrow"))
        if tables:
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
    """Build a judge from the user's ``parameters`` and a benchmark's fixed prompt and settings."""
    if "prompt" in parameters:
        raise ConfigError("the benchmark has its own questions: remove `prompt` from the judge")
    settings = {"images": ["input_image", "image"], **parameters, "prompt": prompt, **rules}
    return build(Judge, settings)


def _reader(folder: Path, name: str) -> Callable[[], bytes]:
    """Return a function that reads an image later, after checking that it is inside ``folder``."""
    path = folder / name
    # Otherwise a benchmark could have any local file sent to the judge's server.
    if Path(name).is_absolute() or ".." in Path(name).parts:
        raise ConfigError(f"the benchmark names {name}, which is outside {folder}: correct it")
    if not path.is_file():
        raise ConfigError(f"the benchmark has no image {path}: copy its images to this folder")
    return path.read_bytes


def _mean(scores: Scores) -> Scores:
    """Combine a judge's scores into a single ``score``, their mean."""
    return {"score": statistics.fmean(scores.values())}


def _read_own(folder: Path, parameters: Mapping[str, Any]) -> Benchmark:
    """Read a benchmark that ``nextscale edits benchmark`` wrote. All tasks share one judge."""
    lines = (folder / "metadata.jsonl").read_text(encoding="utf-8").splitlines()
    edits = []
    for line in lines:
        pair = json.loads(line)
        read_image = _reader(folder, pair["input_file_name"])
        edits.append(BenchmarkEdit(pair["key"], pair["task"], pair["instruction"], read_image))

    defaults = {"prompt": "judge_edit.txt", "images": ["input_image", "image"]}
    judge = build(Judge, {**defaults, **parameters})
    return Benchmark(edits, {edit.task: (judge,) for edit in edits}, _mean)


def _read_gedit(files: list[Path], parameters: Mapping[str, Any]) -> Benchmark:
    """Read GEdit-Bench from its Arrow files, with one judge for semantics and one for quality."""
    edits = []
    for file in files:
        table = pa.ipc.open_stream(pa.memory_map(str(file))).read_all()
        images = pc.struct_field(table["input_image"], "bytes")
        for number, row in enumerate(table.select(GEDIT_COLUMNS).to_pylist()):
            task = row["task_type"]
            language = row["instruction_language"]
            # Scores are reported per language, and again for the benchmark's "intersection" subset.
            subsets: tuple[str, ...] = (language,)
            if row["Intersection_exist"]:
                subsets = (language, f"{language}, intersection")
            key = f"fullset/{task}/{language}/{row['key']}"
            read_image = images[number].as_py  # The bytes are only read when this is called.
            edits.append(BenchmarkEdit(key, task, row["instruction"], read_image, subsets))

    judges = (
        _build_judge(parameters, "judge_gedit_semantics.txt"),
        _build_judge(
            parameters, "judge_gedit_quality.txt", images=["image"], reasons="quality_reasons"
        ),
    )
    return Benchmark(edits, {edit.task: judges for edit in edits}, _combine_gedit)


def _combine_gedit(scores: Scores) -> Scores:
    """Apply GEdit-Bench's rule: take each judge's lower score, and then their geometric mean."""
    semantics = min(scores["gedit_success"], scores["gedit_restraint"])
    quality = min(scores["gedit_natural"], scores["gedit_clean"])
    return {"semantics": semantics, "quality": quality, "overall": math.sqrt(semantics * quality)}


def _read_imgedit(path: Path, parameters: Mapping[str, Any]) -> Benchmark:
    """Read a suite of ImgEdit-Bench from its JSON file, with a judge for each type of edit."""
    folder = path.parent
    records = json.loads(path.read_text(encoding="utf-8"))
    edits = [
        BenchmarkEdit(key, row.get("edit_type", ""), row["prompt"], _reader(folder, row["id"]))
        for key, row in records.items()
    ]
    tasks = {edit.task for edit in edits}
    if tasks == {""}:  # The UGE suite has no edit types.
        judge = _build_judge(parameters, "judge_imgedit_uge.txt")
        return Benchmark(edits, {"": (judge,)}, _mean)

    prompt_files = [folder / name for name in PROMPT_FILES]
    file = next((file for file in prompt_files if file.is_file()), prompt_files[0])
    prompts = json.loads(file.read_text(encoding="utf-8"))
    prompts.setdefault("alter", prompts.get("adjust"))  # This task is published under both names.
    judges = {task: (_build_judge(parameters, _to_rubric(prompts[task])),) for task in tasks}
    return Benchmark(edits, judges, _mean)


def _to_rubric(prompt: str) -> str:
    """Convert a judge prompt of ImgEdit-Bench to the syntax that `Judge` expects.

    "Visual Quality: A number from 1 to 5." becomes "visual_quality (1 to 5): Visual Quality.".
    """

    def define_score(line: re.Match[str]) -> str:
        name = re.sub(r"\W+", "_", line[1]).lower()
        return f"{name} (1 to 5): {line[1]}."

    return _CRITERION.sub(define_score, prompt.replace("<edit_prompt>", "{caption}"))
