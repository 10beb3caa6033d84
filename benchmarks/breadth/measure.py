"""What all rows share: their result, CPU times, and texts."""

import io
import json
import random
import re
import resource
import time
from collections.abc import Callable
from contextlib import redirect_stderr, redirect_stdout
from functools import cache
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any, NamedTuple


class Result(NamedTuple):
    """The cost of a path, and that of its floor, which only does the work that nobody can avoid."""

    path: str
    unit: str
    cost: float
    floor: float


def used_cpu_s() -> float:
    """Return the CPU seconds of this process, and of the children that it has waited for."""
    ended = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + ended.ru_utime + ended.ru_stime


def time_call(work: Callable[..., object], *arguments: Any) -> float:
    started_s = used_cpu_s()
    work(*arguments)
    return used_cpu_s() - started_s


def time_per_row_ms(
    work: Callable[[int], object], num_rows: int, clock: Callable[[], float] = used_cpu_s
) -> float:
    """Return what a further row costs. ``work`` gets three sizes, the first of which warms up."""
    small = max(2, num_rows // 10)
    times_s = []
    for size in (small - 1, small, small + num_rows):
        started_s = clock()
        work(size)
        times_s.append(clock() - started_s)
    return 1000 * (times_s[2] - times_s[1]) / num_rows


def run_command(*arguments: object) -> None:
    """Run `nextscale` in this process, and only show its output if it fails."""
    from nextscale.tools.commands.cli import main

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
    """Return sentences that share no four words, so that no text repeats itself by chance."""
    prose = " ".join(" ".join(topics.values()).split())
    sentences = []
    seen: set[tuple[str, ...]] = set()
    for sentence in re.findall(r"\b[A-Z][a-z]+ [a-zA-Z ,’-]{30,250}\.", prose):
        words = sentence.split()
        phrases = {tuple(words[start : start + 4]) for start in range(len(words) - 3)}
        if phrases and seen.isdisjoint(phrases):
            sentences.append(sentence)
            seen |= phrases
    return sentences


def draw_text(seed: object, num_sentences: int) -> str:
    """Return a paragraph of random sentences from Python's reference."""
    return " ".join(random.Random(str(seed)).sample(_list_sentences(), num_sentences))
