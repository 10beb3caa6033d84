"""Curate and tokenize the union of the variants' samples once.

Each variant has its own decisions, ``decisions/<experiment>-<variant>``. Variants with equal
captions and documents share the dataset ``<experiment>-union``, which keeps what any of them keeps.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial

import pyarrow as pa

from nextscale.infra.schema import DECISIONS
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import scan, scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.decisions.decide import Decide, Decision
from nextscale.pipelines.decisions.duplicates.find import DuplicatesPhase
from nextscale.pipelines.engine.table import Table, load_existing, materialize
from nextscale.pipelines.engine.whole_table import DriverTable, WholeTable
from nextscale.pipelines.experiments.compare.variants import Variant
from nextscale.pipelines.phases.calibrate_tokenizer import calibrate_tokenizer
from nextscale.pipelines.phases.curate.inputs import KnownCodesInput
from nextscale.pipelines.phases.pack.held_out import HeldOutTable, Split, load_split
from nextscale.pipelines.phases.pack.spec import PackComponent
from nextscale.pipelines.phases.tokenize import token_phases
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.run import curate


@dataclass(frozen=True)
class Union:
    """Variants that share their documents, and the recipe of these documents."""

    recipe: Recipe
    variants: tuple[Variant, ...]


@dataclass(frozen=True)
class VariantDocuments:
    """The documents of a variant, without the held-out ones."""

    variant: Variant
    documents: TableRecord  # of its union
    component: PackComponent


@dataclass(frozen=True)
class UnionDecision(DriverTable):
    """Decisions that keep the samples of any of the ``inputs``, and those that are held out."""

    held_out: tuple[TableRecord, ...]  # empty if another union contains the held-out samples

    @cached_property
    def row_spec(self) -> str:
        return records.row_spec({})  # `spec` is only for the record of the run

    @cached_property
    def fingerprint(self) -> str:
        return records.fingerprint(self.row_spec, (*self.inputs, *self.held_out))

    def write(self, storage: Storage) -> TableRecord:
        writer = WholeTable(storage, self.table, self.fingerprint, DECISIONS, "sample_id")
        parts = tuple(
            writer.write(part.origin, partial(self._decide, storage, number))
            for number, part in enumerate(self.inputs[0].parts)
        )
        return TableRecord(self.table, self.fingerprint, self.row_spec, "sample_id", parts)

    def _decide(self, storage: Storage, part: int) -> pa.Table:
        decisions = scan_files(storage, [record.path(part) for record in self.inputs])
        is_held_out = "false"
        for record in self.held_out:
            validation = f"SELECT sample_id FROM {scan(storage, record)} WHERE role = 'validation'"
            is_held_out = f"sample_id IN ({validation})"
        with catalog.connect(storage, views=False) as con:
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
    """Group the variants by the settings of their documents, the baseline's first."""
    unions: list[Union] = []
    for variant in variants:
        equal = tuple(other for other in variants if other.unfiltered == variant.unfiltered)
        if equal[0] is variant:
            dataset = f"{name}-union-{variant.name}" if unions else f"{name}-union"
            unions.append(Union(build_recipe(variant.unfiltered | {"dataset": dataset}), equal))
    return unions


