"""``nextscale forget``: remove samples on request from all files of a workspace.

First, salted hashes of their ids are stored, so that no run adds the samples again. Then, their
rows are removed from the tables, and their documents from the packs. An interrupted removal
resumes when the command runs again. No other sample is computed again.
"""

import argparse
import logging
from collections.abc import Iterator
from pathlib import Path

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten, leases
from nextscale.infra.tables.records import load_record
from nextscale.operators.vlm.stored_answers import ANSWERS
from nextscale.pipelines.arguments import add_recipe
from nextscale.pipelines.forget.proof import find_remains
from nextscale.pipelines.forget.purge_packs import affected_packs, pack_folders, purge_packs
from nextscale.pipelines.forget.purge_tables import (
    affected_files,
    purge_downloads,
    purge_rows,
    purge_table,
)
from nextscale.pipelines.forget.removal import PENDING, Removal, load_pending, select_samples
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.recipes.recipe import Recipe

logger = logging.getLogger(__name__)

NOT_REACHED = (
    "the source itself, trained models and their checkpoints, and copies, pages or exports outside "
    "of the workspace"
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_recipe(parser)
    parser.add_argument(
        "--where", metavar="SQL", help="a condition over the columns of `samples` and `scores`"
    )
    parser.add_argument(
        "--ids", metavar="FILE", help="a text file with a sample_id or key per line"
    )
    parser.add_argument(
        "--with-copies", action="store_true", help="include equal files and all found duplicates"
    )
    parser.add_argument("--dry-run", action="store_true", help="only show what would be removed")


def run_command(args: argparse.Namespace) -> int:
    recipe = load_recipe(args.recipe, args.overrides)
    if args.dry_run:
        return _remove(recipe, args)
    with leases.hold(recipe.storage, leases.REMOVAL, "", _wait):
        return _remove(recipe, args)


def _wait(lease: leases.Lease) -> None:
    logger.info(f"waiting: samples are being removed by {lease}")


def _remove(recipe: Recipe, args: argparse.Namespace) -> int:
    storage = recipe.storage
    removal = load_pending(storage)
    if removal is not None:
        print("resuming the interrupted removal; run the command again for another one")
    else:
        names = _read_names(args.ids) if args.ids else []
        if args.where is None and not names:
            raise ConfigError("which samples? Use --where 'SQL condition' or --ids FILE")
        removal = select_samples(storage, args.where, names, args.with_copies)
    for line in describe(storage, removal):
        print(line)
    if args.dry_run:
        return 0
    forget(recipe, removal)
    remains = list(find_remains(storage, removal))
    for path in remains:
        print(f"still contains a removed sample: {storage.path(path)}")
    if not remains:
        storage.remove(PENDING)  # which contains the ids
        print("removed: no file of the workspace contains an id, a key or a hash of the samples")
    print(f"not reached: {NOT_REACHED}")
    return 1 if remains else 0


def _read_names(path: str) -> list[str]:
    try:
        lines = Path(path).read_text(encoding="utf-8").splitlines()
    except OSError as error:
        raise ConfigError(f"--ids {path}: {error.strerror}") from None
    return [line.strip() for line in lines if line.strip()]


def describe(storage: Storage, removal: Removal) -> Iterator[str]:
    """Yield how many rows and packs contain the samples, for each table."""
    yield f"{len(removal.samples):,} samples"
    for table in catalog.table_paths(storage):
        if table.startswith("packs/"):
            folders = pack_folders(storage, table)
            counts = [len(affected_packs(storage, f, removal.documents)) for f in folders]
            unit = "packs"
        else:
            record = load_record(storage, table)
            current = {record.path(n) for n in range(len(record.parts))} if record else set()
            files = affected_files(storage, table, removal)
            counts = [count for path, count in files if path in current]
            unit = "rows"
        if sum(counts):
            yield f"  {table:<30} {sum(counts):,} {unit}"


def forget(recipe: Recipe, removal: Removal) -> None:
    """Remove the samples from all files of the workspace. Raises ConfigError during a run."""
    storage = recipe.storage
    for lease in leases.list_leases(storage):
        if lease.table != leases.REMOVAL and not lease.table.startswith(leases.TRAINING):
            raise ConfigError(f"{lease.table} is being updated by {lease}: run the command later")
    tables = catalog.table_paths(storage)
    removal.save(storage)
    forgotten.add(storage, removal.samples)
    unused: list[str] = []
    for table in tables:
        if table.startswith("packs/"):
            purge_packs(storage, table, removal.documents)
        else:
            unused += purge_table(storage, table, removal)
    catalog.write_catalog(storage)  # before the files are removed, because it names them
    for path in unused:
        storage.remove(path)
    purge_rows(storage, ANSWERS, removal)
    purge_downloads(storage, removal)
    for name in storage.names():
        if name.endswith(".html"):  # pages with images; the commands can write them again
            storage.remove(name)
    for path, _, _ in storage.find():
        if ".tmp-" in path:  # of killed writers
            storage.remove(path)
