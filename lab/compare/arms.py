"""Define and pack the *arms* of an experiment: its variants, and their random controls.

A variant that filters out data changes both the quality and the amount of the data. To separate
the two effects, it is also compared with an equally large random subset of the baseline.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

import duckdb

from nextscale.infra.draws import Purpose, uniform_sql
from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import databases
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.lab.compare.experiment import Experiment
from nextscale.lab.compare.union import VariantDocuments
from nextscale.packing.cost import Coefficients
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.mixtures.recipe import MixtureComponent
from nextscale.pipelines.mixtures.tables import load_component
from nextscale.pipelines.stages.pack.noise_variants import check_metadata
from nextscale.pipelines.stages.pack.pack import validation_packs
from nextscale.pipelines.stages.pack.selection import create_repeats_table, scan_documents
from nextscale.pipelines.stages.pack.spec import PackComponent, Subset
from nextscale.pipelines.stages.pack.write_packs import PackTable

# Each training has a single rank, so compute need not be balanced. A cost of 1 per token gives all
# steps the same number of tokens instead.
_TOKENS = Coefficients(1.0, 0.0, 0.0, unit="token")
_MAX_EPOCHS = 1 << 20  # In effect, the data may be repeated without limit.
_FIRST_SUBSET_SEED = 9_000  # The offset keeps subsets independent of other random sample choices.


@dataclass(frozen=True)
class Arm:
    """Data and settings that are trained once with each seed."""

    name: str
    selection: VariantDocuments
    num_documents: int
    references: tuple[str, ...] = ()  # The names of the arms that it is compared with.
    subsets: tuple[Subset, ...] = ()  # A random control has a subset of `selection` for each seed.


def make_arms(experiment: Experiment, selections: Sequence[VariantDocuments]) -> list[Arm]:
    """Return the arms (the setups to train): one for each variant, and then the random controls.

    The first selection is the baseline, with which all other variants are compared. A variant whose
    rules keep fewer documents also gets a control: a random subset of the baseline of equal size.

    Raises:
        ConfigError: If a variant keeps no documents.
    """
    baseline = selections[0]
    arms: list[Arm] = []
    controls: dict[int, Arm] = {}  # Variants with equal document counts share a control.
    storage = baseline.variant.recipe.storage
    with databases.borrow(storage) as con:
        for number, selection in enumerate(selections):
            name = selection.variant.name
            table = create_selection_table(con, storage, selection, number)
            [(count,)] = con.execute(f"SELECT count(*) FROM {table}").fetchall()
            if not count:
                dataset = f"{experiment.name}-{name} -w {storage.root}"
                raise ConfigError(
                    f"variant `{name}` keeps no document: `nextscale stats {dataset}` shows why"
                )

            compared_with = [arms[0].name] if arms else []
            if selection.variant.rules != baseline.variant.rules and count < arms[0].num_documents:
                subsets = tuple(
                    _random_subset(con, count, seed) for seed in range(experiment.seeds)
                )
                controls[count] = Arm(f"random-{count}", baseline, count, subsets=subsets)
                compared_with.append(controls[count].name)
            arms.append(Arm(name, selection, count, tuple(compared_with)))
    return [*arms, *controls.values()]


def create_selection_table(
    con: duckdb.DuckDBPyConnection, storage: Storage, selection: VariantDocuments, number: int
) -> str:
    """Create a DuckDB table with the documents that a variant trains on, and return its name.

    Args:
        con: The connection in which the table is created.
        storage: The workspace.
        selection: The variant's documents and decisions.
        number: A unique number for the table ``selected_<number>``, whose columns are ``doc_id``
            and the document's first ``sample_id``.
    """
    # This creates the table `repeats_<number>`, in which unused documents have 0 repeats.
    create_repeats_table(con, storage, selection.component, number)
    documents = scan_documents(storage, selection.component, "doc_id, sample_ids[1] AS sample_id")
    con.execute(f"""
        CREATE TABLE selected_{number} AS SELECT doc_id, sample_id FROM ({documents})
        ANTI JOIN (FROM repeats_{number} WHERE repeats = 0) USING (part, token_row)
    """)
    return f"selected_{number}"


def _random_subset(con: duckdb.DuckDBPyConnection, size: int, seed: int) -> Subset:
    """Return a random subset of ``size`` documents from the baseline's table ``selected_0``.

    The subset is described by a seed and a limit: it has the documents whose seeded hash of the
    sample id is below the limit. The limit is the hash that follows the ``size`` smallest ones.
    """
    seed += _FIRST_SUBSET_SEED
    [(limit,)] = con.execute(
        f"SELECT {uniform_sql(Purpose.RANDOM_ARM, 'sample_id', seed)} FROM selected_0 "
        f"ORDER BY 1 LIMIT 1 OFFSET {size}"
    ).fetchall()
    return Subset(seed, limit)


def write_packs(experiment: Experiment, arm: Arm, seed: int) -> TableRecord:
    """Write the training packs of an arm (a variant or a random control) for one seed.

    Its documents are repeated until they reach the experiment's token budget.
    """
    storage = arm.selection.variant.recipe.storage
    packs = replace(_pack_table(arm, seed), num_tokens=experiment.tokens)
    # The name is a hash of the settings, so variants that only change the model share their packs.
    name = f"{experiment.name}-{packs.row_spec[:8]}"
    return materialize(storage, replace(packs, name=name))


def write_validation_packs(baseline: Arm, dataset: str) -> TableRecord:
    """Pack the held-out documents with the baseline's captions and codes."""
    recipe = replace(baseline.selection.variant.recipe, dataset=dataset)
    packs = replace(_pack_table(baseline, seed=0), components=(baseline.selection.component,))
    return materialize(recipe.storage, validation_packs(recipe.validation_name, packs))


def _pack_table(arm: Arm, seed: int) -> PackTable:
    """Define an arm's packs for one seed: its own documents, mixed with the datasets in ``mix``.

    An arm is a recipe variant, or a random control that uses a different subset of the baseline for
    each seed. The caller sets the table's name and token budget.
    """
    variant = arm.selection.variant
    recipe = variant.recipe
    main = arm.selection.component
    assert recipe.pack is not None
    assert recipe.tokenize is not None

    mixed_in: list[PackComponent] = []
    for other, fraction in variant.mixed:
        entry = MixtureComponent(
            name=other.dataset, tokens=other.tokens_name, share=fraction, max_epochs=_MAX_EPOCHS
        )
        component = load_component(recipe.storage, entry, other.tokens_name, other.dataset)
        # This raises ConfigError if the two token tables cannot be packed together.
        check_metadata(recipe.storage, component.tokens, main.tokens)
        mixed_in.append(replace(component, held_out=main.held_out))

    main_fraction = 1 - sum(other.share for other in mixed_in)
    subset = arm.subsets[seed] if arm.subsets else None
    main = replace(main, share=main_fraction, max_epochs=_MAX_EPOCHS, subset=subset)

    packing = replace(recipe.pack.packing, seed=recipe.pack.packing.seed + seed)
    slicing = replace(recipe.pack, packing=packing).slicing
    # The cost model `_TOKENS` balances the packs by their numbers of tokens.
    return PackTable("", (main, *mixed_in), packing, _TOKENS, slicing, tokenizer=recipe.tokenizer)
