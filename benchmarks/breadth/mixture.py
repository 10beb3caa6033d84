"""A night of a mixture of two small datasets of texts, which shows the fixed costs of its stages.

The floor packs each of the datasets with its own recipe, after the same growth.
"""

import json
from collections.abc import Iterator, Sequence
from pathlib import Path

from benchmarks.breadth.measure import Result, draw_text, run_command, time_call, write_recipe

NUM_ROWS = 1500
NUM_NEW_ROWS = 50
SHARES = {"web": 0.7, "books": 0.3}


def measure(folder: Path, scale: float) -> Iterator[Result]:
    add_texts(folder, "old", max(20, round(scale * NUM_ROWS)))
    own_recipes = [write_dataset(folder, name, "separate") for name in SHARES]
    components = [
        {"name": name, "recipe": str(write_dataset(folder, name, "mixed")), "share": share}
        for name, share in SHARES.items()
    ]
    tree = {"kind": "mixture", "name": "mix", "components": components}
    mixture = write_recipe(folder / "mix.yaml", tree | {"workspace": str(folder / "mixed")})
    pack([*own_recipes, mixture])

    add_texts(folder, "new", NUM_NEW_ROWS)
    cost_s = time_call(pack, [mixture])
    yield Result("a night of a small mixture", "CPU s", cost_s, time_call(pack, own_recipes))


def add_texts(folder: Path, part: str, num_rows: int) -> None:
    for name in SHARES:
        (folder / name).mkdir(exist_ok=True)
        texts = (draw_text((name, part, row), 2 + row % 9) for row in range(num_rows))
        lines = "".join(json.dumps({"text": text}) + "\n" for text in texts)
        (folder / name / f"{part}.jsonl").write_text(lines, encoding="utf-8")


def write_dataset(folder: Path, name: str, workspace: str) -> Path:
    tree = {
        "dataset": name,
        "media": "text",
        "workspace": str(folder / workspace),
        "sources": [{"name": name, "kind": "jsonl", "path": str(folder / name)}],
        "scores": [{"name": "measures", "operators": ["text_probe"]}],
        "decide": {"rules": [{"name": "long", "keep": "num_chars > 250"}]},
        "tokenize": {},
        "pack": {},
    }
    return write_recipe(folder / f"{name}-{workspace}.yaml", tree)


def pack(recipes: Sequence[Path]) -> None:
    for recipe in recipes:
        run_command("pack", recipe, "--yes", "--num-cpus", 1)
