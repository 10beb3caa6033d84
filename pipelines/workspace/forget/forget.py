"""``nextscale forget``: remove samples on request from all files of a workspace.

First, salted hashes of their ids are stored, so that no run adds the samples again. Then, their
rows are removed from the tables, and their documents from the packs. An interrupted removal
resumes when the command runs again. No other sample is computed again.
"""

import shlex
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import TEMPORARY, Storage
from nextscale.infra.tables import forgotten, leases
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.own_files import own_files
from nextscale.infra.tables.records import load_record
from nextscale.operators.vlm.stored_answers import ANSWERS
from nextscale.pipelines.pages.html import is_own_page
from nextscale.pipelines.phases.pack.purge_packs import affected_packs, pack_folders, purge_packs
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.reports.search import index
from nextscale.pipelines.sources.selection import is_in_source
from nextscale.pipelines.workspace.export.shards import (
    EXPORTS,
    MARKER,
    affected_exports,
    exports_elsewhere,
    outdated_files,
)
from nextscale.pipelines.workspace.forget.proof import find_remains
from nextscale.pipelines.workspace.forget.purge_clusters import purge_clusters
from nextscale.pipelines.workspace.forget.purge_tables import (
    affected_downloads,
    affected_files,
    purge_downloads,
    purge_rows,
    purge_table,
)
from nextscale.pipelines.workspace.forget.removal import (
    Removal,
    load_pending,
    select_samples,
)

NOT_REACHED = (
    "the sources, the file of --ids, hidden folders, reference images, trained models and their "
    "checkpoints, training images and prompts in the folders tensorboard/, wandb/ and samples/ of "
    "a training or uploaded to Weights & Biases, the weights of learned scores until the next "
    "`curate`, pages outside of the workspace, copies of exports, and the caches that trainers "
    "have made from exports"
)


class Request(NamedTuple):
    """Which samples to remove. Without ``where`` and ``ids``, an interrupted removal resumes."""

    where: str | None = None  # SQL condition over the columns of `samples` and `scores`
    ids: str | None = None  # a text file with a sample_id or key per line
    with_copies: bool = False  # whether to include equal files and all found duplicates
    dry_run: bool = False  # whether to only show what would be removed


def forget_samples(recipe: Recipe, request: Request) -> bool:
    """Remove samples, print a record of each step, and return whether no file contains them.

    Raises ConfigError, and WorkspaceBusyError during a run.
    """
    if request.dry_run:
        return _remove(recipe, request) == 0
    with leases.lock_workspace(recipe.storage):
        return _remove(recipe, request) == 0


def _remove(recipe: Recipe, request: Request) -> int:
    """Finish an earlier request, and then the new one. Returns 0 if all their samples are gone."""
    storage, earlier = recipe.storage, load_pending(recipe.storage)
    names = _read_names(request.ids) if request.ids else []
    has_request = request.where is not None or request.ids is not None
    if request.where is None and not names and (has_request or earlier is None):
        raise ConfigError("which samples? Use --where 'SQL condition' or --ids FILE")
    status = 0
    if earlier is not None:
        print("an earlier request is not finished:")
        status = _carry_out(recipe, earlier, request)
    if not has_request:
        return status
    # The same command may run again, although its samples have left the tables.
    is_repeated = earlier is not None and request.where in earlier.conditions
    removal = select_samples(
        storage, request.where, names, request.with_copies, is_repeated, recipe.dataset
    )
    if not removal.samples:
        print("this request names only samples of earlier requests")
        return status
    if earlier is not None:
        print("this request:")
    return _carry_out(recipe, removal, request)


def _carry_out(recipe: Recipe, removal: Removal, request: Request) -> int:
    """Remove samples and search for remains, also of an unfinished request. Returns the status."""
    storage = recipe.storage
    for line in describe_removal(storage, removal):
        print(line)
    if request.dry_run:
        return 0
    if unfinished := load_pending(storage):
        removal |= unfinished
    forget(recipe, removal)
    elsewhere = exports_elsewhere(storage)
    for export, shards in affected_exports(storage, removal.samples):
        if outdated := outdated_files(export, shards):
            for path in outdated:
                export.remove(path)
            options = ["--format", export.read_json(MARKER)["format"]]
            options += ["--output", export.root] * (export in elsewhere)
            print(
                f"{export.root} is incomplete now: run `nextscale curate`, and `nextscale export` "
                f"with {shlex.join(options)} and its other options"
            )
    for export in (export for export, exists in elsewhere.items() if not exists):
        print(f"not reached: the export that was written to {export.root}, but cannot be found now")
    remains = list(find_remains(storage, removal, _input_test(recipe, request.ids)))
    for path in remains:
        print(f"still contains a removed sample: {storage.path(path)}")
    if remains:
        print("not finished: delete these files or their samples, and run the command again")
        return 1
    storage.remove(forgotten.PENDING)  # which contains the ids
    print("removed: no file of the workspace contains an id, a key or a hash of the samples")
    print(f"not reached: {NOT_REACHED}")
    return 0


