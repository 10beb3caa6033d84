"""``nextscale status RECIPE``: the state of every table of a recipe, and the plan of a run."""

import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten
from nextscale.infra.tables.answer_files import ANSWERS
from nextscale.infra.tables.exports import MARKER
from nextscale.infra.tables.leases import BEAT_S, RUN, Lease, list_leases
from nextscale.infra.tables.migrations.upgrade import list_outdated_tables
from nextscale.infra.tables.names import Tables, parse_table, stage_of
from nextscale.infra.tables.records import TableRecord
from nextscale.infra.waiting import announce_if_slow
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.status import (
    Comparison,
    DryRun,
    State,
    list_refused,
    state_of,
    using_refused_work,
)
from nextscale.pipelines.mixtures.checks import load_recipes
from nextscale.pipelines.mixtures.components import distinct_datasets
from nextscale.pipelines.mixtures.dry_run import compare_packs, preview_packs, walk_dataset
from nextscale.pipelines.mixtures.recipe import Mixture
from nextscale.pipelines.plan.changes import Change, name_override, needs_yes
from nextscale.pipelines.plan.guard import plan_packs
from nextscale.pipelines.plan.plan import Plan
from nextscale.pipelines.plan.redone import plan_new_settings
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.run import walk_dry
from nextscale.pipelines.sources.listing import Listings, list_sources
from nextscale.pipelines.stages.pack.write_packs import PackTable
from nextscale.pipelines.train.train import train_state
from nextscale.tokenize_offline.published.weights import PublishedWeights
from nextscale.tools.reports.job_graph import (
    describe_time,
    divide_passes,
    draw_lanes,
    latest_runs,
)

MAX_SILENT_POLLS = 3  # A lease that stays unchanged for more polls is reported as silent.


class Snapshot(NamedTuple):
    """What `nextscale status` shows at one time."""

    lines: list[str]
    states: list[State]
    is_running: bool  # Whether any process holds a lease in the workspace.


class Survey(NamedTuple):
    """The tables of a recipe or a mixture, and what its next run would redo and lose."""

    states: list[State]
    changes: list[Change]


def snapshots(
    storage: Storage, survey: Callable[[], Survey], watch: bool = False
) -> Iterator[Snapshot]:
    """Yield the active runs and the job's graph. With ``watch``, repeat until all runs have ended.

    The progress comes from *leases*: lock files that a run holds and regularly rewrites.
    """
    times_seen: Counter[Lease] = Counter()  # A live owner changes its lease at every heartbeat.
    held_before = None
    while True:
        leases = list_leases(storage)
        times_seen.update(leases)
        held = {lease.table for lease in leases}
        if held != held_before:  # `status` lists all sources, which may take minutes.
            with announce_if_slow("listing the files of the sources"):
                stored_states, changes = survey()
            held_before = held

        states = [_with_activity(state, leases) for state in stored_states]
        lines = [*_owner_lines(leases, times_seen, states), *graph_lines(storage, states)]
        if all(state.state == "missing" for state in states):
            lines.append(f"There are no tables of this recipe in {storage.root}")
        lines += _plan_lines(changes)
        if storage.exists(forgotten.PENDING):
            lines.insert(0, forgotten.UNFINISHED)
        yield Snapshot(lines, states, is_running=bool(leases))
        if not (watch and leases):
            return
        time.sleep(BEAT_S)


def _plan_lines(changes: Sequence[Change]) -> Iterator[str]:
    """Yield the changes of a plan, and what a run needs to make them."""
    for change in changes:
        yield f"plan: {change}"
    consents = list(filter(None, (name_override(changes), "--yes" * needs_yes(changes))))
    if consents:
        yield f"plan: this needs {' and '.join(consents)}"
    if not needs_yes(changes) and needs_yes([replace(item, precision="") for item in changes]):
        yield "plan: this may need --yes"


def _with_activity(state: State, leases: Sequence[Lease]) -> State:
    """Add the progress of a running table, or mark one that a run will compute as queued."""
    for lease in leases:
        if lease.table == state.table and lease.progress:
            progress = lease.progress.removeprefix(state.table).strip()
            return state._replace(state="running", reason=progress)
    is_planned = any(state.table in lease.planned.split() for lease in leases)
    if is_planned and state.state not in ("done", "running"):
        return state._replace(state="queued", reason="")
    return state


