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
from nextscale.infra.text import read_text
from nextscale.lab.edits.published import Benchmark, BenchmarkEdit, read_benchmark
from nextscale.operators.vlm.shown import SHORT_SIDE
from nextscale.pipelines.sources.records import failure

logger = logging.getLogger(__name__)

BATCH_ROWS = 64
SUFFIXES = (".png", ".jpg", ".jpeg", ".webp")


def score_edits(
    published: Path, folder: Path, judge: str, output: str | None = None
) -> Iterator[str]:
    """Have a vision-language model rate edited images, and yield the lines of a summary.

    Args:
        published: The benchmark's folder.
        folder: The folder with the edited images, which are named after the benchmark's keys.
        judge: A YAML file with the parameters of the `judge` operator.
        output: An optional JSON Lines file for the scores of each pair.

    Raises:
        ConfigError: If the benchmark or the judge is invalid, or ``folder`` has no results.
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
            scored += rate_edits(benchmark, results, members[start : start + BATCH_ROWS])
            logger.info(f"  {len(scored):,} of {len(rated):,} results")

    if output:
        lines = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in scored)
        Path(output).write_text(lines, encoding="utf-8")

    subsets: list[str] = []
    for edit in benchmark.edits:
        subsets += edit.subsets
    for subset in dict.fromkeys(subsets):
        yield from summarize([row for row in scored if subset in row["subsets"]], subset)
    num_failed = sum(row["error"] is not None for row in scored)
    yield f"{len(edits) - len(rated):,} results are missing, and {num_failed:,} could not be rated"


def read_parameters(path: str) -> dict[str, Any]:
    """Read the judge's parameters from a YAML file. Raise ConfigError unless it has a mapping."""
    try:
        tree = yaml.safe_load(read_text(path))
    except (OSError, UnicodeDecodeError, yaml.YAMLError) as error:
        raise ConfigError(f"{path}: {' '.join(str(error).split())}") from None
    if not isinstance(tree, dict):
        raise ConfigError(f"{path}: expected parameters of the judge, such as `model: NAME`")
    return tree


def rate_edits(
    benchmark: Benchmark, results: Mapping[str, Path], edits: Sequence[BenchmarkEdit]
) -> list[dict[str, Any]]:
    """Run the judges on a batch of edits, and return a row with ``scores`` or ``error`` for each.

    Args:
        benchmark: The benchmark with its judges.
        results: The path of each edited image, by the edit's key.
        edits: The edits to rate, which must all belong to one task.
    """
    images: dict[str, list[Pixels | None]] = {"input_image": [], "image": []}
    errors: list[dict[str, str] | None] = []
    for edit in edits:
        error = None
        readers = {"input_image": edit.read, "image": results[edit.key].read_bytes}
        for column, read in readers.items():
            try:
                images[column].append(decode(read(), SHORT_SIDE).rgb)
            except DecodeError as problem:
                images[column].append(None)
                error = failure("probe", problem.type, f"{edit.key}: {problem}")
        errors.append(error)

    captions = pa.array([edit.instruction for edit in edits], pa.string())
    pixels = {name: to_struct(column) for name, column in images.items()}
    batch = pa.table({**pixels, "caption": captions, "error": pa.array(errors, ERROR_TYPE)})
    judges = benchmark.judges[edits[0].task]
    score_names: list[str] = []
    for judge in judges:
        batch = judge(batch)
        score_names.extend(judge.scales)

    reason_columns = [judge.reasons for judge in judges]
    columns = [*reason_columns, *score_names, "error"]
    rows = []
    for edit, row in zip(edits, batch.select(columns).to_pylist(), strict=True):
        scores = (
            None if row["error"] else benchmark.combine({name: row[name] for name in score_names})
        )
        edit_fields = {"key": edit.key, "task": edit.task, "instruction": edit.instruction}
        rows.append(edit_fields | row | {"subsets": edit.subsets, "scores": scores})
    return rows


def summarize(scored: Iterable[Mapping[str, Any]], title: str = "") -> Iterable[str]:
    """Yield a table of mean scores per task, per category and overall, ignoring failed rows.

    A task named "local/add" is in the category "local".
    """
    tasks: dict[str, list[Mapping[str, float]]] = {}
    for row in scored:
        if row["error"] is None:
            tasks.setdefault(row["task"], []).append(row["scores"])

    categories: dict[str, dict[str, list[Mapping[str, float]]]] = {}
    for task, values in sorted(tasks.items()):
        category, _, _ = task.rpartition("/")
        categories.setdefault(category, {})[task] = values
    if not tasks:
        return

    first_task = next(iter(tasks.values()))
    score_names = first_task[0].keys()
    yield f"{title:<36}" + "".join(f"{name:>14}" for name in score_names)
    for category, members in categories.items():
        for task, values in members.items():
            yield _summary_line(task or "(no task)", [values])
        if len(categories) > 1:
            yield _summary_line(category or "(no category)", list(members.values()))
    yield _summary_line("overall", list(tasks.values()))


def _summary_line(name: str, tasks: Sequence[Sequence[Mapping[str, float]]]) -> str:
    """Format a table row with each score's mean over tasks, where all tasks have equal weight.

    ``tasks`` has the scores of each pair, grouped by task. If every task has at least two pairs,
    the means get a 95% confidence interval from the normal approximation.
    """
    line = f"{name:<36}"
    score_names = tasks[0][0].keys()
    for score in score_names:
        values_by_task = []
        for task in tasks:
            values_by_task.append([pair[score] for pair in task])

        mean = statistics.fmean(statistics.fmean(values) for values in values_by_task)
        text = f"{mean:.2f}"
        if all(len(values) > 1 for values in values_by_task):
            variance = sum(statistics.variance(values) / len(values) for values in values_by_task)
            text += f" ± {Z_95 * variance**0.5 / len(tasks):.2f}"
        line += f"{text:>14}"

    num_pairs = sum(len(task) for task in tasks)
    return f"{line}  ({num_pairs:,} pairs)"
