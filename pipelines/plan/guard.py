"""Update the tables of a run, and check its plan before each expensive table and before packs."""

from collections.abc import Sequence
from dataclasses import replace

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables, Trait, has_trait
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.pool import Retry, RunCosts
from nextscale.pipelines.engine.status import Comparison
from nextscale.pipelines.engine.table import Table, materialize, reuse_stored, stored
from nextscale.pipelines.engine.unread import has_recovered_rows
from nextscale.pipelines.plan import losses
from nextscale.pipelines.plan.changes import REMOVE, Change, approve
from nextscale.pipelines.plan.earlier import ALLOWED_LOSS, DECIDED
from nextscale.pipelines.plan.plan import Plan, count_samples
from nextscale.pipelines.plan.redone import plan_new_settings
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.sources.listing import Listings
from nextscale.pipelines.stages.pack.write_packs import PackTable


def plan_start(
    recipe: Recipe, comparisons: Sequence[Comparison], listings: Listings, *, with_packs: bool
) -> list[Change]:
    """Return the changes that a dry run shows without reading media, before any table changes."""
    outdated = [comparison for comparison in comparisons if comparison.is_outdated]
    if not outdated:
        return []
    plan = Plan.before_run(recipe, comparisons, listings)
    changes = list(plan.count_dataset(with_packs=with_packs)) if plan.has_previews else []
    return [*changes, *plan_new_settings(recipe.storage, outdated)]


def plan_packs(
    storage: Storage,
    table: PackTable,
    max_lost: float,
    *,
    with_shares: bool = False,
    is_exact: bool = False,
) -> list[Change]:
    """Return what outdated packs would redo and lose. Their inputs must be up to date.

    ``with_shares`` also counts what a mixture's shares leave out, for which it writes their plan.
    ``is_exact`` is as for `count_samples`.
    """
    old = load_record(storage, table.table)
    has_set_size = table.num_tokens is not None or table.components[0].is_validation
    if old is None or has_set_size or table.keeps_documents(old):
        return []
    packs = losses.open_packs(storage, table.table)
    after = losses.judge_packs(storage, table)
    changes = list(count_samples(packs, max_lost, (), [after], is_exact=is_exact))
    if with_shares:
        num_lost = sum(change.num_lost for change in changes)
        planned = count_samples(packs, max_lost, (), [losses.with_shares(storage, table, after)])
        changes += (change for change in planned if change.num_lost > num_lost)
    stops = table.outdated == "stop" and table.continues(old)
    return [replace(change, further_override=REMOVE if stops else "") for change in changes]


class Guard:
    """A `TableAction` that computes tables within the limits of a recipe.

    Args:
        recipe: The recipe, with its `max_lost` and `max_failed`.
        yes: Whether expensive work may be repeated.
        with_packs: Whether the run also updates the recipe's packs.
    """

    def __init__(self, recipe: Recipe, *, yes: bool, with_packs: bool = False) -> None:
        self.plan = Plan(recipe)
        self._yes = yes
        self._with_packs = with_packs
        self._counted: list[str] = []  # The tables' versions at the last count of the samples.

    def __call__(
        self,
        storage: Storage,
        table: Table,
        retry: Retry | None = None,
        costs: RunCosts | None = None,
    ) -> TableRecord:
        """Return the record of an updated table. Raises the errors of `approve`."""
        recipe = self.plan.recipe
        record = reuse_stored(storage, table, retry)
        has_new_documents = record is None and Tables.DOCUMENTS.includes(table.table)
        if record is None:
            approve(self._list_changes(storage, table), yes=self._yes)
            if isinstance(table, Phase):
                table = table.with_max_failed(recipe.max_failed)
            if isinstance(table, Phase) and has_new_documents:
                metadata = table.metadata | {ALLOWED_LOSS: self.plan.allowed_loss}
                if decisions := self.plan.records.get(Tables.DECISIONS.of(recipe.dataset)):
                    metadata[DECIDED] = decisions.version
                table = replace(table, metadata=metadata)
            record = materialize(storage, table, retry, costs)
        if isinstance(table, Phase) and not retry and has_recovered_rows(storage, table, record):
            record = materialize(storage, table, table.unread)
        self.plan.records[table.table] = record
        if has_new_documents:  # The run may end here.
            approve(self._count_samples(), yes=self._yes)
        return record

    def _list_changes(self, storage: Storage, table: Table) -> list[Change]:
        """Return what is known before an outdated table is computed."""
        if isinstance(table, PackTable):
            return plan_packs(storage, table, self.plan.recipe.max_lost)
        changes = self._count_samples() if has_trait(table.table, Trait.GUARDED) else []
        if not self._yes:
            comparison = Comparison(table, stored(storage, table))
            changes += [
                *plan_new_settings(storage, [comparison]),
                *self.plan.count_rows(comparison, is_complete=False),
            ]
        return changes

    def _count_samples(self) -> list[Change]:
        """Return the changes to the samples, unless no table with a verdict is new since then."""
        records = self.plan.records.values()
        versions = [item.version for item in records if has_trait(item.table, Trait.CHANGES_COUNT)]
        if versions == self._counted:
            return []
        self._counted = versions
        return list(self.plan.count_dataset(with_packs=self._with_packs))
