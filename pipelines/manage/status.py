"""``nextscale status RECIPE``: the state of every table of a recipe."""

import argparse
import time
from collections import Counter
from collections.abc import Mapping
from typing import Any

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.leases import BEAT_S, Lease, list_leases
from nextscale.pipelines.arguments import add_recipe
from nextscale.pipelines.engine.progress import clock
from nextscale.pipelines.engine.status import NotDoneError, State, StatusCheck
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.run import curate, pack_table
from nextscale.pipelines.tokenize.phases import token_phases
from nextscale.pipelines.train.train import train_state

GAPS_S = (1.0, 2.0, 4.0)
"""Between two of its tables, a run does not have a lease for some seconds."""


RUN_LINE = "{:<16}  {:>8}  {:>11}  {:>8}  {:>8}  {:>10}  {:<30}  {}".format
NO_COSTS = {"cpu_s": 0.0, "gpu_s": 0.0, "cost": 0.0}  # of tables that no operator computes


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_recipe(parser)
    parser.add_argument(
        "--watch", action="store_true", help="show the progress of a run, from any machine"
    )
    parser.add_argument(
        "--runs", action="store_true", help="list who computed the tables, and what they cost"
    )


def run_command(args: argparse.Namespace) -> None:
    recipe = load_recipe(args.recipe, args.overrides)
    storage = recipe.storage
    if args.runs:
        print_runs(storage, recipe.dataset)
        return
    num_seen = Counter[Lease]()  # an owner that is alive changes its lease
    while runs := _list_runs(storage, args.watch):
        for run in runs:
            num_seen[run] += 1
            silence = f" (silent for {num_seen[run] * BEAT_S:.0f} s)" if num_seen[run] > 3 else ""
            print(
                f"running  {run.table:<28} by {run}{silence}. {run.progress}".rstrip(), flush=True
            )
        if not args.watch:
            break
        time.sleep(BEAT_S)
    for state in status(recipe):
        print(f"{state.state:<8} {state.table:<28} {state.reason}")


def print_runs(storage: Storage, dataset: str) -> None:
    """Print which phases of a dataset have run, by whom, and what they have cost."""
    total: Counter[str] = Counter()
    print(RUN_LINE("started", "time", "rows", "CPU h", "GPU h", "cost", "table", "by"))
    for name in storage.names("runs"):
        run = {"dataset": "", **NO_COSTS, **storage.read_json(f"runs/{name}")}
        if run["dataset"] == dataset:
            total.update({name: run[name] for name in NO_COSTS})
            started = time.strftime("%Y-%m-%d %H:%M", time.localtime(run["started_unix_s"]))
            rows = f"{run.get('rows_computed', run['rows_out']):,.0f}"
            by = f"{run['user']}@{run['host']}"
            numbers = (started, clock(run["duration_s"]), rows, *_format_costs(run))
            print(RUN_LINE(*numbers, run["table"], by))
    print(RUN_LINE("total", "", "", *_format_costs(total), "", "").rstrip())


def _format_costs(run: Mapping[str, Any]) -> tuple[str, ...]:
    return f"{run['cpu_s'] / 3600:,.2f}", f"{run['gpu_s'] / 3600:,.2f}", f"{run['cost']:,.2f}"


def _list_runs(storage: Storage, watch: bool) -> list[Lease]:
    """Return the leases of all runs. To ``watch`` them, wait for a run that starts a new table."""
    for wait_s in GAPS_S if watch else ():
        if runs := list_leases(storage):
            return runs
        time.sleep(wait_s)
    return list_leases(storage)


def status(recipe: Recipe) -> list[State]:
    """Return the state of every table, up to the first missing one that later ones need."""
    states: list[State] = []
    check_state = StatusCheck(states, past_outdated=True)
    try:
        documents = curate(recipe, check_state)
        if recipe.tokenize is not None:
            phases = token_phases(recipe, documents)
            tokens = [check_state(recipe.storage, phase) for phase in phases]
            if recipe.pack is not None:
                packs = check_state(recipe.storage, pack_table(recipe, *tokens))
                if recipe.train is not None:
                    states.append(train_state(recipe, packs))
    except NotDoneError as missing:
        states.append(State("later tables", "waiting", f"for {missing}"))
    return states