def _input_test(recipe: Recipe, ids_file: str | None) -> Callable[[str], bool]:
    """Return a test whether a full path is the request, a blocklist, or part of a source."""
    tests = [is_in_source(source) for source in recipe.sources if not source.is_custom]
    lists = [*filter(None, [ids_file]), *(recipe.blocklist.paths if recipe.blocklist else ())]
    files = {Storage(path).root for path in lists}
    return lambda path: path in files or any(test(path) for test in tests)


def _read_names(path: str) -> list[str]:
    try:
        lines = Path(path).read_text(encoding="utf-8-sig").splitlines()
    except OSError as error:
        raise ConfigError(f"--ids {path}: {error.strerror}") from None
    return [line.strip() for line in lines if line.strip()]


def describe_removal(storage: Storage, removal: Removal) -> Iterator[str]:
    """Yield all that a removal deletes: the rows and packs of each table, and other files."""
    yield f"{len(removal.samples):,} samples"
    if removal.orphans:
        yield (
            f"{len(removal.orphans):,} documents that left the dataset long ago, because no table "
            "shows any more whether they contain these samples"
        )
    for table in catalog.table_paths(storage):
        counts: dict[str, int] = {}
        if Tables.PACKS.includes(table):
            packs = (
                affected_packs(storage, f, removal.documents) for f in pack_folders(storage, table)
            )
            counts["packs"] = sum(map(len, packs))
        else:
            record = load_record(storage, table)
            current = {record.path(n) for n in range(len(record.parts))} if record else set()
            files = dict(affected_files(storage, table, removal))
            counts["rows"] = sum(files.pop(path, 0) for path in current)
            counts["other files, such as earlier versions"] = len(files)
        if any(counts.values()):
            yield f"  {table:<30} " + ", ".join(f"{n:,} {unit}" for unit, n in counts.items() if n)
    if num_answers := sum(count for _, count in affected_files(storage, ANSWERS, removal)):
        yield f"  {ANSWERS:<30} {num_answers:,} stored answers"
    if num_files := sum(1 for _ in affected_downloads(storage, removal)):
        yield f"  {'media':<30} downloaded images in {num_files:,} files"
    for export, shards in affected_exports(storage, removal.samples):
        if outdated := outdated_files(export, shards):
            name = export.root.removeprefix(f"{storage.root}/")
            files_text = f"{len(outdated):,} files with its lists and README.md"
            yield f"  {name:<30} {len(shards):,} shards, {files_text}"
    for path, kind in _derived_files(storage):
        yield f"  {path:<30} {kind}"


def _derived_files(storage: Storage) -> Iterator[tuple[str, str]]:
    """Yield path and kind of our files that may show samples without naming them."""
    for path in own_files(storage, index.FOLDER):
        yield path, "index, which the next search writes again"
    in_root = [path for path, _, _ in storage.find(is_deep=False)]
    for path in in_root:
        if path.endswith(".html") and is_own_page(storage, path):
            yield path, "page, which its command can write again"
    # Not in all folders, because another workspace may be below this one.
    kinds = {parse_table(table).kind for table in catalog.table_paths(storage)}
    folders = (*sorted(kinds), "media", ANSWERS, EXPORTS)
    paths = (path for folder in folders for path, _, _ in storage.find(folder))
    for path in filter(TEMPORARY.search, (*in_root, *paths)):
        yield path, "temporary file of a killed run"


def forget(recipe: Recipe, removal: Removal) -> None:
    """Remove the samples from all files of the workspace. Needs `leases.lock_workspace`."""
    storage = recipe.storage
    tables = catalog.table_paths(storage)
    removal.save(storage)
    forgotten.add(storage, removal.samples)
    purge_clusters(storage, removal)  # first, because it needs the embeddings
    unused: list[str] = []
    for table in tables:
        if Tables.PACKS.includes(table):
            purge_packs(storage, table, pack_folders(storage, table), removal.documents)
        else:
            unused += purge_table(storage, table, removal)
    catalog.write_catalog(storage)  # before the files are removed, because it names them
    for path in unused:
        storage.remove(path)
    purge_rows(storage, ANSWERS, removal)
    purge_downloads(storage, removal)
    for path, _ in _derived_files(storage):
        storage.remove(path)
