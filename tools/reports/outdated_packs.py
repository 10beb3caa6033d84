"""Find out from stored tables alone whether packs still match a dataset, and what updates them."""

import shlex
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import databases
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import VALIDATION_SUFFIX, Tables, parse_table
from nextscale.infra.tables.records import TableRecord, is_computed_from, load_record, run_of
from nextscale.infra.wording import count_of
from nextscale.pipelines.plan import losses
from nextscale.pipelines.plan.changes import REMOVE
from nextscale.pipelines.plan.fates import Fate, State, compare, union
from nextscale.pipelines.recipes.built_in import is_recipe
from nextscale.pipelines.recipes.locate import workspace_path

_LEFT = (Fate.DELETED, Fate.REJECTED, Fate.DISPLACED, Fate.WITHDRAWN)


class Outdated(NamedTuple):
    """Why packs are outdated, and the arguments of the `nextscale pack` that updates them."""

    reason: str
    recipe: str  # The recipe of these packs as words of a shell, or "" for the reader's own recipe.
    overrides: str


def describe_outdated(storage: Storage, dataset: str, packs: TableRecord) -> str:
    """Return why packs with tokens of a dataset are outdated, or "" if they are not."""
    changes = _describe_samples(storage, dataset, packs)
    if changes:
        return changes
    if packs.metadata.get("num_outdated"):
        return f"it has {count_of(packs.metadata['num_outdated'], 'outdated documents')}"
    return "the documents have changed since" * _has_other_documents(storage, dataset, packs)


def find_outdated(
    storage: Storage, packs: TableRecord, own_table: str = "", dataset: str = ""
) -> Outdated | None:
    """Return why packs are outdated and what updates them, or None if they are up to date.

    Args:
        storage: The workspace.
        packs: The packs of a dataset or of a mixture.
        own_table: The packs that the reader's recipe writes, or "" if there is no such recipe.
        dataset: The only dataset to look at. Default: all in the packs.
    """
    if isinstance(storage.as_of, str):  # No run updates the packs of a tag.
        return None
    tables = filter(Tables.DECISIONS.includes, packs.inputs)
    datasets = [parse_table(table).name for table in tables]
    if dataset or len(datasets) == 1:
        reason = describe_outdated(storage, dataset or datasets[0], packs)
    else:
        reasons = {name: describe_outdated(storage, name, packs) for name in datasets}
        reason = "; ".join(f"of dataset {name}, {text}" for name, text in reasons.items() if text)
    if not reason:
        return None

    run = run_of(storage, packs) or {}
    written_by = run.get("recipe", "")
    is_own = packs.table.removesuffix(VALIDATION_SUFFIX) == own_table
    if run.get("dataset", datasets[0]) not in datasets:  # A mixture writes all its packs again.
        return Outdated(reason, "" if is_own else _name_recipe(storage, written_by), "")
    if is_own:
        return Outdated(reason, "", REMOVE)

    documents = load_record(storage, Tables.DOCUMENTS.of(datasets[0]))
    has_level = documents is not None and documents.metadata.get("level")  # Texts have none.
    level = f"documents.level={packs.metadata['level']} " if has_level else ""
    needs_name = not own_table and is_recipe(written_by)
    return Outdated(reason, _name_recipe(storage, written_by) if needs_name else "", level + REMOVE)


def _name_recipe(storage: Storage, recipe: str) -> str:
    """Return the words that run a recipe in this workspace."""
    with suppress(ConfigError):  # A command explains what is wrong with the file.
        if is_recipe(recipe) and Storage(workspace_path(recipe)).root != storage.root:
            return shlex.join([recipe, f"workspace={storage.root}"])
    return shlex.quote(recipe)


def _describe_samples(storage: Storage, dataset: str, packs: TableRecord) -> str:
    """Return what has become of the samples since they were packed. Large packs get an estimate."""
    packed = losses.open_packs(storage, packs.table)
    today = losses.open_dataset(storage, dataset)
    if packed is None or today is None:
        return ""
    then = _open_when_packed(storage, dataset, packs) or today
    # The packs of a mixture also have the samples of other datasets.
    own = f"FROM packed SEMI JOIN ({union([then.present, today.present])}) USING (sample_id)"
    ids = packed.ids
    with databases.borrow(storage, *databases.machine_limits()) as con:
        con.register("packed", ids)
        before = State(own, own) if then == today else replace(then, kept=own)
        of_packed = compare(con, before, today, packed.condition)
        of_dataset = {} if then == today else compare(con, then, today, packed.condition)

    def describe(noun: str, *counts: int) -> list[str]:
        return [count_of(round(sum(counts) / packed.fraction), noun)] if sum(counts) else []

    left = describe("samples", *(of_packed[fate].num_kept for fate in _LEFT))
    outdated = [f"{text} that the dataset no longer keeps" for text in left]
    for fate in (Fate.REPLACED, Fate.RECAPTIONED):
        outdated += describe(f"{fate} samples", of_packed[fate].num_kept)
    arrived = (of_dataset[fate].num_kept for fate in (Fate.ADDED, Fate.KEPT) if of_dataset)
    clauses = [f"it has {' and '.join(outdated)}"] if outdated else []
    clauses += [f"the dataset has gained {text}" for text in describe("samples", *arrived)]
    return ", and ".join(clauses)


def _open_when_packed(storage: Storage, dataset: str, packs: TableRecord) -> State | None:
    """Return the state of a dataset when packs were written, unless its tables have expired."""
    run = run_of(storage, packs)
    if run is not None:
        with suppress(ConfigError):
            return losses.open_dataset(replace(storage, as_of=run["started_unix_s"]), dataset)
    return None


def _has_other_documents(storage: Storage, dataset: str, packs: TableRecord) -> bool:
    """Return whether the packed tokens come from other documents, as after a new crop."""
    table = Tables.DOCUMENTS.of(dataset)
    latest = load_record(storage, table)
    for name in filter(Tables.TOKENS.includes, packs.inputs):
        tokens = load_record(storage, name, packs.inputs[name])
        if tokens is None or table not in tokens.inputs:
            continue
        used = load_record(storage, table, tokens.inputs[table])
        if used is None or latest is None:
            return True
        # Other levels and mixtures have their own versions, but new rules replace a version.
        is_replaced = (used.row_spec, used.row_filter) == (latest.row_spec, latest.row_filter)
        if not is_computed_from(tokens, (latest if is_replaced else used).parts):
            return True
    return False
