"""The starter for texts, from a file to packs. The floor parses each row, and tokenizes it."""

import json
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.breadth.measure import Result, draw_text, run_command, time_call, time_per_row_ms
from nextscale.tokenize_offline import text

NUM_ROWS = 4000
Draw = Callable[[int], dict[str, Any]]


def draw_page(row: int) -> dict[str, Any]:
    return {"text": "\n".join(draw_text((row, paragraph), 7) for paragraph in range(5))}


def draw_chat(row: int) -> dict[str, Any]:
    turns = enumerate(2 * [("user", 3), ("assistant", 10)])
    messages = [
        {"role": role, "content": draw_text((row, turn), length)} for turn, (role, length) in turns
    ]
    return {"messages": messages}


def measure(folder: Path, scale: float) -> Iterator[Result]:
    num_rows = max(20, round(scale * NUM_ROWS))
    for name, draw in (("a page of text", draw_page), ("a chat", draw_chat)):
        lines = [json.dumps(draw(row)) + "\n" for row in range(2 * num_rows)]
        cost_ms = time_per_row_ms(partial(pack, folder / draw.__name__, lines), num_rows)
        floor_ms = 1000 * time_call(tokenize, lines[:num_rows], text.load("")) / num_rows
        yield Result(f"{name}, to its pack", "CPU ms", cost_ms, floor_ms)


def pack(folder: Path, lines: list[str], num_rows: int) -> None:
    folder /= str(num_rows)
    (folder / "texts").mkdir(parents=True)
    (folder / "texts/rows.jsonl").write_text("".join(lines[:num_rows]), encoding="utf-8")
    recipe = folder / "texts.yaml"
    run_command("init", "texts", folder / "texts", "-o", recipe, "-w", folder / "workspace")
    run_command("pack", recipe, "--num-cpus", 1)


def tokenize(lines: list[str], tokenizer: text.TextTokenizer) -> None:
    for row in map(json.loads, lines):
        for content in [item["content"] for item in row.get("messages", ())] or [row["text"]]:
            tokenizer.encode(content)
