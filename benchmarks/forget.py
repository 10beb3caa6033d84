"""CPU time, memory and bytes of `forget` for one sample of a large workspace.

    python -m benchmarks.forget FOLDER [ROWS] [--packs]

The workspace is that of `large_workspace`. With `--packs`, its tokens have codes and are packed.
Every run has its own copy of the workspace and its own process, without Ray. The times do not
include imports.
"""

import argparse
import multiprocessing
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any


def measure(recipe: str, *options: str) -> str:
    """Remove a sample in this process, and return a line with the costs."""
    import nextscale.tools.forget.forget  # noqa: F401
    from nextscale.pipelines.engine import tasks
    from nextscale.tools.commands.cli import main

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
    return (
        f"{total_s:.1f} CPU s (driver {total_s - tasks_s[0]:.1f}, tasks {tasks_s[0]:.1f}), "
        f"{read:,.0f} MB read, {written:,.0f} MB written, peak {peak_mb:,.0f} MB"
    )


def _megabytes() -> tuple[float, float]:
    counters = dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())
    return int(counters["rchar"]) / 1e6, int(counters["wchar"]) / 1e6


def main(folder: Path, num_rows: int, *, with_packs: bool) -> None:
    # The measured processes import this module too, and must not count these imports as memory.
    from benchmarks.large_workspace import build
    from nextscale.infra.sql import catalog
    from nextscale.infra.tables.names import Tables
    from nextscale.pipelines.engine.table import load_existing, materialize
    from tests.pipelines.projects import stored_pack_table

    recipe = build(folder, [num_rows], with_codes=with_packs)
    listings = "samples/web/_files"  # the record of the samples names those of the template
    shutil.copytree(
        folder / "template" / listings, f"{recipe.workspace}/{listings}", dirs_exist_ok=True
    )
    if with_packs:
        tokens = load_existing(recipe.storage, Tables.TOKENS.of(recipe.tokens_name))
        materialize(recipe.storage, stored_pack_table(recipe, tokens))
    with catalog.connect(recipe.storage) as con:
        [(key,)] = con.sql(
            "SELECT key FROM samples WHERE sample_id = "
            "(SELECT sample_ids[1] FROM tokens WHERE error IS NULL LIMIT 1)"
        ).fetchall()
    copy = folder / "copy"
    arguments = [str(folder / "recipe.yaml"), f"workspace={copy}", "--where", f"key = '{key}'"]
    for options in ([], ["--verify"]):
        shutil.copytree(recipe.workspace, copy, symlinks=True, copy_function=os.link)
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
            costs = process.submit(measure, *arguments, *options).result()
        print(f"{' '.join(['forget', *options])}: {costs}")
        shutil.rmtree(copy)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", type=Path)
    parser.add_argument("rows", type=int, nargs="?", default=1_000_000)
    parser.add_argument("--packs", action="store_true")
    settings = parser.parse_args()
    main(settings.folder.absolute(), settings.rows, with_packs=settings.packs)
