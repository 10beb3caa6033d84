"""``nextscale forget``: carry out a takedown, which removes samples from a whole workspace.

`removal` resolves a request to its samples and all their copies. Salted hashes of their ids and
content are then stored, so that no run adds them again. Their rows are removed from the tables, and
their documents from the packs and exports. An interrupted removal resumes when the command runs
again. No other sample is recomputed.

Parquet files are searched by the columns ``sample_id``, ``sample_ids`` and ``doc_id`` (see
`engine.id_search`). Any other file that stores something about a sample needs its own step in this
module. Only ``--verify`` reads all bytes of the workspace (see `proof`), and `test_places.py` uses
that search to show that the steps are complete.
"""

import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import reduce
from operator import or_
from typing import NamedTuple

from nextscale.infra.errors import ConfigError, ConfirmationError
from nextscale.infra.messages import echo
from nextscale.infra.schema import UNCERTAIN_COPY
from nextscale.infra.sql import catalog
from nextscale.infra.sql.catalog_file import write_catalog, write_tag_catalog
from nextscale.infra.store.object_versions import describe_kept_versions
from nextscale.infra.store.storage import TEMPORARY, Storage
from nextscale.infra.tables import forgotten, image_logs, leases
from nextscale.infra.tables.answer_files import ANSWERS
from nextscale.infra.tables.exports import EXPORTS, exports_elsewhere, list_missing_exports
from nextscale.infra.tables.migrations.upgrade import needs_upgrade, upgrade_workspace
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.own_files import SUMMARIES, own_files
from nextscale.infra.tables.records import load_record
from nextscale.infra.tables.tags import list_tags
from nextscale.infra.wording import count_of
from nextscale.pipelines.decisions.duplicates.index import (
    INDEX_FOLDER,
    blank_rows,
    has_known_rows,
    list_tainted_files,
)
from nextscale.pipelines.engine.id_search import Rows
from nextscale.pipelines.engine.session import lazy_session
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.recipes.locate import open_workspace
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.stages.pack.remove_documents import affected_packs, erase_documents
from nextscale.pipelines.summary.subset import stored_subsets
from nextscale.pipelines.withdraw.blocked_data import withdraw_samples
from nextscale.pipelines.withdraw.purge_exports import (
    ExportPurge,
    affected_exports,
    purge_exports,
    purge_hashes,
)
from nextscale.pipelines.withdraw.purge_packs import (
    expect_documents_again,
    pack_folders,
    unfinished_files,
)
from nextscale.tools.forget.condition import METADATA
from nextscale.tools.forget.datasets import Datasets
from nextscale.tools.forget.id_files import read_ids
from nextscale.tools.forget.proof import find_remains
from nextscale.tools.forget.purge_answers import (
    AffectedAnswers,
    affected_answers,
    purge_answers,
)
from nextscale.tools.forget.purge_downloads import (
    Ranges,
    affected_downloads,
    purge_downloads,
)
from nextscale.tools.forget.purge_tables import (
    affected_files,
    purge_table,
)
from nextscale.tools.forget.purge_traces import (
    describe_trained_runs,
    purge_traces,
)
from nextscale.tools.forget.purge_versions import purge_request, purge_versions
from nextscale.tools.forget.removal import Removal, load_pending, select_samples
from nextscale.tools.forget.tombstones import mark_in_tags
from nextscale.tools.pages.html import is_own_page
from nextscale.tools.reports.search import index

MAX_NAMES = 5  # A confirmation prompt lists this many samples, and `--dry-run` lists all.
NOT_REACHED = (
    "sources, trained models, backups, copies of exports and more: docs/guides/takedown.md"
)


class Request(NamedTuple):
    """Which samples to remove. Without ``where`` and ``ids``, an interrupted removal resumes."""

    where: str | None = None  # An SQL condition over the columns of `samples` and `scores`.
    ids: str | None = None  # The path of a text file with one sample id or key per line.
    with_copies: bool = False  # Whether to also remove identical and related samples.
    dry_run: bool = False  # Whether to only show what would be removed.
    verify: bool = False  # Whether to search all bytes of the workspace afterwards.
    keep_copies: bool = False  # Whether to keep near-duplicates, and samples that share a file.
    yes: bool = False  # Whether samples beyond the request may be removed without asking.

    @property
    def selects_samples(self) -> bool:
        return self.where is not None or self.ids is not None


