"""The packs of a mixture, from the stored tokens of its components (see `pipelines.mix`)."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import combinations

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.packing.cost_model import cost_coefficients
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.phases.curate.inputs import DocumentInput
from nextscale.pipelines.phases.pack.held_out import HeldOutTable, load_split, validation_packs
from nextscale.pipelines.phases.pack.noise_variants import (
    check_metadata,
    has_images,
    noise_variant_table,
    vocabulary_of,
)
from nextscale.pipelines.phases.pack.selection import has_documents
from nextscale.pipelines.phases.pack.spec import PackComponent
from nextscale.pipelines.phases.pack.write_packs import PackTable
from nextscale.pipelines.recipes.mixture import Mixture, MixtureComponent
from nextscale.tokenize_offline.protocol import VisualTokenizer
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale


def check_names(mixture: Mixture, datasets: Mapping[str, str]) -> None:
    """Raise ConfigError if the packs would replace others, or components have equal documents.

    ``datasets`` contains the dataset of each component.
    """
    if load_record(mixture.storage, Tables.TOKENS.of(mixture.name)) is not None:
        raise ConfigError(
            f"name {mixture.name} is the name of a tokens table, whose packs the mixture would "
            "replace: choose another name"
        )
    if mixture.name.endswith("-validation"):
        raise ConfigError(f"name {mixture.name} is that of validation packs: choose another name")
    for first, second in combinations(mixture.components, 2):
        has_common_task = not (first.tasks and second.tasks) or set(first.tasks) & set(second.tasks)
        if datasets[first.name] == datasets[second.name] and has_common_task:
            raise ConfigError(
                f"components {first.name} and {second.name} both contain documents of "
                f"{datasets[first.name]}: set `tasks` so that they do not have a task in common"
            )


def dataset_of(storage: Storage, tokens: str) -> str:
    """Return the dataset of a tokens table. Raises ConfigError if the table does not exist."""
    inputs = load_existing(storage, Tables.TOKENS.of(tokens)).inputs
    # The name of the table is not always `<dataset>-<level>`, as for chats.
    datasets = (parse_table(name).name for name in inputs if Tables.DOCUMENTS.includes(name))
    return next(datasets, tokens.rpartition("-")[0])


def load_component(
    storage: Storage, component: MixtureComponent, tokens: str, dataset: str
) -> PackComponent:
    """Return a component with stored tables. Raises ConfigError for missing or outdated tokens."""
    variants = range(component.noise_variants)
    tables = [load_existing(storage, noise_variant_table(tokens, n)) for n in variants]
    documents = load_record(storage, Tables.DOCUMENTS.of(dataset))
    for table in tables:
        if documents is not None and not _is_computed_from(table, documents):
            raise ConfigError(
                f"component {component.name}: {documents.table} has changed since {table.table} "
                "was computed, or has another level now. Name its `recipe` instead of `tokens`, or "
                "run `nextscale run --until tokenize`"
            )
    decisions = (load_record(storage, f"{k}/{dataset}") for k in ("decisions", "caption_decisions"))
    return PackComponent(
        component.name,
        tables[0],
        tuple(tables[1:]),
        tuple(record for record in decisions if record is not None),
        tasks=component.tasks,
        share=component.share,
        max_epochs=component.max_epochs,
    )


def _is_computed_from(tokens: TableRecord, documents: TableRecord) -> bool:
    inputs = map(DocumentInput(documents).part, range(len(documents.parts)))
    expected = [part.fingerprint(tokens.row_spec) for part in inputs]
    return expected == [part.fingerprint for part in tokens.parts]


def held_out_of(mixture: Mixture, datasets: Sequence[str]) -> HeldOutTable | None:
    """Return the held-out samples of all datasets with their relatives in all of them, if any."""
    storage = mixture.storage
    own = {name: load_record(storage, Tables.HELD_OUT.of(name)) for name in datasets}
    if not any(own.values()):
        return None
    splits = (
        load_split(storage, name, **(record.metadata["splits"][0] if record else {}))
        for name, record in own.items()
    )
    return HeldOutTable.from_splits(mixture.held_out_table, tuple(splits))


def mixture_table(
    mixture: Mixture, components: Sequence[PackComponent], tokenizer: VisualTokenizer | None = None
) -> PackTable:
    """Return the training packs. Raises ConfigError if the tokens of components do not match.

    ``tokenizer`` is that of the recipes, whose codebook is stored with the packs.
    """
    storage, tables = mixture.storage, [component.tokens for component in components]
    leading = _first_with_images(storage, components) or 0
    for table in tables:
        check_metadata(storage, table, tables[leading])
    code_rows = vocabulary_of(tables[leading]).code_rows
    return PackTable(
        mixture.name,
        tuple(components),
        mixture.packing,
        cost_coefficients(mixture.cost_model, code_rows, mixture.checkpointing),
        mixture.slicing,
        mixture.num_tokens,
        leading,
        mixture.tokenizer or tokenizer or Nextscale(),
    )


def validation_table(storage: Storage, training: PackTable) -> PackTable | None:
    """Return the validation packs of the components that have held-out documents.

    Returns None without such documents, and if a mixture with images only holds out texts.
    """
    packs = validation_packs(f"{training.name}-validation", training)
    components = tuple(
        component
        for component in packs.components
        if component.held_out and has_documents(storage, component, packs.packing.token_cap)
    )
    leading = _first_with_images(storage, components)
    # Tables of texts may have another visual tokenizer, which trainers would reject.
    lacks_images = leading is None and _first_with_images(storage, packs.components) is not None
    if not components or lacks_images:
        return None
    return replace(packs, components=components, leading=leading or 0)


def _first_with_images(storage: Storage, components: Sequence[PackComponent]) -> int | None:
    return next((i for i, c in enumerate(components) if has_images(storage, c.tokens)), None)
