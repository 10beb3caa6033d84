"""``nextscale forget``: remove samples on request from all files of a workspace.

First, salted hashes of their ids and content are stored, so that no run adds them again. Then
their rows are removed from the tables, and their documents from the packs. An interrupted removal
resumes when the command runs again. No other sample is computed again.

The files are found by their columns with ids (`engine.id_search`). Only ``--verify`` reads all
bytes of the workspace (`proof`).
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from nextscale.infra.errors import ConfigError, ConfirmationError
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import TEMPORARY, Storage
from nextscale.infra.tables import forgotten, leases
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.own_files import SUMMARIES, own_files
from nextscale.infra.tables.records import load_record
from nextscale.operators.vlm.stored_answers import ANSWERS
from nextscale.pipelines.engine.id_search import Rows, drop_rows
from nextscale.pipelines.engine.session import lazy_session
from nextscale.pipelines.export.shards import (
    EXPORTS,
    exports_elsewhere,
)
from nextscale.pipelines.pages.html import is_own_page
from nextscale.pipelines.phases.pack.purge_packs import (
    affected_packs,
    pack_folders,
    purge_packs,
    unfinished_files,
)
from nextscale.pipelines.phases.summary.subset import stored_subsets
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.reports.search import index
from nextscale.pipelines.sources.selection import is_in_source
from nextscale.pipelines.workspace.forget.proof import find_remains
from nextscale.pipelines.workspace.forget.purge_clusters import purge_clusters
from nextscale.pipelines.workspace.forget.purge_downloads import (
    Ranges,
    affected_downloads,
    purge_downloads,
)
from nextscale.pipelines.workspace.forget.purge_exports import (
    ExportPurge,
    affected_exports,
    purge_exports,
)
from nextscale.pipelines.workspace.forget.purge_tables import (
    affected_files,
    id_columns,
    purge_table,
)
from nextscale.pipelines.workspace.forget.purge_versions import purge_request, purge_versions
from nextscale.pipelines.workspace.forget.removal import (
    Removal,
    earlier_removal,
    load_pending,
    select_samples,
)

MAX_NAMES = 5  # A question names this many samples, and `--dry-run` names all.
NOT_REACHED = (
    "the sources, the file of --ids, hidden folders, reference images, trained models and their "
    "checkpoints, training images and prompts in the folders tensorboard/, wandb/ and samples/ of "
    "a training or uploaded to Weights & Biases, the weights of learned scores until the next "
    "`curate`, pages outside of the workspace, copies of exports, the caches that trainers "
    "have made from exports, and backups, snapshots, replicas and incomplete uploads of the store"
)


class Request(NamedTuple):
    """Which samples to remove. Without ``where`` and ``ids``, an interrupted removal resumes."""

    where: str | None = None  # SQL condition over the columns of `samples` and `scores`
    ids: str | None = None  # a text file with a sample_id or key per line
    with_copies: bool = False  # whether to include equal files and all found duplicates
    dry_run: bool = False  # whether to only show what would be removed
    verify: bool = False  # whether to search all bytes of the workspace afterwards
    keep_copies: bool = False  # whether near-duplicates stay
    yes: bool = False  # whether samples beyond the request may be removed


@dataclass(frozen=True)
class Places:
    """Where a workspace contains the samples, except for complete packs."""

    rows: dict[str, dict[str, Rows]]  # by table and file
    answers: dict[str, Rows]  # by file
    downloads: dict[str, Ranges]
    exports: list[ExportPurge]
    others: dict[str, str]  # the kind of each file that is deleted as a whole, in this order

    @property
    def files(self) -> dict[str, Rows]:
        """The rows in the files of all tables."""
        return {path: rows for files in self.rows.values() for path, rows in files.items()}


def forget_samples(
    recipe: Recipe, request: Request, ray_address: str | None = None, num_cpus: int | None = None
) -> bool:
    """Remove samples, and print a record of each step. Returns False if a file still contains one.

    Raises ConfirmationError if more than the requested samples would be removed, ConfigError for
    an invalid or undecided request, and WorkspaceBusyError during a run.
    """
    if request.with_copies and request.keep_copies:
        raise ConfigError("--with-copies and --keep-copies contradict each other: remove one")
    with lazy_session(ray_address, num_cpus, wait_s=recipe.cluster.wait_s):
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
    if not request.dry_run:
        _require_decisions(removal, request)
    verifies = request.verify and not request.dry_run
    named_before = earlier_removal(storage, names if verifies else [])
    if not removal.samples:
        print("this request names only samples of earlier requests")
    else:
        if earlier is not None:
            print("this request:")
        status = _carry_out(recipe, removal, request)
    if named_before.samples and not status:
        if _print_remains(recipe, named_before, request):
            return 1
        print("verified: no file of the workspace contains these names of earlier requests")
    return status


def _require_decisions(removal: Removal, request: Request) -> None:
    """Raise ConfigError unless the user has decided about all samples beyond the request."""
    if removal.near_duplicates and not request.keep_copies:
        raise ConfigError(
            f"the samples have near-duplicates ({_shorten(removal.near_duplicates)}): add "
            "--with-copies to remove them too, or --keep-copies. Nothing was removed"
        )
    additions = []
    if removal.ambiguous:
        additions.append(f"samples of several sources with one key ({_shorten(removal.ambiguous)})")
    if removal.identical and not request.with_copies:
        names = _shorten(removal.identical)
        additions.append(f"other samples that have or had the same content or key ({names})")
    if additions and not request.yes:
        other_fix = "name each `sample_id`" if removal.ambiguous else "use --with-copies"
        raise ConfirmationError(f"the request also removes {', and '.join(additions)}", other_fix)


def _shorten(names: frozenset[str]) -> str:
    shown = ", ".join(sorted(names)[:MAX_NAMES])
    return shown if len(names) <= MAX_NAMES else f"{shown} and {len(names) - MAX_NAMES:,} more"


def _carry_out(recipe: Recipe, removal: Removal, request: Request) -> int:
    """Remove samples, also those of an unfinished request. Returns the exit status."""
    storage = recipe.storage
    print(f"{len(removal.samples):,} samples")
    for name in sorted(removal.identical):
        print(f"  includes the copy {name}")
    for name in sorted(removal.near_duplicates):
        print(f"  does not include the near-duplicate {name}")
    if not request.dry_run and (unfinished := load_pending(storage)):
        removal |= unfinished
    places = find_places(storage, removal)
    for line in describe_removal(storage, removal, places):
        print(line)
    if request.dry_run:
        return 0
    forget(recipe, removal, places)
    purge_exports(storage, places.exports, removal.samples)
    verifies = request.verify or bool(removal.remains)
    if verifies and (remains := _print_remains(recipe, removal, request)):
        replace(removal, remains=frozenset(remains)).save(storage)
        return 1
    exports = [export for export, exists in exports_elsewhere(storage).items() if exists]
    if num_versions := purge_versions(storage, exports, _input_test(recipe, request.ids)):
        print(f"removed: {num_versions:,} earlier versions of files that the bucket had kept")
    storage.remove(forgotten.PENDING)
    purge_request(storage)
    if verifies:
        print("removed: no file of the workspace contains an id, a key or a hash of the samples")
    else:
        print("removed: from all versions of the tables, packs, answers, downloads and exports")
        print("not searched: other files, such as your own. --verify searches all bytes")
    print(f"not reached: {NOT_REACHED}")
    return 0


def _print_remains(recipe: Recipe, removal: Removal, request: Request) -> list[str]:
    """Search all bytes of the workspace. Prints and returns the files with the samples."""
    remains = find_remains(recipe.storage, removal, _input_test(recipe, request.ids))
    for path in remains:
        print(f"still contains a removed sample: {recipe.storage.path(path)}")
    if remains:
        print("not finished: delete these files or their samples, and run the command again")
    return remains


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


def find_places(storage: Storage, removal: Removal) -> Places:
    """Return what a removal changes or deletes."""
    tables = (table for table in catalog.table_paths(storage) if not Tables.PACKS.includes(table))
    return Places(
        rows={table: affected_files(storage, table, removal) for table in tables},
        answers=affected_files(storage, ANSWERS, removal),
        downloads=affected_downloads(storage, removal),
        exports=list(affected_exports(storage, removal.samples)),
        others=dict(_derived_files(storage)),
    )


def describe_removal(storage: Storage, removal: Removal, places: Places) -> Iterator[str]:
    """Yield all that a removal deletes: the rows and packs of each table, and other files."""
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
            files = {path: len(rows) for path, rows in places.rows[table].items()}
            counts["rows"] = sum(files.pop(path, 0) for path in current)
            counts["other files, such as earlier versions"] = len(files)
        if any(counts.values()):
            yield f"  {table:<30} " + ", ".join(f"{n:,} {unit}" for unit, n in counts.items() if n)
    if num_answers := sum(map(len, places.answers.values())):
        yield f"  {ANSWERS:<30} {num_answers:,} stored answers"
    if num_files := len(places.downloads):
        yield f"  {'media':<30} downloaded images in {num_files:,} files"
    for purge in places.exports:
        name = purge.export.root.removeprefix(f"{storage.root}/")
        yield f"  {name:<30} {purge.describe()}"
    for folder in index.outdated_indexes(storage, places.files):
        if f"{folder}/_index.json" not in places.others:
            yield f"  {folder:<30} their vectors"
    for path, kind in places.others.items():
        yield f"  {path:<30} {kind}"


def _derived_files(storage: Storage) -> Iterator[tuple[str, str]]:
    """Yield path and kind of our files that may show samples without a column with their ids."""
    for path in index.unusable_files(storage):
        yield path, "index, which the next search writes again"
    for table in catalog.table_paths(storage, {Tables.DUPLICATES}):
        for path in own_files(storage, f"{table}/_units"):
            yield path, "unfinished search of a killed run"
    for table in catalog.table_paths(storage, {Tables.PACKS}):
        for path in unfinished_files(storage, table):
            yield path, "unfinished packs of a killed run"
    for path in stored_subsets(storage):
        yield path, "subset for reports, which the next run writes again"
    in_root = [path for path, _, _ in storage.find(is_deep=False)]
    for path in in_root:
        if path.endswith(".html") and is_own_page(storage, path):
            yield path, "page, which its command can write again"
    # Not in all folders, because another workspace may be below this one.
    kinds = {parse_table(table).kind for table in catalog.table_paths(storage)}
    folders = (*sorted(kinds), "media", ANSWERS, EXPORTS, SUMMARIES)
    paths = (path for folder in folders for path, _, _ in storage.find(folder))
    for path in filter(TEMPORARY.search, (*in_root, *paths)):
        yield path, "temporary file of a killed run"


def forget(recipe: Recipe, removal: Removal, places: Places | None = None) -> None:
    """Remove the samples from the workspace, except its exports. Needs `leases.lock_workspace`."""
    storage = recipe.storage
    places = places or find_places(storage, removal)
    removal.save(storage)
    forgotten.add(storage, removal.blocked)
    purge_clusters(storage, places.files)  # first, because it needs the embeddings
    unused: dict[str, str | None] = {}
    for table, affected in places.rows.items():
        unused |= purge_table(storage, table, removal, affected)
    for path in places.others:
        storage.remove(path)
    for table in catalog.table_paths(storage, {Tables.PACKS}):
        purge_packs(storage, table, pack_folders(storage, table), removal.documents)
    index.purge_indexes(storage, unused)
    catalog.write_catalog(storage)  # before the files are removed, because it names them
    for path in unused:
        storage.remove(path)
    drop_rows(storage, places.answers, id_columns(removal, ANSWERS))
    purge_downloads(storage, places.downloads)