@dataclass(frozen=True)
class Places:
    """The files that a takedown must change or delete. Finished packs are found separately."""

    rows: dict[str, dict[str, Rows]]  # The affected row numbers, by table and then by file.
    answers: AffectedAnswers
    downloads: dict[str, Ranges]  # The byte ranges to keep in each affected file of downloads.
    exports: list[ExportPurge]
    others: dict[str, str]  # The files to delete entirely, in order, each with a description.

    @property
    def files(self) -> dict[str, Rows]:
        """The affected row numbers by file, across all tables."""
        rows_by_file: dict[str, Rows] = {}
        for table_files in self.rows.values():
            rows_by_file.update(table_files)
        return rows_by_file


def forget_samples(
    recipe: Recipe | Datasets,
    request: Request,
    ray_address: str | None = None,
    num_cpus: int | None = None,
) -> bool:
    """Carry out a takedown in a workspace and its exports, and print each step.

    Args:
        recipe: One or more recipes of the workspace. The samples leave all datasets in it.
        request: The samples to remove, and how to treat their copies.
        ray_address: The address of a Ray cluster to run on. By default, this machine is used.
        num_cpus: The number of CPUs to use on this machine.

    Returns:
        False if some stored samples cannot be tested or compared, or if a known place may still
        have a removed sample.

    Raises:
        ConfirmationError: More than the requested samples would be removed.
        ConfigError: The request is invalid, or does not say what to do with related samples.
        WorkspaceBusyError: A run is using the workspace.
    """
    if request.with_copies and request.keep_copies:
        raise ConfigError("--with-copies and --keep-copies contradict each other: remove one")
    storage = recipe.storage
    datasets = recipe if isinstance(recipe, Datasets) else Datasets(storage, (recipe,))
    storage.require_current()
    open_workspace(storage.root)  # Otherwise, the lock would create a mistyped workspace.
    lock = nullcontext() if request.dry_run else leases.lock_workspace(storage)
    with lazy_session(ray_address, num_cpus, wait_s=datasets.wait_s):
        if not request.dry_run:
            upgrade_workspace(storage, parallel_map)
        with lock:
            names = read_ids(request.ids) if request.ids else []
            interrupted = load_pending(storage)
            if interrupted is None:
                return _carry_out(datasets, _select(datasets, request, names), request)
            return _resume(datasets, interrupted, request, names)


def _resume(datasets: Datasets, interrupted: Removal, request: Request, names: list[str]) -> bool:
    """Finish an interrupted takedown, and then the request if it selects other samples."""
    echo("an earlier request is not finished:")
    is_complete = _carry_out(datasets, interrupted, request)
    is_repeated = request.where in interrupted.conditions and not names
    if is_repeated or not request.selects_samples:
        return is_complete

    removal = _select(datasets, request, names)
    echo("this request:")
    unfinished = None if request.dry_run else load_pending(datasets.storage)
    return _carry_out(datasets, removal | unfinished if unfinished else removal, request)


def _select(datasets: Datasets, request: Request, names: list[str]) -> Removal:
    """Return the samples of a request. Raises the errors of `forget_samples`."""
    if request.where is None and not names:
        raise ConfigError("which samples? Use --where 'SQL condition' or --ids FILE")
    removals = (
        select_samples(
            datasets.storage,
            request.where,
            names,
            with_copies=request.with_copies,
            keep_copies=request.keep_copies,
            dataset=dataset,
            sources=datasets.sources,
        )
        for dataset in datasets.with_distinct_scores()
    )
    removal = reduce(or_, removals)
    if not removal.samples:
        advice = _describe_untested(removal) if removal.untested else METADATA
        raise ConfigError(f"no sample matches: nothing was removed. {advice}")
    if not request.dry_run:
        _require_user_consent(removal, request)
    return removal


