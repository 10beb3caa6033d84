"""CPU time, memory and bytes of `forget` for one sample of a large workspace.

    python -m benchmarks.forget FOLDER [rows] [packs] [CHECKOUT ...]

The workspace is that of `large_workspace`. With `packs`, its tokens have codes and are packed. Each
CHECKOUT is a folder that contains another version of nextscale. Every run has its own copy of the
workspace and its own process, without Ray. The times do not include imports.
"""

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any


def measure(recipe: str, *options: str) -> None:
    """Remove a sample with the nextscale of this process."""
    import nextscale.pipelines.workspace.forget.forget  # noqa: F401
    from nextscale.pipelines.commands.cli import main
    from nextscale.pipelines.engine import tasks

    tasks_s = [0.0]

    def parallel_map(
        work: Callable[..., Any], arguments: Iterable[tuple[Any, ...]]
    ) -> Iterator[Any]:
        for values in arguments:
            started_s = time.process_time()
            result = work(*values)
            tasks_s[0] += time.process_time() - started_s
            yield result

    original = tasks.parallel_map
    for module in [m for name, m in sys.modules.items() if name.startswith("nextscale.")]:
        if vars(module).get("parallel_map") is original:
            vars(module)["parallel_map"] = parallel_map
    before, started_s = _megabytes(), time.process_time()
    with redirect_stdout(sys.stderr):
        assert main(["forget", recipe, *options]) == 0
    total_s = time.process_time() - started_s
    read, written = (now - earlier for now, earlier in zip(_megabytes(), before, strict=True))
    # Unlike `getrusage`, this does not include the process that has built the workspace.
    peak_mb = int(Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0]) / 1e3
    print(
        f"{total_s:.1f} CPU s (driver {total_s - tasks_s[0]:.1f}, tasks {tasks_s[0]:.1f}), "
        f"{read:,.0f} MB read, {written:,.0f} MB written, peak {peak_mb:,.0f} MB"
    )


def _megabytes() -> tuple[float, float]:
    counters = dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())
    return int(counters["rchar"]) / 1e6, int(counters["wchar"]) / 1e6


def main(folder: Path, num_rows: int, with_packs: bool, checkouts: list[str]) -> None:
    from benchmarks.large_workspace import build
    from nextscale.infra.sql import catalog
    from nextscale.infra.tables.names import Tables
    from nextscale.pipelines.engine.table import load_existing, materialize
    from nextscale.pipelines.run import pack_table

    recipe = build(folder, [num_rows], with_codes=with_packs)
    listings = "samples/web/_files"  # the record of the samples names those of the template
    shutil.copytree(
        folder / "template" / listings, f"{recipe.workspace}/{listings}", dirs_exist_ok=True
    )
    if with_packs:
        tokens = load_existing(recipe.storage, Tables.TOKENS.of(recipe.tokens_name))
        materialize(recipe.storage, pack_table(recipe, tokens))
    with catalog.connect(recipe.storage) as con:
        [(key,)] = con.sql(
            "SELECT key FROM samples WHERE sample_id = "
            "(SELECT sample_ids[1] FROM tokens WHERE error IS NULL LIMIT 1)"
        ).fetchall()
    this, copy = str(Path(__file__).parents[2]), folder / "copy"
    for checkout, options in [(this, []), (this, ["--verify"]), *((c, []) for c in checkouts)]:
        shutil.copytree(recipe.workspace, copy, symlinks=True, copy_function=os.link)
        print(checkout, *options, end=": ", flush=True)
        arguments = [str(folder / "recipe.yaml"), f"workspace={copy}", "--where", f"key = '{key}'"]
        command = [sys.executable, "-P", __file__, "measure", *arguments, *options]
        subprocess.run(command, env=os.environ | {"PYTHONPATH": checkout}, check=True)
        shutil.rmtree(copy)


if __name__ == "__main__":
    if sys.argv[1] == "measure":
        measure(*sys.argv[2:])
    else:
        rows, *others = sys.argv[2:] or ["1000000"]
        checkouts = [name for name in others if name != "packs"]
        main(Path(sys.argv[1]).absolute(), int(rows), "packs" in others, checkouts)
