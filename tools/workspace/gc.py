"""Remove earlier versions of tables, and on request the unfinished work of stopped runs."""

import shlex
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import nullcontext

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.infra.sql.catalog_file import CATALOG, write_catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import leases, traces
from nextscale.infra.tables.migrations.upgrade import upgrade_workspace
from nextscale.infra.tables.names import TAG_MARK, TAGS, Trait, has_trait
from nextscale.infra.tables.pins import list_pins, run_name
from nextscale.infra.tables.records import load_record
from nextscale.infra.tables.tags import list_tags, tag_path
from nextscale.infra.tables.versions import (
    KEEP_DAYS,
    load_keep_days,
    remove_files,
    unfinished_work,
    unused_files,
    unused_media,
    unused_summaries,
)
from nextscale.infra.wording import count_of
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.recipes.built_in import is_recipe
from nextscale.pipelines.recipes.kinds import check_kind
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.recipes.locate import open_workspace
from nextscale.tools.workspace.former_rows import remove_former_rows

MEGABYTE = 1e6


def collect_garbage(
    place: str, days: float | None = None, dry_run: bool = False, release: Sequence[str] = ()
) -> list[str]:
    """Delete the unused files of a workspace, and return lines that report their sizes.

    Args:
        place: The workspace's folder or S3 prefix, or a recipe that uses it.
        days: Table versions that were replaced within this many days are kept. The default is the
            longest `keep_versions_days` of the workspace's datasets. Only a given number also
            removes the older work of stopped runs.
        dry_run: Whether to only report what would be deleted.
        release: Tags to delete, and the output folders of training runs that no longer need their
            packs. Packs that were trained on are kept until all their runs are released.

    Raises:
        ConfigError: The workspace does not exist, or ``release`` names no tag or run.
        WorkspaceBusyError: A run is using the workspace.
    """
    storage = open_workspace(place)
    storage.require_current()
    has_days = days is not None
    days = keep_days(storage, place) if days is None else days
    if not dry_run:
        upgrade_workspace(storage, parallel_map)
    with nullcontext() if dry_run else leases.lock_workspace(storage):
        lines = list(_collect(storage, days, release, is_dry_run=dry_run, with_unfinished=has_days))
        if not has_days:
            lines += _describe_unfinished_work(storage)
    return lines


def keep_days(storage: Storage, place: str) -> float:
    """Return the longest `keep_versions_days` among the datasets of a workspace.

    Each dataset has the value from its last run. If ``place`` is a recipe, its current value is
    used for its dataset.
    """
    days = load_keep_days(storage)
    if is_recipe(place) and check_kind(place) == "dataset":
        recipe = load_recipe(place)
        days[recipe.dataset] = recipe.keep_versions_days
    return max(days.values(), default=KEEP_DAYS)


