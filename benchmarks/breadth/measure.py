"""What all rows share: their result, CPU times, and texts."""

import io
import json
import random
import re
import resource
import time
from collections.abc import Callable
from contextlib import redirect_stderr, redirect_stdout, suppress
from functools import cache
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any, NamedTuple

import psutil


class Result(NamedTuple):
    """The cost of a path, and that of its floor, which only does the work that nobody can avoid."""

    path: str
    unit: str
    cost: float
    floor: float


def used_cpu_s() -> float:
    """Return the CPU seconds of this process and of all its children, also the ended ones."""
    ended = resource.getrusage(resource.RUSAGE_CHILDREN)
    total_s = time.process_time() + ended.ru_utime + ended.ru_stime
    for child in psutil.Process().children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            total_s += sum(child.cpu_times()[:4])
    return total_s


def time_call(work: Callable[..., object], *arguments: Any, **options: Any) -> float:
    started_s = used_cpu_s()
    work(*arguments, **options)
    return used_cpu_s() - started_s


def time_per_row_ms(work: Callable[[int], object], num_rows: int) -> float:
    """Return what a further row costs. ``work`` gets three sizes, the first of which warms up."""
    small = max(2, num_rows // 10)
    work(small - 1)
    small_s = time_call(work, small)
    return 1000 * (time_call(work, small + num_rows) - small_s) / num_rows


def run_command(*arguments: object) -> None:
    """Run `nextscale` in this process, and only show its output if it fails."""
    from nextscale.pipelines.tools.commands.cli import main

    output = io.StringIO()
    with redirect_stdout(output), redirect_stderr(output):
        status = main(list(map(str, arguments)))
    if status:
        raise RuntimeError(output.getvalue())


def write_recipe(path: Path, tree: dict[str, Any]) -> Path:
    path.write_text(json.dumps(tree), encoding="utf-8")
    return path


@cache
def _list_sentences() -> list[str]:
    prose = " ".join(" ".join(topics.values()).split())
    return sorted(set(re.findall(r"\b[A-Z][a-z]+ [a-zA-Z ,’-]{30,250}\.", prose)))


def draw_text(seed: object, num_sentences: int) -> str:
    """Return a paragraph of random sentences from Python's reference."""
    return " ".join(random.Random(str(seed)).sample(_list_sentences(), num_sentences))
