"""Describe the packs of a mixture, given the stored tokens of its components."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import combinations
from types import MappingProxyType

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import VALIDATION_SUFFIX, Tables, noise_variant_table, parse_table
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.packing.cost_model import cost_coefficients
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.mixtures.exclusions import resolve_exclusions
from nextscale.pipelines.mixtures.recipe import Mixture, MixtureComponent
from nextscale.pipelines.stages.extract_codes.document_inputs import DocumentInput
from nextscale.pipelines.stages.hold_out.hold_out import HeldOutTable, load_split
from nextscale.pipelines.stages.pack.noise_variants import check_metadata, has_images, vocabulary_of
from nextscale.pipelines.stages.pack.pack import validation_packs
from nextscale.pipelines.stages.pack.prefixes import identify_prefix
from nextscale.pipelines.stages.pack.selection import has_documents
from nextscale.pipelines.stages.pack.spec import PackComponent
from nextscale.pipelines.stages.pack.used_documents import with_duplicates
from nextscale.pipelines.stages.pack.write_packs import PackTable
from nextscale.tokenize_offline.protocol import VisualTokenizer
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale


def check_names(mixture: Mixture, tokens: Mapping[str, str]) -> None:
    """Raise ConfigError if the mixture would overwrite other packs, or its components overlap.

    ``tokens`` maps each component's name to its dataset and level, as in ``photos-256``.
    """
    if load_record(mixture.storage, Tables.TOKENS.of(mixture.name)) is not None:
        raise ConfigError(
            f"name {mixture.name} is the name of a tokens table, whose packs the mixture would "
            "replace: choose another name"
        )
    for component in mixture.components:
        if f"{mixture.name}-{component.name}" in tokens.values():
            raise ConfigError(
                f"{mixture.name}-{component.name} also names tokens: rename the component"
            )
    if mixture.name.endswith("-validation"):
        raise ConfigError(
            f"name {mixture.name} is reserved for validation packs: choose another name"
        )

    for first, second in combinations(mixture.components, 2):
        takes_all_tasks = not first.tasks or not second.tasks
        has_common_task = takes_all_tasks or bool(set(first.tasks) & set(second.tasks))
        if tokens[first.name] == tokens[second.name] and has_common_task:
            raise ConfigError(
                f"components {first.name} and {second.name} both contain documents of "
                f"{tokens[first.name]}: set `tasks` so that they do not have a task in common"
            )


def dataset_of(storage: Storage, tokens: str) -> str:
    """Return the dataset of a tokens table. Raises ConfigError if the table does not exist."""
    inputs = load_existing(storage, Tables.TOKENS.of(tokens)).inputs
    # Prefer the input's name, because not all tokens are named `<dataset>-<level>`, such as chats.
    for name in inputs:
        if Tables.DOCUMENTS.includes(name):
            return parse_table(name).name
    return tokens.rpartition("-")[0]


def load_component(
    storage: Storage,
    component: MixtureComponent,
    tokens: str,
    dataset: str,
    documents: TableRecord | None = None,
    known: Mapping[str, TableRecord] = MappingProxyType({}),
) -> PackComponent:
    """Load the records of the tokens and decisions that one component of a mixture packs.

    Args:
        storage: The workspace.
        component: The component's settings in the mixture.
        tokens: The name of its tokens table.
        dataset: The name of its dataset.
        documents: The documents of the tokens. Default: the latest ones of the dataset.
        known: Tables of tokens to use instead of their latest versions.

    Raises:
        ConfigError: The tokens are missing, or their documents have changed.
    """
    names = (noise_variant_table(tokens, variant) for variant in range(component.noise_variants))
    tables = [known.get(name) or load_existing(storage, name) for name in names]
    documents = documents or load_record(storage, Tables.DOCUMENTS.of(dataset))
    if component.tokens and documents is not None and documents.row_filter.only_needed:
        raise ConfigError(
            f"component {component.name}: {documents.table} only has what other mixtures need. "
            "Name its `recipe` instead of `tokens`, or run `nextscale run --until tokenize`"
        )
    for table in tables:
        if documents is not None and not _is_computed_from(table, documents):
            raise ConfigError(
                f"component {component.name}: {documents.table} has changed since {table.table} "
                "was computed, or has another resolution now. Name its `recipe` instead of "
                "`tokens`, or run `nextscale run --until tokenize`"
            )

    decisions = (
        load_record(storage, f"{kind}/{dataset}") for kind in ("decisions", "caption_decisions")
    )
    return PackComponent(
        name=component.name,
        tokens=tables[0],
        noise_variants=tuple(tables[1:]),
        decisions=tuple(record for record in decisions if record is not None),
        tasks=component.tasks,
        share=component.share,
        max_epochs=component.max_epochs,
    )


def _is_computed_from(tokens: TableRecord, documents: TableRecord) -> bool:
    """Return whether the tokens are up to date with this version of the documents."""
    document_input = DocumentInput(documents)
    inputs = (document_input.part(number) for number in range(len(documents.parts)))
    expected = [part.fingerprint(tokens.row_spec) for part in inputs]
    return expected == [part.fingerprint for part in tokens.parts]


def held_out_of(mixture: Mixture, datasets: Sequence[str]) -> HeldOutTable | None:
    """Describe the held-out table of a mixture, or return None if no dataset holds samples out.

    The table covers all datasets together, so that a copy of one dataset's validation sample is
    also removed from the others.
    """
    storage = mixture.storage
    held_out_by_dataset = {
        name: load_record(storage, Tables.HELD_OUT.of(name)) for name in datasets
    }
    if not any(held_out_by_dataset.values()):
        return None

    splits = []
    for name, record in held_out_by_dataset.items():
        # A dataset's own table has exactly one split. Without a table, its fraction is 0.
        settings = record.metadata["splits"][0] if record else {}
        splits.append(load_split(storage, name, **settings))
    return HeldOutTable.from_splits(mixture.held_out_table, tuple(splits))


def mixture_table(
    mixture: Mixture, components: Sequence[PackComponent], tokenizer: VisualTokenizer | None = None
) -> PackTable:
    """Describe the training packs of a mixture.

    Args:
        mixture: The settings of the mixture.
        components: Its components, from `load_component`.
        tokenizer: The recipes' visual tokenizer, whose codebook is stored with the packs. The
            mixture's own ``tokenizer`` takes precedence.

    Raises:
        ConfigError: The components have different tokenizers or vocabularies.
    """
    storage = mixture.storage
    tables = [component.tokens for component in components]
    # The leading component determines the visual tokenizer and the level of the packs.
    leading = _leading_component(storage, components) or 0
    for table in tables:
        check_metadata(storage, table, tables[leading])

    if mixture.exclude:
        components = [with_duplicates(storage, component) for component in components]
    vocabulary = vocabulary_of(tables[leading])
    return PackTable(
        name=mixture.name,
        components=tuple(identify_prefix(storage, component) for component in components),
        packing=mixture.packing,
        coefficients=cost_coefficients(mixture.cost_model, vocabulary, mixture.checkpointing),
        slicing=mixture.slicing,
        num_tokens=mixture.num_tokens,
        exclude=resolve_exclusions(storage, mixture.exclude),
        leading=leading,
        tokenizer=mixture.tokenizer or tokenizer or Nextscale(),
    )


def validation_table(storage: Storage, training: PackTable) -> PackTable | None:
    """Describe a mixture's validation packs, from the components that have held-out documents.

    Returns None if there are no such documents, or if a mixture with images only holds out texts.
    """
    packs = validation_packs(training.name + VALIDATION_SUFFIX, training)
    components = tuple(
        identify_prefix(storage, component)
        for component in packs.components
        if component.held_out and has_documents(storage, component, packs.packing.token_cap)
    )

    # The leading component determines the visual tokenizer. None means only texts.
    leading = _leading_component(storage, components)
    # A text-only table may name a different visual tokenizer, which the trainer would reject.
    lacks_images = leading is None and _leading_component(storage, packs.components) is not None
    if not components or lacks_images:
        return None
    return replace(packs, components=components, leading=leading or 0)


def _leading_component(storage: Storage, components: Sequence[PackComponent]) -> int | None:
    """Return the index of the component with the largest images, or None if all are text-only."""
    levels = [component.tokens.metadata["level"] for component in components]
    # `has_images` reads all parts of a table of texts, so the search stops at the first match.
    for index in sorted(range(len(components)), key=levels.__getitem__, reverse=True):
        if has_images(storage, components[index].tokens):
            return index
    return None
