"""The plan of a dataset: what is known about its tables so far, and the changes that follow.

Before a run, the plan has what the stored tables and the listings show. Each table that the run
updates adds to it, so it is checked again before each expensive table.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property

import duckdb
import pyarrow as pa

from nextscale.infra.errors import StorageError
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import quote, scan
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.exports import MARKER, list_exports
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.pipelines.decisions.decide import Decision
from nextscale.pipelines.engine.status import Comparison
from nextscale.pipelines.plan import losses
from nextscale.pipelines.plan.changes import ANSWERS, MAX_GPU_S, REMOVE, Change
from nextscale.pipelines.plan.earlier import TURNOVER, list_earlier
from nextscale.pipelines.plan.fates import Fate, State, combine, compare, union
from nextscale.pipelines.plan.losses import Output
from nextscale.pipelines.plan.previews import (
    MissingFiles,
    can_preview,
    find_missing_files,
    preview_decisions,
)
from nextscale.pipelines.plan.redone import count_gpu_s, plan_rows
from nextscale.pipelines.plan.renames import count_renamed
from nextscale.pipelines.recipes.recipe import MAX_LOST, Recipe
from nextscale.pipelines.sources.listing import Listings
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.summary.funnel import packs_of


@dataclass
class Plan:
    """What is known about the tables of a recipe before or during a run."""

    recipe: Recipe
    records: dict[str, TableRecord] = field(default_factory=dict)  # The up-to-date tables.
    # The `records` still have the samples of these files.
    missing: MissingFiles = field(default_factory=MissingFiles)
    pending: list[Decision] = field(default_factory=list)  # Their new rules are not applied yet.

    @classmethod
    def before_run(
        cls, recipe: Recipe, comparisons: Sequence[Comparison], listings: Listings
    ) -> "Plan":
        """Return the plan that follows from a dry run."""
        plan = cls(recipe)
        is_indexed = True
        for comparison in comparisons:
            table = comparison.table
            is_samples = Tables.SAMPLES.includes(table.table)
            is_indexed &= not (is_samples and comparison.is_outdated)
            if comparison.record is not None and (is_samples or not comparison.is_outdated):
                plan.records[table.table] = comparison.record
            elif isinstance(table, Decision) and can_preview(table, comparisons):
                plan.pending.append(table)
        if not is_indexed and plan.documents:
            plan.missing = find_missing_files(recipe, listings)
        return plan

    @property
    def has_previews(self) -> bool:
        """Whether the plan knows of changes that no stored table shows yet."""
        if self.documents is None:
            return False
        has_new_settings = self.pending or self._newly_held_out or self._has_other_sources()
        return bool(self.missing.uris or has_new_settings)

    @cached_property
    def documents(self) -> Output | None:
        """The samples that the dataset had before the run."""
        return losses.open_documents(self.recipe.storage, self._stored_documents)

    @cached_property
    def _packs(self) -> Output | None:
        """The samples that the recipe's packs had before the run."""
        return losses.open_packs(self.recipe.storage, Tables.PACKS.of(self.recipe.tokens_name))

    @cached_property
    def exports(self) -> list[Storage]:
        """The exports of the dataset, unless the store of some export cannot be reached."""
        with suppress(StorageError):
            exports = list_exports(self.recipe.storage)
            return [
                item for item in exports if item.read_json(MARKER)["dataset"] == self.recipe.dataset
            ]
        return []

    @cached_property
    def is_in_use(self) -> bool:
        """Whether the dataset has packs or exports. Until then, rules may reject any samples."""
        return bool(packs_of(self.recipe.storage, self.recipe.dataset) or self.exports)

    @cached_property
    def _previews(self) -> dict[str, pa.Table]:
        storage = self.recipe.storage
        return {table.table: preview_decisions(storage, table) for table in self.pending}

    def count_rows(self, comparison: Comparison, *, is_complete: bool) -> Iterator[Change]:
        """Yield the result of `plan_rows`, for a phase whose inputs are up to date."""
        for change in plan_rows(self.recipe.storage, comparison, is_complete=is_complete):
            replaces_answers = change.unit == ANSWERS and change.num_redone > 0
            yield replace(change, is_in_use=replaces_answers and self.is_in_use)

    def count_dataset(self, *, with_packs: bool, is_exact: bool = False) -> Iterator[Change]:
        """Yield the changes to the dataset's samples, and ``with_packs`` to those of its packs."""
        recipe = self.recipe
        if self.documents is None:
            return
        is_accident = self.is_in_use or not self._has_other_sources()
        own = list(
            count_samples(self.documents, recipe.max_lost, [(self, None)], is_exact=is_exact)
        )
        for change in own:
            if change.num_redone or is_accident:
                num_lost = change.num_lost if is_accident else 0
                yield replace(change, num_lost=num_lost, is_in_use=self.is_in_use)
        if is_accident:
            yield from self._add_up_losses(sum(change.num_lost for change in own))

        pack = recipe.pack
        if not with_packs or pack is None or (pack.mode, pack.outdated) == ("append", "keep"):
            return
        packs = self._packs
        stops = (pack.mode, pack.outdated) == ("append", "stop")
        plans = [(self, recipe.tokens_name)]
        changes = list(count_samples(packs, recipe.max_lost, plans, is_exact=is_exact))
        for change in changes or self._count_held_out(packs):
            yield replace(change, further_override=REMOVE if stops else "")

    def _add_up_losses(self, num_own: int) -> Iterator[Change]:
        """Yield the sum of earlier losses and the next run's ``num_own``, if it is too large."""
        max_lost = self.recipe.max_lost
        plans = [(self, None)]
        for output, num_runs in self._earlier:
            for change in count_samples(output, max_lost, plans, turnover=TURNOVER * num_runs):
                # A run that loses nothing must not stop for what others have lost.
                if change.loses_too_much and change.num_lost > num_own and self._loses_any():
                    cause = f"{change.cause}, in this run and the {num_runs - 1} before it"
                    yield replace(change, num_redone=0, cause=cause)

    def _loses_any(self) -> bool:
        changes = count_samples(self.documents, 1.0, [(self, None)], is_exact=True)
        return any(change.num_lost for change in changes)

    @cached_property
    def _earlier(self) -> list[tuple[Output | None, int]]:
        storage = self.recipe.storage
        assert self._stored_documents is not None
        versions = list_earlier(storage, self._stored_documents, self.recipe.max_lost)
        return [(losses.open_documents(storage, record), count) for record, count in versions]

    @property
    def allowed_loss(self) -> float:
        """The fraction that the run may lose. New settings are free until it has outputs."""
        earlier = self._stored_documents
        if earlier is None:
            return 1.0
        is_trial = self._has_new_settings(earlier.inputs) and not self.is_in_use
        return 1.0 if is_trial else self.recipe.max_lost

    def has_new_rules(self, output: Output) -> bool:
        """Return whether the decisions have other settings than those that an output has used."""
        table = Tables.DECISIONS.of(self.recipe.dataset)
        return table in output.inputs and self._has_new_settings({table: output.inputs[table]})

    def _has_new_settings(self, used: Mapping[str, str]) -> bool:
        """Return whether the known tables have other settings than an output has ``used``."""
        known = (self.records.get(table) for table in used)
        return any(record and record.settings != used[record.table] for record in known)

    def _count_held_out(self, packs: Output | None) -> Iterator[Change]:
        """Yield what a larger `hold_out` takes from the packs, before the new split is drawn."""
        if packs is None or not self._newly_held_out:
            return
        num_stored = round(len(packs.ids) / packs.fraction)
        yield Change(
            packs.name,
            num_stored,
            "samples",
            num_lost=round(num_stored * self._newly_held_out),
            cause="hold_out is larger",
            precision="about",
            max_lost=self.recipe.max_lost,
        )

    @property
    def _newly_held_out(self) -> float:
        """The fraction of the training samples that the next split takes for validation."""
        recipe = self.recipe
        if not recipe.hold_out:
            return 0.0
        old = load_record(recipe.storage, Tables.HELD_OUT.of(recipe.dataset))
        old_share: float = old.metadata["splits"][0]["share"] if old else 0.0
        return max(recipe.hold_out - old_share, 0.0) / (1 - old_share)

    def count_export(self, export: Storage, images: str) -> Iterator[Change]:
        """Yield the change that the next update makes to an export of the `original` or `level`."""
        selection = self.recipe.tokens_name if images == "level" else None
        output = losses.open_export(export)
        return count_samples(output, self.recipe.max_lost, [(self, selection)], is_exact=True)

    def judge(self, con: duckdb.DuckDBPyConnection, selection: str | None) -> State:
        """Return the state after the run, given the name of a selection for some packs."""
        recipe = self.recipe
        storage = recipe.storage
        samples = []
        gone = []
        for source in recipe.sources:
            record = self.records.get(Tables.SAMPLES.of(source.name))
            if record is not None and record.parts:
                is_missing = self.missing.register(con, source.name)
                samples.append(f"(FROM {scan(storage, record)} WHERE NOT {is_missing})")
                gone.append(f"SELECT sample_id FROM {scan(storage, record)} WHERE {is_missing}")
        if not self.missing.is_certain:  # Even the samples that the tables lack may return.
            present = f"(FROM stored) EXCEPT ({union(gone)})"
            return State(present, present)
        if not self.is_in_use:
            return losses.judge(storage, samples)

        names = [kind.of(recipe.dataset) for kind in (Tables.DECISIONS, Tables.CAPTION_DECISIONS)]
        names += [Tables.COMPONENT_DECISIONS.of(selection)] if selection else []
        decisions = self._select(names)
        previews = []
        for name in self._previews.keys() & names:
            con.register(name, self._previews[name])
            previews.append(quote(name))

        names = [kind.of(recipe.dataset) for kind in (Tables.DOCUMENTS, Tables.HELD_OUT)]
        others = [
            losses.select_excluded(storage, record, needs_level=selection is not None)
            for record in self._select(names)
        ]
        return losses.judge(storage, samples, decisions, previews, others, self.records)

    def list_unscored(self) -> list[tuple[Source, TableRecord]]:
        """Return each source with its samples, if the new ones may not have been read yet."""
        if Tables.DECISIONS.of(self.recipe.dataset) in self.records:
            return []
        unscored = []
        for source in self.recipe.sources:
            unscored += [(source, item) for item in self._select([Tables.SAMPLES.of(source.name)])]
        return unscored

    @cached_property
    def gpu_s(self) -> float:
        """The GPU time of all tables up to the dataset's tokens."""
        recipe = self.recipe
        tables = dict(self._used_settings)
        tables |= {Tables.TOKENS.of(recipe.tokens_name): ""} if recipe.tokenize else {}
        records = (load_record(recipe.storage, *item) for item in tables.items())
        return sum(count_gpu_s(recipe.storage, record) for record in records if record)

    @cached_property
    def _stored_documents(self) -> TableRecord | None:
        return load_record(self.recipe.storage, Tables.DOCUMENTS.of(self.recipe.dataset))

    @property
    def _used_settings(self) -> Mapping[str, str]:
        return self._stored_documents.inputs if self._stored_documents else {}

    def _has_other_sources(self) -> bool:
        """Return whether the user has changed the settings of the sources, or removed one."""
        return any(
            table not in self.records or self.records[table].settings != settings
            for table, settings in self._used_settings.items()
            if parse_table(table).kind == Tables.SAMPLES
        )

    def _select(self, names: Sequence[str]) -> list[TableRecord]:
        records = map(self.records.get, names)
        return [record for record in records if record is not None and record.parts]