def _collect(
    storage: Storage,
    days: float,
    release: Sequence[str],
    *,
    is_dry_run: bool,
    with_unfinished: bool,
) -> Iterator[str]:
    """Delete unused files, unless this is a dry run, and yield report lines with their sizes.

    Table versions that were replaced within the last ``days`` are kept. So are packs with a *pin*,
    a file which records that a training run uses them, unless ``release`` names that run.
    """
    tables = catalog.table_paths(storage)
    now_s = time.time()
    run_by_pin: dict[str, str] = {}
    for table in tables:
        run_by_pin.update(list_pins(storage, table))
    released = _select_pins(storage, run_by_pin, release)
    # The pins of a tag without its file are from a killed run or a killed release.
    tags = {TAG_MARK + tag for tag in list_tags(storage)}
    released |= {path for path, run in run_by_pin.items() if _is_tag(run) and run not in tags}
    # The files of a released pin are only known while the pin exists.
    unused = {
        table: list(
            unused_files(storage, table, days, now_s, released, with_unfinished=with_unfinished)
        )
        for table in tables
    }
    if released and not is_dry_run:
        for tag in filter(_is_tag, {run_by_pin[path] for path in released}):
            _remove_tag(storage, tag.removeprefix(TAG_MARK))
            yield f"deleted: the tag {tag.removeprefix(TAG_MARK)}. Its exports and reports stay"
        for path in released:
            traces.remove_trace(storage, run_by_pin[path])  # A trace needs the plan of its packs.
            storage.remove(path)

    unused["media"] = list(unused_media(storage, days, now_s))
    unused["summaries"] = list(unused_summaries(storage))

    total_bytes = 0
    # Removing samples and scores first saves some of their rows, for which a full disk needs room.
    for table, files in sorted(unused.items(), key=lambda item: _saves_rows(item[0])):
        size_bytes = sum(file.size_bytes for file in files)
        total_bytes += size_bytes
        if files:
            amount = count_of(len(files), "files")
            yield f"{table:<30} {amount:>13}  {size_bytes / MEGABYTE:>12,.1f} MB"
        if not is_dry_run:
            remove_files(storage, table, files)
    if not is_dry_run:
        remove_former_rows(storage)
        if released:
            write_catalog(storage)
    verb = "can be removed" if is_dry_run else "removed"
    yield f"{total_bytes / MEGABYTE:,.1f} MB {verb}, versions of the last {days:g} days are kept"

    # Name the runs whose pins keep outdated packs from being deleted.
    of_runs = (path for path, run in run_by_pin.items() if not _is_tag(run))
    kept_pins = (path for path in of_runs if path not in released and _is_replaced(storage, path))
    for run in sorted({run_by_pin[path] for path in kept_pins}):
        yield (
            "kept: replaced packs that a run was trained on. If you will not resume it, "
            f"add --release {shlex.quote(run)}"
        )


def _saves_rows(table: str) -> bool:
    return has_trait(table, Trait.KEEPS_FORMER_ROWS)


def _is_tag(owner: str) -> bool:
    return owner.startswith(TAG_MARK)


def _remove_tag(storage: Storage, tag: str) -> None:
    storage.remove(tag_path(tag))
    storage.remove(f"{TAGS}/{tag}/{CATALOG}")


def _describe_unfinished_work(storage: Storage) -> Iterator[str]:
    """Yield a line with the size of the work that stopped runs have left, if there is any."""
    tables = catalog.table_paths(storage)
    sizes = [size for table in tables for _, size, _ in unfinished_work(storage, table)]
    if sizes:
        yield (
            f"kept: {sum(sizes) / MEGABYTE:,.1f} MB of unfinished work of stopped runs. If you "
            "will not resume them, add --days 0"
        )


def _select_pins(storage: Storage, pins: Mapping[str, str], release: Sequence[str]) -> set[str]:
    """Return the pins of the tags and training runs named in ``release``.

    ``pins`` maps each pin's path to its run. Raises ConfigError if a named run has no pin.
    """
    selected: set[str] = set()
    for name in release:
        spellings = [name.rstrip("/"), run_name(storage, name)]
        if TAG_MARK + name in pins.values():
            spellings = [TAG_MARK + name]
        paths = {path for path, run in pins.items() if run in spellings}
        if not paths:
            known = ", ".join(sorted({owner.removeprefix(TAG_MARK) for owner in pins.values()}))
            advice = f"choose from {known}" if known else "remove the option"
            raise ConfigError(f"--release {name}: {storage.root} has no such tag or run: {advice}")
        selected |= paths
    return selected


def _is_replaced(storage: Storage, pin: str) -> bool:
    """Return whether a training run's packs are no longer all in their table's current version.

    ``pin`` is the path of the JSON file that lists the run's packs, to protect them from deletion.
    """
    pinned = storage.read_json(pin)
    current = load_record(storage, pinned["table"])
    files = {part.file for part in current.parts} if current else set()
    return any(part["file"] not in files for part in pinned["parts"])