def _require_user_consent(removal: Removal, request: Request) -> None:
    """Raise an error if a takedown affects samples about which the user has not yet decided.

    Related samples need an explicit option (ConfigError). Samples that are removed although the
    request does not clearly select them need a confirmation (ConfirmationError).
    """
    if removal.related and not request.keep_copies:
        raise ConfigError(
            f"other samples are near-duplicates or share a file ({_shorten(removal.related)}): add "
            "--with-copies to remove them too, or --keep-copies. Nothing was removed"
        )

    additions = []
    if removal.ambiguous:
        additions.append(f"samples of several sources with one key ({_shorten(removal.ambiguous)})")
    if removal.changed:
        additions.append(
            f"samples that only met the condition earlier ({_shorten(removal.changed)})"
        )
    if removal.identical and not request.with_copies:
        names = _shorten(removal.identical)
        additions.append(
            f"other samples that have or had the same content, key or caption ({names})"
        )
    if additions and not request.yes:
        is_unclear = removal.ambiguous or removal.changed
        other_fix = "name each `sample_id`" if is_unclear else "use --with-copies"
        raise ConfirmationError(f"the request also removes {', and '.join(additions)}", other_fix)


def _shorten(names: frozenset[str]) -> str:
    """Format the first few names for a message, followed by the number of the others."""
    shown = ", ".join(sorted(names)[:MAX_NAMES])
    return shown if len(names) <= MAX_NAMES else f"{shown} and {len(names) - MAX_NAMES:,} more"


def _describe_untested(removal: Removal) -> str:
    return (
        f"--where cannot test {', '.join(sorted(removal.untested))}, because a column of the "
        "condition was never stored for them: score them, update outdated packs and exports, or "
        "rule them out with `source` in the condition"
    )


def _carry_out(datasets: Datasets, removal: Removal, request: Request) -> bool:
    """Print what a takedown affects, and remove it unless this is a dry run.

    Returns False if some samples could not be tested, or if verification still finds a sample. In
    the second case, the takedown stays pending.
    """
    storage = datasets.storage
    places = find_places(storage, removal)
    exports = exports_elsewhere(storage)
    read_tables = (table for table, files in places.rows.items() if files)
    removal = replace(removal, logs=removal.logs | image_logs.find_logs(storage, read_tables))
    _print_plan(storage, removal, places)
    gaps = list(_list_gaps(removal, storage, exports))
    for gap in gaps:
        echo(f"warning: {gap}")
    if num_unread := datasets.count_unread():
        echo(
            f"warning: rules have rejected {num_unread:,} samples without reading them. Copies "
            "among them can never be used. To remove their keys and texts too, first "
            "run `nextscale curate` without the rules that need no media"
        )
    if request.dry_run:
        if removal.related and not request.keep_copies:
            echo("a takedown would stop: add --with-copies to include these, or --keep-copies")
        return not removal.untested

    forget(datasets, removal, places)
    purge_exports(places.exports, removal.samples)
    for purge in places.exports:
        echo(
            f"{purge.export.root} keeps its other samples. Its README.md has the earlier counts "
            "until you export to this folder again"
        )
    purge_hashes(storage, removal.samples, removal.hashes)
    withdraw_samples(storage, removal.held)

    # Once a verification has failed, only a successful one can finish the takedown.
    must_verify = request.verify or bool(removal.remains)
    remains = _print_remains(datasets, removal, request) if must_verify else []
    if remains:
        replace(removal, remains=frozenset(remains)).save(storage)
        return False

    num_versions = purge_versions(storage, exports, datasets.recognise_inputs(request.ids))
    # The pending takedown's file contains the ids, so delete it and its old S3 versions too.
    storage.remove(forgotten.PENDING)
    purge_request(storage)
    _print_result(removal, num_versions, gaps, is_verified=must_verify)
    return not gaps


def _list_gaps(removal: Removal, storage: Storage, exports: list[Storage]) -> Iterator[str]:
    """Yield a message for each known place in which the samples or their copies may remain."""
    if removal.untested:
        yield _describe_untested(removal)
    for source in sorted(removal.unreadable):
        yield (
            f"no image of source `{source}` can be read, so its copies are not found: restore its "
            "files and curate it with its own recipe before a takedown"
        )
    for folder in image_logs.select_existing(removal.logs):
        yield f"a training has logged images of an affected dataset in {folder}: delete the folder"
    for note, export in list_missing_exports(storage).items():
        yield (
            f"the export that was written to {export.root} cannot be found, and may still have the "
            f"samples: delete it, or export to its present folder again. Then delete {note}"
        )
    yield from filter(None, map(describe_kept_versions, [storage, *exports]))