def count_samples(
    output: Output | None,
    max_lost: float,
    plans: Sequence[tuple[Plan, str | None]],
    known: Sequence[State] = (),
    *,
    is_exact: bool = False,
    turnover: float = 0.0,
) -> Iterator[Change]:
    """Yield what an output would redo and lose, unless it keeps all of its samples.

    Args:
        output: The stored documents, packs or export, or None if there are none.
        max_lost: The fraction of its samples that it may lose.
        plans: The plan of each dataset that it takes samples from, with the name of its selection.
        known: The later states of further samples.
        is_exact: Whether to count the samples also if they are too few to stop a run.
        turnover: Up to this fraction of the output, new samples make up for lost ones.
    """
    if output is None:
        return
    storage = plans[0][0].recipe.storage if plans else output.storage
    # Only the dataset's own line has the GPU time, so that it counts once.
    owners = [plan for plan, _ in plans if output is plan.documents]

    def may_need_consent(fraction: float) -> bool:
        gpu_s = sum(plan.gpu_s for plan in owners if fraction)
        return fraction > min(max_lost, MAX_LOST) or fraction * gpu_s > MAX_GPU_S

    with databases.borrow(storage, *databases.machine_limits()) as con:
        after = combine([*known, *(plan.judge(con, name) for plan, name in plans)])
        if not is_exact and not may_need_consent(_bound_leavers(con, output.glance, after)):
            return  # Most nights end here.
        con.register("stored", output.ids)
        num_stored = round(len(output.ids) / output.fraction)
        before = output.describe("FROM stored")
        has_new_rules = any(plan.has_new_rules(output) for plan, _ in plans)
        counts = compare(con, before, after, output.condition, has_new_rules=has_new_rules)
        kept = {fate: round(count.num_kept / output.fraction) for fate, count in counts.items()}
        num_absent = kept[Fate.DELETED]
        num_lost = num_absent + kept[Fate.REJECTED]
        num_spare = max(kept[Fate.ADDED] + kept[Fate.KEPT] - kept[Fate.DISPLACED], 0)
        num_made_up = min(num_spare, round(turnover * num_stored))
        if num_lost <= num_made_up:
            return
        reason = _find_main_reason(con)
        is_certain = all(plan.missing.is_certain for plan, _ in plans)
        num_renamed = 0
        if num_absent and is_certain and (is_exact or may_need_consent(num_lost / num_stored)):
            unscored = [item for plan, _ in plans for item in plan.list_unscored()]
            num_renamed = min(num_absent, count_renamed(con, storage, output, after, unscored))

    rejected = f"are rejected, mostly for `{reason}`" if reason else "are rejected"
    absent = "are no longer in its sources" if is_certain else "are in missing or smaller files"
    causes = {
        "have new names": num_renamed,
        absent: num_absent - num_renamed,
        rejected: num_lost - num_absent,
    }
    yield Change(
        output.name,
        num_stored,
        "samples",
        num_redone=num_renamed,
        num_lost=max(num_lost - num_renamed - num_made_up, 0),
        cause=f"they {' or '.join(cause for cause, count in causes.items() if count)}",
        gpu_s=sum(plan.gpu_s for plan in owners if num_renamed) * num_renamed / num_stored,
        precision="up to" if not is_certain else "about" * (output.fraction < 1),
        max_lost=max_lost,
    )


def _bound_leavers(con: duckdb.DuckDBPyConnection, output: Output, after: State) -> float:
    """Return an upper bound for the fraction of an output's samples that are no longer kept."""
    con.register("stored", output.ids)
    kept = f"FROM ({after.kept}) WHERE {output.condition}"
    query = f"SELECT count(*) FROM stored ANTI JOIN ({kept}) USING (sample_id)"
    [(count,)] = con.execute(query).fetchall()
    if output.fraction < 1:  # A random sample errs by five deviations once in millions of runs.
        count += 5 * math.sqrt(count) + 25
    return float(count / max(len(output.ids), 1))


def _find_main_reason(con: duckdb.DuckDBPyConnection) -> str | None:
    """Return the most frequent reason of the newly rejected samples in the table ``fates``."""
    rows = con.execute(f"""
        SELECT reason FROM fates WHERE fate = '{Fate.REJECTED}' AND reason IS NOT NULL
        GROUP BY reason ORDER BY count(*) DESC, reason LIMIT 1
    """).fetchall()
    return rows[0][0] if rows else None