def select_documents(name: str, unions: Sequence[Union]) -> dict[str, VariantDocuments]:
    """Update all tables up to the tokens, and return the selection of each variant by its name."""
    first, storage = unions[0].recipe, unions[0].recipe.storage
    mixed = {recipe.dataset for union in unions for v in union.variants for recipe, _ in v.mixed}
    others = tuple(load_split(storage, dataset) for dataset in sorted(mixed))
    curated = [_curate_union(name, union, first, others) for union in unions]
    held_out = load_existing(storage, Tables.HELD_OUT.of(first.dataset))
    tokenized: list[tuple[TableRecord, TableRecord]] = []  # documents and their tokens
    selections = {}
    for union, (documents, decisions) in zip(unions, curated, strict=True):
        for variant in union.variants:
            owner = next(v for v in union.variants if v.recipe.tokenize == variant.recipe.tokenize)
            suffix = "" if owner is union.variants[0] else f"-{owner.name}"
            recipe = replace(owner.recipe, dataset=union.recipe.dataset + suffix)
            tokens, *noise_variants = _tokenize(recipe, documents, tokenized)
            same_rules = next(v for v in union.variants if v.rules == variant.rules)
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
    name: str, union: Union, first: Recipe, others: tuple[Split, ...]
) -> tuple[TableRecord, dict[str, tuple[TableRecord, ...]]]:
    """Return the documents of a union, and the decisions of each of its variants.

    The ``first`` union holds samples out, and finds their relatives in the datasets ``others``.
    """
    storage, tables = first.storage, dict[str, TableRecord]()
    decisions: dict[str, tuple[Decision, TableRecord]] = {}
    searches: list[DuplicatesPhase] = []

    def update(storage: Storage, table: Table) -> TableRecord:
        if isinstance(table, DuplicatesPhase):
            searches.append(table)
            # Without a gate, because rejected samples are held out, too, and must have no copies.
            table = replace(table, dataset=first.dataset, config=replace(table.config, gate=None))
        if isinstance(table, Decision):
            for variant in union.variants:
                own = replace(table, dataset=f"{name}-{variant.name}", config=variant.recipe.decide)
                own = _with_own_duplicates(storage, own, searches)
                decisions[variant.name] = own, materialize(storage, own)
            held_out: tuple[TableRecord, ...] = ()
            if union.recipe is first:
                split = Split(first.dataset, table.inputs, first.hold_out, first.hold_out_by)
                chosen = HeldOutTable.from_splits(
                    Tables.HELD_OUT.of(first.dataset), (split, *others)
                )
                held_out = (materialize(storage, chosen),)
            decided = tuple(record for _, record in decisions.values())
            table = UnionDecision(table.table, {"decide": Decide()}, decided, held_out)
        tables[table.table] = materialize(storage, table)
        return tables[table.table]

    documents = curate(union.recipe, update)
    of_variants: dict[str, tuple[TableRecord, ...]] = {}
    for variant in union.variants:
        decision, record = decisions[variant.name]
        of_variants[variant.name] = (record,)
        if rules := variant.recipe.caption_rules:
            captions = tables[Tables.CAPTIONS.of(union.recipe.dataset)]
            parts = tuple(replace(part, captions=captions, kept=record) for part in decision.parts)
            second = Decision(decision.dataset, parts, Decide(rules=rules), "caption_decisions")
            of_variants[variant.name] = record, materialize(storage, second)
        else:
            records.hide_table(storage, Tables.CAPTION_DECISIONS.of(decision.dataset))
    return documents, of_variants


def _with_own_duplicates(
    storage: Storage, decision: Decision, searches: Sequence[DuplicatesPhase]
) -> Decision:
    """Return a variant's decision with the representatives that its rules prefer."""
    rules = decision.config.rules
    if not any(search.config.is_used_by(rule) for search in searches for rule in rules):
        return decision
    own = (replace(search, dataset=decision.dataset, rules=rules) for search in searches)
    duplicates = tuple(materialize(storage, search) for search in own)
    return replace(decision, parts=tuple(replace(p, duplicates=duplicates) for p in decision.parts))


def _tokenize(
    recipe: Recipe, documents: TableRecord, tokenized: list[tuple[TableRecord, TableRecord]]
) -> list[TableRecord]:
    """Return the tokens and their noise variants, and add them to ``tokenized``."""
    calibrate_tokenizer(recipe, documents)
    tables = []
    for phase in token_phases(recipe, documents):
        equal = tuple(pair for pair in tokenized if pair[1].row_spec == phase.row_spec)
        tokens = next((tokens for _, tokens in equal if tokens.table == phase.table), None)
        if tokens is None:
            reusing = replace(phase, input=KnownCodesInput(documents, equal))
            tokens = materialize(recipe.storage, reusing)
            tokenized.append((documents, tokens))
        tables.append(tokens)
    return tables