def _print_plan(storage: Storage, removal: Removal, places: Places) -> None:
    """Print the samples of a takedown, where they are, and what it cannot reach."""
    echo(count_of(len(removal.samples), "samples"))
    for name in sorted(removal.identical - removal.returning):
        echo(f"  includes the duplicate {name}")
    for name in sorted(removal.changed):
        echo(f"  includes {name}, which only met the condition earlier")
    for name in sorted(removal.returning):
        echo(f"  the next run adds {name} again, as it is now. To keep it out, use --ids")
    for name in sorted(removal.related - removal.returning):
        echo(f"  does not include {name}, which is a near-duplicate or shares a file")
    for name in sorted(removal.uncertain):
        echo(f"  rejects {name}, which may be a copy: a new `keep` admits it, --ids removes it")
    for line in describe_removal(storage, removal, places):
        echo(line)

    if removal.unread:
        echo(
            f"warning: no run has scored {_shorten(removal.unread)}, so their near-duplicates are "
            "not recognised, and no copies at all if this recipe lacks their source. To find "
            "these too, first run `nextscale curate` with a subset and rules that admit them"
        )


def _print_result(
    removal: Removal, num_versions: int, gaps: list[str], *, is_verified: bool
) -> None:
    """Print what a finished takedown has achieved."""
    if num_versions:
        echo(f"removed: {num_versions:,} earlier versions of files that the bucket had kept")
    if removal.untested:
        echo("not complete: the samples that match are removed, but others could not be tested")
    elif gaps:
        echo("not complete: the samples are removed, except from the places in the warnings")
    elif is_verified:
        echo("removed: no file of the workspace contains an id, a key or a hash of the samples")
    else:
        echo("removed: from all versions of the tables, packs, answers, downloads and exports")
        echo("not searched: other files, such as your own. --verify searches all bytes")
    echo(f"not reached: {NOT_REACHED}")


def _print_remains(datasets: Datasets, removal: Removal, request: Request) -> list[str]:
    """Search the whole workspace, and print and return the files that contain removed samples."""
    remains = find_remains(datasets.storage, removal, datasets.recognise_inputs(request.ids))
    for path in remains:
        echo(f"still contains a removed sample: {datasets.storage.path(path)}")
    if remains:
        echo("not finished: delete these files or their samples, and run the command again")
    return remains


def find_places(storage: Storage, removal: Removal) -> Places:
    """Find the table rows, answers, downloads, exports and other files that a takedown affects."""
    tables = (table for table in catalog.table_paths(storage) if not Tables.PACKS.includes(table))
    rows = {table: affected_files(storage, table, removal) for table in tables}
    return Places(
        rows=rows,
        answers=affected_answers(storage, removal),
        downloads=affected_downloads(storage, removal),
        exports=list(affected_exports(storage, removal.samples)),
        others=dict(_derived_files(storage, rows)),
    )


def describe_removal(storage: Storage, removal: Removal, places: Places) -> Iterator[str]:
    """Yield one line for each table, export or other file from which a takedown deletes data."""
    for table in catalog.table_paths(storage):
        counts: dict[str, int] = {}
        if Tables.PACKS.includes(table):
            counts["packs"] = 0
            for folder in pack_folders(storage, table):
                counts["packs"] += len(affected_packs(storage, folder, removal.documents))
        else:
            record = load_record(storage, table)
            current = set(record.paths()) if record else set()
            affected = places.rows[table]
            counts["rows"] = sum(len(rows) for path, rows in affected.items() if path in current)
            counts["earlier or temporary files"] = len(affected.keys() - current)
        amounts = [count_of(count, noun) for noun, count in counts.items() if count]
        if amounts:
            yield f"  {table:<30} {', '.join(amounts)}"

    yield from describe_trained_runs(storage, removal.documents)
    num_answers = sum(len(rows) for rows in places.answers.rows.values())
    if num_answers:
        yield f"  {ANSWERS:<30} {count_of(num_answers, 'stored answers')}"
    if needs_upgrade(storage):  # Only a dry run does not upgrade the workspace.
        yield f"  {ANSWERS:<30} any answers that the pending upgrade of the workspace adds"
    if places.downloads:
        yield f"  {'media':<30} downloaded images in {count_of(len(places.downloads), 'files')}"
    for purge in places.exports:
        name = purge.export.root.removeprefix(f"{storage.root}/")
        yield f"  {name:<30} {purge.describe()}"
    # A search index that is deleted entirely is listed with the other files below.
    for folder in index.outdated_indexes(storage, places.files):
        if f"{folder}/_index.json" not in places.others:
            yield f"  {folder:<30} their vectors"
    # An index of duplicates has a file for each part, so only its folder is named.
    in_index = re.compile(f"(?<=/{INDEX_FOLDER})/.*")
    others = {in_index.sub("", path): kind for path, kind in places.others.items()}
    for path, kind in others.items():
        yield f"  {path:<30} {kind}"


