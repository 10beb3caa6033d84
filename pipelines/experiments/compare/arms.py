"""The arms of an experiment: the variants, and random subsets to compare them with."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

import duckdb

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import uniform_sql
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.packing.cost import Coefficients
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.experiments.compare.union import VariantDocuments
from nextscale.pipelines.phases.pack.held_out import validation_packs
from nextscale.pipelines.phases.pack.mixture import load_component
from nextscale.pipelines.phases.pack.noise_variants import check_metadata
from nextscale.pipelines.phases.pack.selection import count_repeats, scan_documents
from nextscale.pipelines.phases.pack.spec import PackComponent, Subset
from nextscale.pipelines.phases.pack.write_packs import PackTable
from nextscale.pipelines.recipes.experiment import Experiment
from nextscale.pipelines.recipes.mixture import MixtureComponent

# A training has one rank, so no other waits for it. With this cost, steps have equal tokens.
_TOKENS = Coefficients(1.0, 0.0, 0.0, unit="token")
_MAX_EPOCHS = 1 << 20
_FIRST_SUBSET_SEED = 9_000  # unlike the seeds of other random choices of samples


@dataclass(frozen=True)
class Arm:
    """Data and settings that are trained once with each seed."""

    name: str
    selection: VariantDocuments
    num_documents: int
    references: tuple[str, ...] = ()  # the arms that it is compared with
    subsets: tuple[Subset, ...] = ()  # of the selection, by seed; only for a random subset


def make_arms(experiment: Experiment, selections: Sequence[VariantDocuments]) -> list[Arm]:
    """Return the arms, the baseline first. Raises ConfigError if a variant keeps nothing."""
    baseline, arms, controls = selections[0], list[Arm](), dict[int, Arm]()
    storage = baseline.variant.recipe.storage
    with catalog.connect(storage, views=False) as con:
        for number, selection in enumerate(selections):
            name, table = selection.variant.name, select_table(con, storage, selection, number)
            [(count,)] = con.execute(f"SELECT count(*) FROM {table}").fetchall()
            if not count:
                dataset = f"{experiment.name}-{name} -w {storage.root}"
                raise ConfigError(
                    f"variant `{name}` keeps no document: `nextscale stats {dataset}` shows why"
                )
            references = [arm.name for arm in arms[:1]]
            if selection.variant.rules != baseline.variant.rules and count < arms[0].num_documents:
                subsets = tuple(_subset(con, count, seed) for seed in range(experiment.seeds))
                controls[count] = Arm(f"random-{count}", baseline, count, subsets=subsets)
                references.append(controls[count].name)
            arms.append(Arm(name, selection, count, tuple(references)))
    return [*arms, *controls.values()]


def select_table(
    con: duckdb.DuckDBPyConnection, storage: Storage, selection: VariantDocuments, number: int
) -> str:
    """Create the table ``selected_<number>`` (doc_id, first sample_id), and return its name."""
    count_repeats(con, storage, selection.component, number)
    documents = scan_documents(storage, selection.component, "doc_id, sample_ids[1] AS sample_id")
    con.execute(f"""
        CREATE TABLE selected_{number} AS SELECT doc_id, sample_id FROM ({documents})
        ANTI JOIN (FROM repeats_{number} WHERE repeats = 0) USING (part, token_row)
    """)
    return f"selected_{number}"


def _subset(con: duckdb.DuckDBPyConnection, size: int, seed: int) -> Subset:
    """Return a random subset with this number of the baseline's documents."""
    seed += _FIRST_SUBSET_SEED
    [(limit,)] = con.execute(
        f"SELECT {uniform_sql('sample_id', seed)} FROM selected_0 ORDER BY 1 LIMIT 1 OFFSET {size}"
    ).fetchall()
    return Subset(seed, limit)


def write_packs(experiment: Experiment, arm: Arm, seed: int) -> TableRecord:
    """Pack the experiment's number of tokens, with as many epochs as this needs."""
    packs, storage = _pack_table(arm, seed), arm.selection.variant.recipe.storage
    packs = replace(packs, num_tokens=experiment.tokens)
    # Variants that only change the model have the same packs.
    return materialize(storage, replace(packs, name=f"{experiment.name}-{packs.row_spec[:8]}"))


def write_validation_packs(baseline: Arm, dataset: str) -> TableRecord:
    """Pack the held-out documents with the baseline's captions and codes."""
    recipe = replace(baseline.selection.variant.recipe, dataset=dataset)
    packs = replace(_pack_table(baseline, 0), components=(baseline.selection.component,))
    return materialize(recipe.storage, validation_packs(recipe.validation_name, packs))


def _pack_table(arm: Arm, seed: int) -> PackTable:
    variant, own = arm.selection.variant, arm.selection.component
    recipe, others = variant.recipe, list[PackComponent]()
    assert recipe.pack is not None
    assert recipe.tokenize is not None
    for other, share in variant.mixed:
        entry = MixtureComponent(
            name=other.dataset, tokens=other.tokens_name, share=share, max_epochs=_MAX_EPOCHS
        )
        loaded = load_component(recipe.storage, entry, other.tokens_name, other.dataset)
        others.append(replace(loaded, held_out=own.held_out))
        check_metadata(recipe.storage, others[-1].tokens, own.tokens)
    share = 1 - sum(other.share for other in others)
    subset = arm.subsets[seed] if arm.subsets else None
    own = replace(own, share=share, max_epochs=_MAX_EPOCHS, subset=subset)
    packing = replace(recipe.pack.packing, seed=recipe.pack.packing.seed + seed)
    slicing = replace(recipe.pack, packing=packing).slicing
    tokenizer = recipe.tokenizer
    return PackTable("", (own, *others), packing, _TOKENS, slicing, tokenizer=tokenizer)
