"""Curate and tokenize the union of the variants' samples once.

Each variant has its own decisions, ``decisions/<experiment>-<variant>``. Variants with equal
captions and documents share the dataset ``<experiment>-union``, which keeps what any of them keeps.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial

import pyarrow as pa

from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import scan, scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.decision_schemas import DECISIONS
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.lab.compare.variants import Variant
from nextscale.pipelines.decisions.decide import Decision
from nextscale.pipelines.decisions.duplicates.find import DuplicatesPhase
from nextscale.pipelines.decisions.settings import Decide
from nextscale.pipelines.engine.table import Table, load_existing, materialize
from nextscale.pipelines.engine.whole_table import DriverTable, WholeTable
from nextscale.pipelines.plan.guard import Guard
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.run import curate
from nextscale.pipelines.stages.extract_codes.calibrate_tokenizer import calibrate_tokenizer
from nextscale.pipelines.stages.extract_codes.token_tables import (
    token_phases,
    update_tokens,
    with_known,
)
from nextscale.pipelines.stages.hold_out.hold_out import HeldOutTable, Split, load_split
from nextscale.pipelines.stages.pack.spec import PackComponent


@dataclass(frozen=True)
class Union:
    """Variants that share their documents, and the recipe of these documents."""

    recipe: Recipe
    variants: tuple[Variant, ...]


@dataclass(frozen=True)
class VariantDocuments:
    """The documents of a variant, without the held-out ones."""

    variant: Variant
    documents: TableRecord  # The document table of the variant's union.
    component: PackComponent


@dataclass(frozen=True)
class UnionDecision(DriverTable):
    """A decisions table that keeps a sample if any variant keeps it, or if it is held out."""

    held_out: tuple[TableRecord, ...]  # Empty if another union contains the held-out samples.

    @cached_property
    def row_spec(self) -> str:
        """A constant hash, because a union has no settings. `spec` is only for the run's record."""
        return records.row_spec({})

    @cached_property
    def fingerprint(self) -> str:
        """A hash that changes with any variant's decisions, and with the held-out samples."""
        return records.fingerprint(self.row_spec, (*self.inputs, *self.held_out))

    def write(self, storage: Storage) -> TableRecord:
        """Merge the variants' decisions part by part, and return the new table's record."""
        writer = WholeTable(storage, self.table, self.fingerprint, DECISIONS, "sample_id")
        parts = tuple(
            writer.write(part.origin, partial(self._decide, storage, number))
            for number, part in enumerate(self.inputs[0].parts)
        )
        return TableRecord(self.table, self.fingerprint, self.row_spec, "sample_id", parts)

    def _decide(self, storage: Storage, part: int) -> pa.Table:
        """Merge one part of all variants' decision tables into one row per sample.

        A sample is kept if any variant keeps it. A validation sample is kept even if all variants
        reject it, so that the validation set does not depend on their rules.
        """
        decisions = scan_files(storage, [record.path(part) for record in self.inputs])
        is_held_out = "false"
        # `held_out` has one table in the baseline's union, and none in the others.
        for record in self.held_out:
            validation = f"SELECT sample_id FROM {scan(storage, record)} WHERE role = 'validation'"
            is_held_out = f"sample_id IN ({validation})"

        with databases.borrow(storage) as con:
            return con.sql(f"""
                SELECT sample_id, if(is_kept, 'kept', status) AS status,
                    if(is_kept, NULL, reason) AS reason, []::VARCHAR[] AS failed_rules, topic,
                    is_kept::INTEGER AS repeats
                FROM (
                    SELECT sample_id, min(status) AS status, min(reason) AS reason,
                        min(topic) AS topic,
                        bool_or(status = 'kept' OR status = 'rejected' AND {is_held_out}) AS is_kept
                    FROM {decisions} GROUP BY sample_id
                )
            """).to_arrow_table()


