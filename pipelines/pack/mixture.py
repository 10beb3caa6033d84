"""Pack several datasets together, in shares of tokens: ``nextscale mix RECIPE``.

    nextscale mix mixture_pretrain_512 num_tokens=10_000_000_000

The recipe is a `pipelines.recipes.mixture.Mixture`. The mixtures of the paper (Table 2) are in
recipes/built_in/mixture_*.yaml.
"""

import argparse
from collections.abc import Iterator, Sequence
from itertools import combinations
from typing import Any

from nextscale.infra import config
from nextscale.infra.cluster import session
from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten, leases
from nextscale.infra.tables.accounting import Account, charge_to
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.packing.cost_model import cost_coefficients
from nextscale.pipelines.arguments import add_recipe, add_session
from nextscale.pipelines.engine.table import load_existing, materialize
from nextscale.pipelines.pack.noise_variants import (
    check_metadata,
    has_images,
    noise_variant_table,
    vocabulary_of,
)
from nextscale.pipelines.pack.spec import PackComponent
from nextscale.pipelines.pack.write_packs import PackTable
from nextscale.pipelines.recipes.built_in import recipe_path
from nextscale.pipelines.recipes.mixture import Mixture, MixtureComponent


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_recipe(parser)
    add_session(parser)


def run_command(args: argparse.Namespace) -> None:
    pack_mixture(args.recipe, args.overrides, args.ray, args.num_cpus)


def pack_mixture(
    name: str,
    overrides: Sequence[str] = (),
    ray_address: str | None = None,
    num_cpus: int | None = None,
) -> TableRecord:
    """Write the packs of a mixture and print a summary. Raises ConfigError before any work."""
    mixture = config.load(Mixture, recipe_path(name), overrides)
    with leases.use_workspace(mixture.storage):
        forgotten.require_finished(mixture.storage)
        packs = mixture_table(mixture)
        with charge_to(Account(name, mixture.name)), session(ray_address, num_cpus):
            record = materialize(mixture.storage, packs)
        catalog.write_catalog(mixture.storage)
    metadata = record.metadata
    rejected = ", ".join(f"{n:,} {reason}" for reason, n in metadata["rejected"].items())
    for line in format_components(metadata["components"]):
        print(line)
    print(f"packs     {metadata['num_packs']:,} in {mixture.storage.path(packs.folder)}")
    print(f"captions  {metadata['dropped_captions']:,} dropped")
    print(f"documents {metadata['cut']:,} cut at images, rejected: {rejected or 'none'}")
    return record


def mixture_table(mixture: Mixture) -> PackTable:
    """Return the packs of a mixture. Raises ConfigError if tables are missing or do not match."""
    storage = mixture.storage
    if load_record(storage, f"tokens/{mixture.name}") is not None:
        raise ConfigError(
            f"name {mixture.name} is the name of a tokens table, whose packs the mixture would "
            "replace: choose another name"
        )
    _check_overlap(mixture.components)
    # Datasets may share samples, so that all components leave out those of all datasets.
    names = sorted({f"held_out/{_dataset(component)}" for component in mixture.components})
    held_out = tuple(record for name in names if (record := load_record(storage, name)))
    components = tuple(load_component(storage, c, held_out) for c in mixture.components)
    tables = [component.tokens for component in components]
    leading = 0
    if any(table.metadata != tables[0].metadata for table in tables):
        leading = next((i for i, table in enumerate(tables) if has_images(storage, table)), 0)
        for table in tables:
            check_metadata(storage, table, tables[leading])
    code_rows = vocabulary_of(tables[leading]).code_rows
    return PackTable(
        mixture.name,
        components,
        mixture.packing,
        cost_coefficients(mixture.cost_model, code_rows, mixture.checkpointing),
        mixture.slicing,
        mixture.num_tokens,
        leading,
        mixture.tokenizer,
    )


def format_components(components: Sequence[dict[str, Any]]) -> Iterator[str]:
    """Yield the ``components`` of a record's metadata as the lines of a table."""
    width = max(len("component"), *(len(component["name"]) for component in components))
    yield (
        f"{'component':<{width}} {'tokens':>17} {'share':>8} {'quota':>8} {'max. dev.':>9} "
        f"{'epochs':>8} {'unused documents':>17}"
    )
    for component in components:
        yield (
            f"{component['name']:<{width}} {component['num_tokens']:>17,} "
            f"{component['share']:>8.2%} {component['quota']:>8.2%} {component['deviation']:>9.2%} "
            f"{component['epochs']:>8.2f} {component['left_out_documents']:>17,}"
        )


def _check_overlap(components: Sequence[MixtureComponent]) -> None:
    """Raise ConfigError if two components contain the same documents."""
    for first, second in combinations(components, 2):
        has_common_task = not (first.tasks and second.tasks) or set(first.tasks) & set(second.tasks)
        if has_common_task and _dataset(first) == _dataset(second):
            raise ConfigError(
                f"components {first.name} and {second.name} both contain documents of "
                f"{_dataset(first)}: set `tasks` so that they do not have a task in common"
            )


def _dataset(component: MixtureComponent) -> str:
    name, _ = catalog.tokens_name(component.tokens)
    return name.rpartition("-")[0]  # without the level


def load_component(
    storage: Storage, component: MixtureComponent, held_out: tuple[TableRecord, ...]
) -> PackComponent:
    """Return a component with its stored tables. Raises ConfigError if its tokens are missing."""
    variants = range(component.noise_variants)
    tables = [load_existing(storage, noise_variant_table(component.tokens, n)) for n in variants]
    decisions = (
        load_record(storage, f"{kind}/{_dataset(component)}")
        for kind in ("decisions", "caption_decisions")
    )
    return PackComponent(
        component.name,
        tables[0],
        tuple(tables[1:]),
        tuple(record for record in decisions if record is not None),
        tasks=component.tasks,
        share=component.share,
        max_epochs=component.max_epochs,
        held_out=held_out,
    )