def _owner_lines(
    leases: Sequence[Lease], times_seen: Mapping[Lease, int], states: Sequence[State]
) -> Iterator[str]:
    """Yield who holds each lease, with the progress of the tables that are not in the graph."""
    in_graph = {state.table for state in states}
    # The leases of a run and its questions have no progress, and are only shown between tables.
    table_leases = [lease for lease in leases if lease.table not in (RUN, ANSWERS)]
    for lease in table_leases or leases:
        silence = ""
        if times_seen[lease] > MAX_SILENT_POLLS:
            silence = f" (silent for {times_seen[lease] * BEAT_S:.0f} s)"
        progress = "" if lease.table in in_graph else lease.progress
        yield f"running  {lease.table:<28} by {lease}{silence}. {progress}".rstrip()


def graph_lines(storage: Storage, states: Sequence[State]) -> Iterator[str]:
    """Yield the graph of a job, with each table's stage, state and time."""
    inputs = {state.table: state.inputs for state in states}
    for earlier, state in pairwise(states):
        # Packs and training runs are not described until the table before them is done.
        kind = parse_table(state.table).kind
        if not state.inputs and kind in (Tables.TOKENS, Tables.PACKS, "train"):
            inputs[state.table] = (earlier.table,)

    lanes = dict(zip(inputs, draw_lanes(inputs), strict=True))
    done = [state.table for state in states if state.state == "done"]
    runs = divide_passes(latest_runs(storage, done))
    previous_stage = ""
    for state in states:
        table = state.table
        stage = stage_of(table, state.inputs)
        label = "" if stage == previous_stage else stage
        previous_stage = stage
        duration = f"  ({describe_time(runs[table])})" if table in runs else ""
        line = f"{label:<20} {lanes[table]}{state.state:<8} {table:<28} {state.reason}{duration}"
        yield line.rstrip()


def _table_states(storage: Storage, comparisons: Sequence[Comparison]) -> list[State]:
    """Return the state of each table. Score groups that share a pass are running together."""
    states: dict[str, State] = {}
    leader_by_follower: dict[str, str] = {}
    outdated_by_upgrade = list_outdated_tables(storage)
    for comparison in comparisons:
        state = state_of(storage, comparison)
        if state.table in outdated_by_upgrade:
            state = state._replace(state="outdated", reason="the workspace was upgraded")
        if state.table in leader_by_follower and comparison.is_outdated:
            reason = f"in one pass with {leader_by_follower[state.table]}"
            state = state._replace(state="running", reason=reason)
        elif state.state == "running" and isinstance(comparison.table, PhaseSpec):
            followers = (follower.phase.table for follower in comparison.table.followers)
            leader_by_follower |= dict.fromkeys(followers, state.table)
        elif state.state == "done" and comparison.record and Tables.PACKS.includes(state.table):
            state = state._replace(
                reason=state.reason + _describe_kept_documents(comparison.record)
            )
        # A table that is amended after its update has one line, for the first step with work left.
        earlier = states.setdefault(state.table, state)
        if earlier.state == "done":
            states[state.table] = state._replace(inputs=earlier.inputs)
    return list(states.values())


def status(recipe: Recipe) -> list[State]:
    """Return whether each table of a recipe, and its training run, is up to date, and why not."""
    return survey_dataset(recipe).states


def survey_dataset(recipe: Recipe) -> Survey:
    """Return the states of a recipe's tables and of its training run, and its plan."""
    storage = recipe.storage
    tokens_table = Tables.TOKENS.of(recipe.tokens_name)
    # Checking the tokens would download a published tokenizer's weights, to hash them. The check is
    # therefore skipped if the table has no files anyway.
    needs_download = isinstance(recipe.tokenizer, PublishedWeights)
    skips_tokens = needs_download and not storage.names(tokens_table)
    listings = list_sources(recipe.sources)
    walk = partial(walk_dry, recipe, "curate" if skips_tokens else "pack", listings)
    dry_run, plan, changes = _plan_dataset(recipe, listings, walk)
    for export in plan.exports:
        changes += plan.count_export(export, export.read_json(MARKER)["images"])

    states = _table_states(storage, dry_run.comparisons)
    packs_table = Tables.PACKS.of(recipe.tokens_name)
    if skips_tokens and recipe.tokenize is not None:
        states.append(State(tokens_table, "missing", "never computed"))
    elif dry_run.waits_for:
        states.append(State(packs_table, "waiting", f"for {dry_run.waits_for}"))
    for comparison in dry_run.comparisons:
        if comparison.table.table == packs_table and comparison.record and recipe.train is not None:
            states.append(train_state(recipe, comparison.record))
    return Survey(states, changes)