def find_unions(name: str, variants: Sequence[Variant]) -> list[Union]:
    """Group the variants that can share documents, because only rules or later phases differ.

    ``name`` is the experiment's name. The baseline's group comes first.
    """
    unions: list[Union] = []
    for variant in variants:
        # `unfiltered` is the recipe without rules, tokenizing, packing and training.
        group = tuple(other for other in variants if other.unfiltered == variant.unfiltered)
        # Create each group only once, at its first member.
        if group[0] is variant:
            dataset = f"{name}-union-{variant.name}" if unions else f"{name}-union"
            recipe = build_recipe(variant.unfiltered | {"dataset": dataset})
            unions.append(Union(recipe, group))
    return unions


def select_documents(
    name: str, unions: Sequence[Union], *, yes: bool = False
) -> dict[str, VariantDocuments]:
    """Curate and tokenize the data of the experiment ``name``. Return each variant's documents.

    Each of the ``unions`` is a dataset with all samples that any of its variants keeps. It is
    curated once, and each variant then selects from it with its own decisions. ``yes`` is as
    for `run`.
    """
    baseline_recipe = unions[0].recipe
    storage = baseline_recipe.storage
    mixed_datasets: set[str] = set()
    for union in unions:
        for variant in union.variants:
            mixed_datasets.update(recipe.dataset for recipe, _ in variant.mixed)
    mixed_splits = tuple(load_split(storage, dataset) for dataset in sorted(mixed_datasets))

    curated = [
        _curate_union(name, union, baseline_recipe, mixed_splits, yes=yes) for union in unions
    ]
    held_out = load_existing(storage, Tables.HELD_OUT.of(baseline_recipe.dataset))

    # `_tokenize` appends each (documents, tokens) to this cache, and reuses their image codes.
    tokenized: list[TableRecord] = []
    selections = {}
    for union, (documents, decisions) in zip(unions, curated, strict=True):
        for variant in union.variants:
            # Variants with equal settings use the tokens and decisions of the first among them.
            same_tokenization = next(
                other
                for other in union.variants
                if other.recipe.tokenize == variant.recipe.tokenize
            )
            suffix = "" if same_tokenization is union.variants[0] else f"-{same_tokenization.name}"
            recipe = replace(same_tokenization.recipe, dataset=union.recipe.dataset + suffix)
            tokens, *noise_variants = _tokenize(recipe, documents, tokenized)

            same_rules = next(other for other in union.variants if other.rules == variant.rules)
            component = PackComponent(
                name,
                tokens,
                tuple(noise_variants),
                decisions[same_rules.name],
                held_out=(held_out,),
            )
            selections[variant.name] = VariantDocuments(variant, documents, component)
    return selections