def _derived_files(
    storage: Storage, rows: Mapping[str, Collection[str]]
) -> Iterator[tuple[str, str]]:
    """Yield the path and a description of each file that a takedown deletes without searching it.

    Such files may contain the samples, but have no id column by which they could be filtered.
    ``rows`` has the files of each table that name the samples.
    """
    for path in index.unusable_files(storage):
        yield path, "index, which the next search writes again"
    for table in catalog.table_paths(storage, {Tables.DUPLICATES}):
        for path in own_files(storage, f"{table}/_units"):
            yield path, "unfinished search of a killed run"
        for path in list_tainted_files(storage, table, rows[table]):
            yield path, "index of duplicates, which the next search writes again"
    for table in catalog.table_paths(storage, {Tables.PACKS}):
        for path in unfinished_files(storage, table):
            yield path, "unfinished packs of a killed run"
    for path in stored_subsets(storage):
        yield path, "subset for reports, which the next run writes again"

    in_root = [path for path, _, _ in storage.find(is_deep=False)]
    for path in in_root:
        if path.endswith(".html") and is_own_page(storage, path):
            yield path, "whole page, which you can write again"

    # Only our own folders are searched, because another workspace may lie below this one.
    kinds = {parse_table(table).kind for table in catalog.table_paths(storage)}
    folders = (*sorted(kinds), "media", ANSWERS, EXPORTS, SUMMARIES)
    paths = list(in_root)
    for folder in folders:
        paths += [path for path, _, _ in storage.find(folder)]
    for path in filter(TEMPORARY.search, paths):
        yield path, "temporary file of a killed run"


def forget(recipe: Recipe | Datasets, removal: Removal, places: Places | None = None) -> None:
    """Remove samples from a workspace, except from its exports, and block them in later runs.

    The caller must hold `leases.lock_workspace`. ``places`` is the result of `find_places`, which
    is called if it is not given.
    """
    storage = recipe.storage
    places = places or find_places(storage, removal)
    # Mark the takedown as pending, so that it resumes after a crash.
    replace(removal, hashes=removal.hashes | places.answers.pixel_hashes).save(storage)
    reread = removal.held | removal.held_contents
    takedown = forgotten.add(storage, removal.blocked, removal.images, reread)
    if removal.images:
        echo(f"copies that arrive later are rejected as `{UNCERTAIN_COPY}`, by {takedown}")

    replaced_files: dict[str, str | None] = {}  # {old file: its replacement, or None}
    for table, affected in places.rows.items():
        for path in filter(has_known_rows, affected):
            blank_rows(storage, path, affected[path])
        others = {path: rows for path, rows in affected.items() if not has_known_rows(path)}
        mark_in_tags(storage, table, removal, others)
        replaced_files |= purge_table(storage, table, removal, others)
    for path in places.others:  # These files cannot be filtered by id (see `_derived_files`).
        storage.remove(path)
    purge_traces(storage, removal.documents)
    for table in catalog.table_paths(storage, {Tables.PACKS}):
        folders = pack_folders(storage, table)
        affected_by_folder = (affected_packs(storage, path, removal.documents) for path in folders)
        if removal.returning and any(affected_by_folder):
            expect_documents_again(storage, table)
        erase_documents(storage, table, folders, removal.documents)
    index.purge_indexes(storage, replaced_files)

    write_catalog(storage)  # The old catalogs refer to the files that are deleted next.
    for tag in list_tags(storage):
        write_tag_catalog(storage, tag)
    for path in replaced_files:
        storage.remove(path)
    purge_answers(storage, places.answers.rows)
    purge_downloads(storage, places.downloads)