def survey_mixture(mixture: Mixture, folder: Path) -> Survey:
    """Return the states of all tables of a mixture whose file is in ``folder``, and its plan."""
    storage = mixture.storage
    recipes, later_recipes = load_recipes(mixture, folder)
    comparisons: list[Comparison] = []
    changes: list[Change] = []
    plans = {}
    for recipe in (*later_recipes, *distinct_datasets(recipes)):
        listings = list_sources(recipe.sources)
        if recipe in later_recipes:
            walk = partial(walk_dry, recipe, "curate", listings)
        else:
            walk = partial(walk_dataset, mixture, recipes, recipe, listings)
        dry_run, plans[recipe.tokens_name], own_changes = _plan_dataset(recipe, listings, walk)
        changes += own_changes
        comparisons += dry_run.comparisons

    if not any(comparison.is_outdated for comparison in comparisons):
        documents = {
            name: plan.records[Tables.DOCUMENTS.of(plan.recipe.dataset)]
            for name, plan in plans.items()
        }
        comparisons += compare_packs(mixture, recipes, later_recipes, documents)
    states = _table_states(storage, comparisons)

    packs_table = Tables.PACKS.of(mixture.name)
    last = comparisons[-1]
    if not isinstance(last.table, PackTable):
        waits_for = next(item.table.table for item in comparisons if item.is_outdated)
        states.append(State(packs_table, "waiting", f"for {waits_for}"))
        changes += preview_packs(mixture, recipes, plans)
    elif last.is_outdated:
        changes += plan_packs(storage, last.table, mixture.max_lost_of_packs, is_exact=True)
    if last.table.table == packs_table and last.record and mixture.train is not None:
        states.append(train_state(mixture, last.record))
    return Survey(states, list(dict.fromkeys(changes)))


def _plan_dataset(
    recipe: Recipe, listings: Listings, walk: Callable[[], DryRun]
) -> tuple[DryRun, Plan, list[Change]]:
    """Return the dry run of a dataset, its plan and its changes."""
    dry_run = walk()
    comparisons = dry_run.comparisons
    outdated = [item.table.table for item in comparisons if item.is_outdated]
    # A refused run has found numbers that the visible tables do not show.
    if any(list_refused(recipe.storage, table) for table in outdated):
        with using_refused_work():
            comparisons = walk().comparisons
    plan = Plan.before_run(recipe, comparisons, listings)
    return dry_run, plan, _list_changes(plan, comparisons) if outdated else []


def _list_changes(plan: Plan, comparisons: Sequence[Comparison]) -> list[Change]:
    """Return all that a `Guard` would find, as far as it is known before the run."""
    recipe = plan.recipe
    outdated = [comparison for comparison in comparisons if comparison.is_outdated]
    tables = (comparison.table for comparison in outdated)
    packs = [table for table in tables if isinstance(table, PackTable)]
    changes = list(plan.count_dataset(with_packs=not packs, is_exact=True))
    changes += plan_new_settings(recipe.storage, outdated)
    for comparison in outdated:
        if not comparison.waits_for:
            changes += plan.count_rows(comparison, is_complete=True)
    for table in packs:
        changes += plan_packs(recipe.storage, table, recipe.max_lost, is_exact=True)
    return changes


def _describe_kept_documents(packs: TableRecord) -> str:
    """Return a remark on the outdated documents that up-to-date packs keep, or ""."""
    if packs.metadata.get("num_outdated"):
        return f", with {packs.metadata['num_outdated']:,} outdated documents (pack.outdated: keep)"
    if packs.metadata.get("num_displaced"):
        return f", with {packs.metadata['num_displaced']:,} samples that resampling has displaced"
    return ""