def _curate_union(
    name: str, union: Union, first: Recipe, others: tuple[Split, ...], *, yes: bool
) -> tuple[TableRecord, dict[str, tuple[TableRecord, ...]]]:
    """Curate all samples that any variant keeps, and apply each variant's rules separately.

    Args:
        name: The experiment's name.
        union: The variants that share their documents.
        first: The recipe of the baseline's union, which chooses the held-out samples for all.
        others: The splits of the mixed-in datasets, which are searched for related samples.
        yes: Whether expensive results may be paid for again without confirmation.

    Returns:
        The union's document table, and the decision tables of each variant by its name.
    """
    storage = first.storage
    # Other variants select other samples, which is no loss.
    guard = Guard(replace(union.recipe, max_lost=1.0), yes=yes)
    # `curate` calls `update` for each of its tables, which fills these three collections.
    tables = guard.plan.records
    decisions: dict[str, tuple[Decision, TableRecord]] = {}
    searches: list[DuplicatesPhase] = []

    def update(storage: Storage, table: Table) -> TableRecord:
        """Compute one of `curate`'s tables, but replace its decisions by the variants' union."""
        if isinstance(table, DuplicatesPhase):
            searches.append(table)
            # Deduplicate all samples, ignoring the `gate` filter. Rejected samples can be held out
            # too, and then their copies must be found.
            table = replace(table, dataset=first.dataset, config=replace(table.config, gate=None))

        if isinstance(table, Decision):
            # Apply each variant's rules to the common scores.
            for variant in union.variants:
                decision = replace(
                    table, dataset=f"{name}-{variant.name}", config=variant.recipe.decide
                )
                decision = _with_own_duplicates(storage, decision, searches)
                decisions[variant.name] = decision, materialize(storage, decision)

            # Only the baseline's union chooses the validation samples, which all variants use.
            held_out: tuple[TableRecord, ...] = ()
            if union.recipe is first:
                split = Split(first.dataset, table.inputs, first.hold_out, first.hold_out_by)
                held_out_table = HeldOutTable.from_splits(
                    Tables.HELD_OUT.of(first.dataset), (split, *others)
                )
                held_out = (materialize(storage, held_out_table),)
            decided = tuple(record for _, record in decisions.values())
            table = UnionDecision(table.table, {"decide": Decide()}, decided, held_out)

        return guard(storage, table)

    documents = curate(union.recipe, update)

    # Rules on captions can only run now that the union has been captioned.
    records_by_variant: dict[str, tuple[TableRecord, ...]] = {}
    for variant in union.variants:
        decision, record = decisions[variant.name]
        records_by_variant[variant.name] = (record,)
        rules = variant.recipe.caption_rules
        if rules:
            captions = tables[Tables.CAPTIONS.of(union.recipe.dataset)]
            parts = tuple(replace(part, captions=captions, kept=record) for part in decision.parts)
            caption_decision = Decision(
                decision.dataset, parts, Decide(rules=rules), "caption_decisions"
            )
            records_by_variant[variant.name] = record, materialize(storage, caption_decision)
        else:
            # Hide the caption decisions that an earlier run may have left.
            records.hide_table(storage, Tables.CAPTION_DECISIONS.of(decision.dataset))
    return documents, records_by_variant


def _with_own_duplicates(
    storage: Storage, decision: Decision, searches: Sequence[DuplicatesPhase]
) -> Decision:
    """Rerun deduplication for a variant whose rules use it, and point its decision to the result.

    Each variant needs its own tables, because its rules affect which copy represents a group.
    """
    rules = decision.config.rules
    if not any(search.config.is_used_by(rule) for search in searches for rule in rules):
        return decision

    variant_searches = [
        replace(search, dataset=decision.dataset, rules=rules) for search in searches
    ]
    duplicates = tuple(materialize(storage, search) for search in variant_searches)
    parts = tuple(replace(part, duplicates=duplicates) for part in decision.parts)
    return replace(decision, parts=parts)


def _tokenize(
    recipe: Recipe, documents: TableRecord, tokenized: list[TableRecord]
) -> list[TableRecord]:
    """Tokenize documents, and return a token table for each noise variant.

    ``tokenized`` lists the token tables computed so far, and new tables are appended to it.
    Image codes are reused from its tables if they have the same tokenizer settings.
    """
    # This stores the tokenizer's calibration in the workspace, if it still needs one.
    calibrate_tokenizer(recipe, documents)
    phases = token_phases(recipe, documents)
    # `row_spec` is a hash of the settings with which a table's rows are computed.
    if all(tokens.row_spec != phases[0].row_spec for tokens in tokenized):
        tables = update_tokens(recipe, documents)  # This encodes once for all noise variants.
        tokenized.extend(tables)
        return tables

    tables = []
    for phase in phases:
        reusable = [known for known in tokenized if known.row_spec == phase.row_spec]
        # An earlier variant may have computed this very table.
        tokens = next((tokens for tokens in reusable if tokens.table == phase.table), None)
        if tokens is None:
            tokens = materialize(recipe.storage, with_known(recipe.storage, phase, *reusable))
            tokenized.append(tokens)
        tables.append(tokens)
    return tables
