"""``nextscale forget``: remove samples on request from all files of a workspace.

First, salted hashes of their ids are stored, so that no run adds the samples again. Then, their
rows are removed from the tables, and their documents from the packs. An interrupted removal
resumes when the command runs again. No other sample is computed again.
"""

import argparse
from collections.abc import Iterator
from pathlib import Path

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten, leases
from nextscale.infra.tables.records import load_record
from nextscale.operators.vlm.stored_answers import ANSWERS
from nextscale.pipelines.arguments import add_recipe
from nextscale.pipelines.embeddings import index
from nextscale.pipelines.export.shards import EXPORTS, affected_exports, purge_exports
from nextscale.pipelines.forget.proof import find_remains
from nextscale.pipelines.forget.purge_clusters import purge_clusters
from nextscale.pipelines.forget.purge_tables import (
    affected_files,
    purge_downloads,
    purge_rows,
    purge_table,
)
from nextscale.pipelines.forget.removal import Removal, load_pending, select_samples
from nextscale.pipelines.pack.purge_packs import affected_packs, pack_folders, purge_packs
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.recipes.recipe import Recipe

NOT_REACHED = (
    "the source itself, reference images, trained models and their checkpoints, the weights of "
    "learned scores until the next `curate`, and copies, pages or exports outside of the workspace"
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
    with leases.lock_workspace(recipe.storage):
        return _remove(recipe, args)


def _remove(recipe: Recipe, args: argparse.Namespace) -> int:
    """Finish an earlier request, and then the new one. Returns 0 if all their samples are gone."""
    storage, earlier = recipe.storage, load_pending(recipe.storage)
    names = _read_names(args.ids) if args.ids else []
    has_request = args.where is not None or args.ids is not None
    if args.where is None and not names and (has_request or earlier is None):
        raise ConfigError("which samples? Use --where 'SQL condition' or --ids FILE")
    status = 0
    if earlier is not None:
        print("an earlier request is not finished:")
        status = _carry_out(recipe, earlier, args.dry_run)
    if not has_request:
        return status
    # The same command may run again, although its samples have left the tables.
    is_repeated = earlier is not None and args.where in earlier.conditions
    removal = select_samples(
        storage, args.where, names, args.with_copies, is_repeated, recipe.dataset
    )
    if not removal.samples:
        print("this request names only samples of earlier requests")
        return status
    if earlier is not None:
        print("this request:")
    return _carry_out(recipe, removal, args.dry_run)


def _carry_out(recipe: Recipe, removal: Removal, is_dry_run: bool) -> int:
    """Remove samples and search for remains, also of an unfinished request. Returns the status."""
    storage = recipe.storage
    for line in describe(storage, removal):
        print(line)
    if is_dry_run:
        return 0
    if unfinished := load_pending(storage):
        removal |= unfinished
    forget(recipe, removal)
    for folder in purge_exports(storage, removal.samples):
        print(f"{folder} is incomplete now: run `nextscale curate`, and `nextscale export-dataset`")
    remains = list(find_remains(storage, removal))
    for path in remains:
        print(f"still contains a removed sample: {storage.path(path)}")
    if remains:
        print("not finished: delete these files or their samples, and run the command again")
        return 1
    storage.remove(forgotten.PENDING)  # which contains the ids
    print("removed: no file of the workspace contains an id, a key or a hash of the samples")
    print(f"not reached: {NOT_REACHED}")
    return 0


def _read_names(path: str) -> list[str]:
    try:
        lines = Path(path).read_text(encoding="utf-8-sig").splitlines()
    except OSError as error:
        raise ConfigError(f"--ids {path}: {error.strerror}") from None
    return [line.strip() for line in lines if line.strip()]


def describe(storage: Storage, removal: Removal) -> Iterator[str]:
    """Yield how many rows, packs and shards contain the samples, for each table and export."""
    yield f"{len(removal.samples):,} samples"
    if removal.orphans:
        yield (
            f"{len(removal.orphans):,} documents that left the dataset long ago, because no table "
            "shows any more whether they contain these samples"
        )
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
    for export, shards in affected_exports(storage, removal.samples):
        if shards:
            name = f"{EXPORTS}/{export.root.rpartition('/')[2]}"
            yield f"  {name:<30} {len(shards):,} shards"


def forget(recipe: Recipe, removal: Removal) -> None:
    """Remove the samples from all files of the workspace. Needs `leases.lock_workspace`."""
    storage = recipe.storage
    tables = catalog.table_paths(storage)
    removal.save(storage)
    forgotten.add(storage, removal.samples)
    purge_clusters(storage, removal)  # first, because it needs the embeddings
    unused: list[str] = []
    for table in tables:
        if table.startswith("packs/"):
            purge_packs(storage, table, pack_folders(storage, table), removal.documents)
        else:
            unused += purge_table(storage, table, removal)
    catalog.write_catalog(storage)  # before the files are removed, because it names them
    for path in unused:
        storage.remove(path)
    storage.remove(index.FOLDER)  # the next search writes it again
    purge_rows(storage, ANSWERS, removal)
    purge_downloads(storage)
    for name in storage.names():
        if name.endswith(".html"):  # pages with images; the commands can write them again
            storage.remove(name)
    for path, _, _ in storage.find():
        if ".tmp-" in path and not path.startswith(f"{leases.FOLDER}/"):  # of killed writers
            storage.remove(path)
