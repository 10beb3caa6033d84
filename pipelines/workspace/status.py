"""``nextscale status RECIPE``: the state of every table of a recipe."""

import time
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten
from nextscale.infra.tables.leases import BEAT_S, RUN, Lease, list_leases
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import load_record
from nextscale.pipelines.engine.bottleneck import advise, busy_fractions
from nextscale.pipelines.engine.progress import clock
from nextscale.pipelines.engine.status import Comparison, State, state_of
from nextscale.pipelines.engine.table import stored
from nextscale.pipelines.phases.pack.held_out import held_out_table, validation_packs
from nextscale.pipelines.phases.train.train import train_state
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.run import compare_recipe, pack_table
from nextscale.tokenize_offline.published.weights import PublishedWeights

RUN_LINE = "{:<16}  {:>8}  {:>11}  {:>8}  {:>8}  {:>10}  {:<30}  {}".format
NO_COSTS = {"cpu_s": 0.0, "gpu_s": 0.0, "cost": 0.0}  # of tables that no operator computes


def activity_lines(storage: Storage, watch: bool = False) -> Iterator[str]:
    """Yield the progress of the running tables; with ``watch``, until all runs have ended."""
    num_seen = Counter[Lease]()  # an owner that is alive changes its lease
    while leases := list_leases(storage):
        # The lease of the whole run has no progress, so it is only shown between two tables.
        for run in [lease for lease in leases if lease.table != RUN] or leases:
            num_seen[run] += 1
            silence = f" (silent for {num_seen[run] * BEAT_S:.0f} s)" if num_seen[run] > 3 else ""
            yield f"running  {run.table:<28} by {run}{silence}. {run.progress}".rstrip()
        if not watch:
            break
        time.sleep(BEAT_S)
    if storage.exists(forgotten.PENDING):
        yield forgotten.UNFINISHED


def run_lines(storage: Storage, dataset: str) -> Iterator[str]:
    """Yield which phases of a dataset have run, by whom, and what they have cost."""
    total: Counter[str] = Counter()
    yield RUN_LINE("started", "time", "rows", "CPU h", "GPU h", "cost", "table", "by")
    for name in storage.names("runs"):
        run = {"dataset": "", **NO_COSTS, **storage.read_json(f"runs/{name}")}
        if run["dataset"] == dataset:
            total.update({name: run[name] for name in NO_COSTS})
            started = time.strftime("%Y-%m-%d %H:%M", time.localtime(run["started_unix_s"]))
            rows = f"{run.get('rows_computed', run['rows_out']):,.0f}"
            by = f"{run['user']}@{run['host']}"
            numbers = (started, clock(run["duration_s"]), rows, *_format_costs(run))
            yield RUN_LINE(*numbers, run["table"], by)
            if notes := [
                *filter(None, (f(run, run.get("pool", {})) for f in (busy_fractions, advise)))
            ]:
                yield RUN_LINE(*[""] * 6, ". ".join(notes), "").rstrip()
    yield RUN_LINE("total", "", "", *_format_costs(total), "", "").rstrip()


def _format_costs(run: Mapping[str, Any]) -> tuple[str, ...]:
    return f"{run['cpu_s'] / 3600:,.2f}", f"{run['gpu_s'] / 3600:,.2f}", f"{run['cost']:,.2f}"


def _has_other_decisions(storage: Storage, comparison: Comparison) -> bool:
    """Return whether a run would restore earlier decisions, as after a change that was undone."""
    table = comparison.table.table
    if not (Tables.DECISIONS.includes(table) or Tables.CAPTION_DECISIONS.includes(table)):
        return False
    return comparison.record != load_record(storage, table)


def status(recipe: Recipe) -> list[State]:
    """Return the state of every table, and of the training run."""
    storage, name = recipe.storage, Tables.TOKENS.of(recipe.tokens_name)
    # The fingerprint of tokens needs the weights, which may not be downloaded yet.
    is_unused = isinstance(recipe.tokenizer, PublishedWeights) and not storage.names(name)
    tables = compare_recipe(recipe, with_tokens=not is_unused)
    states = [state_of(storage, table) for table in tables]
    if is_unused and recipe.tokenize is not None:
        return [*states, State(name, "missing", "never computed")]
    if recipe.tokenize is None or recipe.pack is None:
        return states
    tokens = tables[-recipe.tokenize.noise_variants :]
    outdated = [table.table.table for table in tokens if table.is_outdated]
    outdated += [table.table.table for table in tables if _has_other_decisions(storage, table)]
    if outdated:
        waiting = State(Tables.PACKS.of(recipe.tokens_name), "waiting", f"for {outdated[0]}")
        return [*states, waiting]
    if recipe.hold_out:
        held_out = held_out_table(recipe)
        states.append(state_of(storage, Comparison(held_out, stored(storage, held_out))))
        if states[-1].state != "done":
            waiting = State(Tables.PACKS.of(recipe.tokens_name), "waiting", f"for {held_out.table}")
            return [*states, waiting]
    table = pack_table(recipe, *(table.record for table in tokens if table.record is not None))
    packs = stored(storage, table)
    state = state_of(storage, Comparison(table, packs))
    if packs is not None and state.state == "done" and packs.metadata.get("num_outdated"):
        kept = f"{packs.metadata['num_outdated']:,} outdated documents (pack.outdated: keep)"
        state = state._replace(reason=f"{state.reason}, with {kept}")
    states.append(state)
    if recipe.hold_out:
        validation = validation_packs(recipe.validation_name, table)
        record = stored(storage, validation)
        states.append(state_of(storage, Comparison(validation, record)))
    if recipe.train is not None and packs is not None:
        states.append(train_state(recipe, packs))
    return states
