"""``nextscale edits score BENCHMARK RESULTS JUDGE``: rate a model's edits, by task and in total.

BENCHMARK is a folder of ``nextscale edits benchmark``, or GEdit-Bench or ImgEdit-Bench.
RESULTS contains an image per pair, ``KEY.png`` (or .jpg, .webp). JUDGE is a YAML file with the
parameters of the operator `judge`, such as ``base_url`` and ``model``. Means are first taken within
each task, then over the tasks of a category, so that a frequent task does not count more.
"""

import itertools
import json
import logging
import statistics
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import pyarrow as pa
import yaml

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import DecodeError, Pixels, decode, to_struct
from nextscale.infra.intervals import Z_95
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.vlm.request import SHORT_SIDE
from nextscale.pipelines.experiments.edits.published import Benchmark, BenchmarkEdit, read_benchmark
from nextscale.pipelines.sources.source import failure

logger = logging.getLogger(__name__)

BATCH_ROWS = 64
SUFFIXES = (".png", ".jpg", ".jpeg", ".webp")


def score_edits(
    published: Path, folder: Path, judge: str, output: str | None = None
) -> Iterator[str]:
    """Rate the results in ``folder`` for a benchmark, and yield the lines of the summary.

    ``output`` is a JSON Lines file for the scores of each pair. Raises ConfigError.
    """
    benchmark = read_benchmark(published, read_parameters(judge))
    results = {
        path.relative_to(folder).with_suffix("").as_posix(): path
        for path in sorted(folder.rglob("*"))
        if path.suffix.lower() in SUFFIXES
    }
    edits = sorted(benchmark.edits, key=lambda edit: edit.task)
    rated = [edit for edit in edits if edit.key in results]
    if not rated:
        example = f"{edits[0].key}.png" if edits else "KEY.png"
        raise ConfigError(f"{folder} contains no result of the benchmark, such as {example}")
    scored: list[dict[str, Any]] = []
    for _, group in itertools.groupby(rated, key=lambda edit: edit.task):
        members = list(group)
        for start in range(0, len(members), BATCH_ROWS):
            scored += rate(benchmark, results, members[start : start + BATCH_ROWS])
            logger.info(f"  {len(scored):,} of {len(rated):,} results")
    if output:
        lines = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in scored)
        Path(output).write_text(lines, encoding="utf-8")
    for subset in dict.fromkeys(subset for edit in benchmark.edits for subset in edit.subsets):
        yield from summarize([row for row in scored if subset in row["subsets"]], subset)
    num_failed = sum(row["error"] is not None for row in scored)
    yield f"{len(edits) - len(rated):,} results are missing, and {num_failed:,} could not be rated"


def read_parameters(path: str) -> dict[str, Any]:
    """Return the parameters of the judge in a YAML file. Raises ConfigError."""
    try:
        tree = yaml.safe_load(Path(path).read_text(encoding="utf-8"))
    except (OSError, UnicodeDecodeError, yaml.YAMLError) as error:
        raise ConfigError(f"{path}: {' '.join(str(error).split())}") from None
    if not isinstance(tree, dict):
        raise ConfigError(f"{path}: expected parameters of the judge, such as `model: NAME`")
    return tree


def rate(
    benchmark: Benchmark, results: Mapping[str, Path], edits: Sequence[BenchmarkEdit]
) -> list[dict[str, Any]]:
    """Return edits of one task with the ``scores`` of their results, or with an ``error``."""
    images: dict[str, list[Pixels | None]] = {"input_image": [], "image": []}
    errors: list[dict[str, str] | None] = []
    for edit in edits:
        error = None
        for column, read in zip(
            images.values(), (edit.read, results[edit.key].read_bytes), strict=True
        ):
            try:
                column.append(decode(read(), SHORT_SIDE).rgb)
            except DecodeError as problem:
                column.append(None)
                error = failure("probe", problem.type, f"{edit.key}: {problem}")
        errors.append(error)
    captions = pa.array([edit.instruction for edit in edits], pa.string())
    pixels = {name: to_struct(column) for name, column in images.items()}
    batch = pa.table({**pixels, "caption": captions, "error": pa.array(errors, ERROR_TYPE)})
    judges = benchmark.judges[edits[0].task]
    for judge in judges:
        batch = judge(batch)
    names = [name for judge in judges for name in judge.scales]
    columns = [*(judge.reasons for judge in judges), *names, "error"]
    rows = []
    for edit, row in zip(edits, batch.select(columns).to_pylist(), strict=True):
        scores = None if row["error"] else benchmark.combine({name: row[name] for name in names})
        about = {"key": edit.key, "task": edit.task, "instruction": edit.instruction}
        rows.append(about | row | {"subsets": edit.subsets, "scores": scores})
    return rows


def summarize(scored: Iterable[Mapping[str, Any]], title: str = "") -> Iterable[str]:
    """Yield a line for each task, each category (before a slash in the task), and the total."""
    tasks: dict[str, list[Mapping[str, float]]] = {}
    for row in scored:
        if row["error"] is None:
            tasks.setdefault(row["task"], []).append(row["scores"])
    categories: dict[str, dict[str, list[Mapping[str, float]]]] = {}
    for task, values in sorted(tasks.items()):
        categories.setdefault(task.rpartition("/")[0], {})[task] = values
    if not tasks:
        return
    yield f"{title:<36}" + "".join(f"{name:>14}" for name in next(iter(tasks.values()))[0])
    for category, members in categories.items():
        for task, values in members.items():
            yield _line(task or "(no task)", [values])
        if len(categories) > 1:
            yield _line(category or "(no category)", [*members.values()])
    yield _line("overall", [*tasks.values()])


def _line(name: str, tasks: Sequence[Sequence[Mapping[str, float]]]) -> str:
    """Return the mean of each score over tasks, with its 95% interval (normal approximation)."""
    line, count = f"{name:<36}", sum(map(len, tasks))
    for score in tasks[0][0]:
        values = [[row[score] for row in task] for task in tasks]
        text = f"{statistics.fmean(map(statistics.fmean, values)):.2f}"
        if min(map(len, values)) > 1:
            variance = sum(statistics.variance(task) / len(task) for task in values)
            text += f" ± {Z_95 * variance**0.5 / len(tasks):.2f}"
        line += f"{text:>14}"
    return f"{line}  ({count:,} pairs)"
