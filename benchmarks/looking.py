"""CPU time of looking at a large dataset, and of its decisions before and after it grows by 1%.

    python -m benchmarks.looking [rows] [folder] [look|decide]

The tables are those of large_workspace.py. Tasks run in this process, and their time is counted
separately. The report is without reconstructions, whose time does not depend on the rows.
"""

import resource
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

from benchmarks.large_workspace import build
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.decisions import decide, part_scans
from nextscale.pipelines.decisions.balance import Balance
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.settings import Decide
from nextscale.pipelines.engine.table import Table, materialize
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.summary import counts, subset
from nextscale.pipelines.summary.rejections import loss_lines
from nextscale.tools.reports.explore.views import Explorer, GridQuery
from nextscale.tools.reports.report import write_report
from nextscale.tools.reports.stats import dataset_stats


@contextmanager
def measure(name: str) -> Iterator[None]:
    tasks_s = 0.0

    def parallel_map(
        work: Callable[..., Any], arguments: Iterable[tuple[Any, ...]]
    ) -> Iterator[Any]:
        nonlocal tasks_s
        for values in arguments:
            started_s = time.process_time()
            result = work(*values)
            tasks_s += time.process_time() - started_s
            yield result

    with ExitStack() as block:
        for module in (part_scans, counts, subset):
            block.enter_context(patch.object(module, "parallel_map", parallel_map))
        block.enter_context(patch.object(part_scans, "MIN_PARTS_FOR_TASKS", 0))
        started_s = time.process_time()
        yield
    driver_s = time.process_time() - started_s - tasks_s
    peak_mb = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    print(
        f"{name:<42} CPU s: driver {driver_s:6.2f}, tasks {tasks_s:6.2f}; peak so far "
        f"{peak_mb:,.0f} MB",
        flush=True,
    )


def look(recipe: Recipe) -> None:
    storage = recipe.storage
    recipe = replace(recipe, tokenize=None, pack=None)
    storage.remove("summaries")
    storage.remove("outcomes")
    with measure("outcomes and subset, at the end of a run"):
        subset.save_summary(storage, recipe.dataset)
    print(f"{sum(size for _, size, _ in storage.find('summaries')):,} bytes of summaries")
    for view in ("outcomes", "results"):
        query = f"SELECT topic, status, reason, count(*) FROM {view} GROUP BY ALL"
        with measure(f"the README's query on {view}"), catalog.connect(storage, query=query) as con:
            con.execute(query).fetchall()
    with measure("last lines of a run"):
        loss_lines(recipe)
    with measure("first page of explore"), closing(Explorer(recipe)) as explorer:
        explorer.grid(GridQuery())
    with measure("stats"):
        dataset_stats(recipe)
    with measure("stats --what-if"):
        dataset_stats(recipe, ["aesthetic > 5"])
    with measure("report"):
        write_report(recipe)


def measure_decisions(storage: Storage, table: Table) -> TableRecord:
    """Update a table. Decisions are also computed with other rules."""
    if not isinstance(table, decide.Decision):
        return materialize(storage, table)
    if table.stage == "decisions":
        rules = (*table.config.rules, Rule(name="best", top=0.5, by="aesthetic"))
        config = Decide(rules=rules, balance=Balance(cap=20_000))
        with measure("decisions with `top` and `balance`"):
            materialize(storage, replace(table, dataset="best", config=config))
        with measure("decisions without duplicates"):
            config = Decide(rules=tuple(r for r in table.config.rules if r.name != "duplicate"))
            materialize(storage, replace(table, dataset="plain", config=config))
    with measure(table.stage):
        return materialize(storage, table)


def main(num_rows: int = 1_000_000, folder: str = "", only: str = "") -> None:
    with tempfile.TemporaryDirectory() as temporary:
        path = Path(folder or temporary).absolute()
        if only != "look":
            for additions in ([num_rows], [num_rows, num_rows // 100]):
                print(f"{sum(additions):,} rows")
                recipe = build(path, additions, run=measure_decisions)
                with measure("counts and subset"):
                    subset.save_summary(recipe.storage, recipe.dataset)
        elif not (path / "workspace").exists():
            build(path, [num_rows])
        if only != "decide":
            look(load_recipe(path / "recipe.yaml"))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:2]), *sys.argv[2:4])
