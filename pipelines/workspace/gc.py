"""Remove earlier versions of tables, and unfinished work of killed runs."""

import time
from collections.abc import Iterator

from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import leases
from nextscale.infra.tables.versions import (
    KEEP_DAYS,
    load_keep_days,
    unused_answers,
    unused_files,
    unused_media,
    unused_summaries,
)
from nextscale.pipelines.recipes.built_in import is_recipe
from nextscale.pipelines.recipes.kinds import check_kind
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.recipes.locate import open_workspace

MEGABYTE = 1e6


def collect_garbage(place: str, days: float | None = None, dry_run: bool = False) -> list[str]:
    """Remove the unused files of a workspace or a recipe, and return lines with their sizes.

    Versions that were replaced in the last ``days`` are kept (default: `keep_days`). Raises
    ConfigError, and WorkspaceBusyError during a run.
    """
    storage = open_workspace(place)
    days = keep_days(storage, place) if days is None else days
    if dry_run:
        return [*_collect(storage, days, is_dry_run=True)]
    with leases.lock_workspace(storage):
        return [*_collect(storage, days, is_dry_run=False)]


def keep_days(storage: Storage, place: str) -> float:
    """Return the longest `keep_versions_days` of the last runs, and of ``place``, if a recipe."""
    days = load_keep_days(storage)
    if is_recipe(place) and check_kind(place) == "dataset":
        recipe = load_recipe(place)
        days[recipe.dataset] = recipe.keep_versions_days
    return max(days.values(), default=KEEP_DAYS)


def _collect(storage: Storage, days: float, is_dry_run: bool) -> Iterator[str]:
    """Yield the sizes of the unused files, and remove them unless it is a dry run."""
    tables, now_s = catalog.table_paths(storage), time.time()
    unused = {table: list(unused_files(storage, table, days, now_s)) for table in tables}
    unused["media"] = list(unused_media(storage, days, now_s))
    unused["responses"] = list(unused_answers(storage, tables, days, now_s))
    unused["summaries"] = list(unused_summaries(storage))
    total = 0
    for table, files in unused.items():
        size_bytes = sum(file.size_bytes for file in files)
        total += size_bytes
        if files:
            yield f"{table:<30} {len(files):>7,} files  {size_bytes / MEGABYTE:>12,.1f} MB"
        if not is_dry_run:
            for file in files:
                storage.remove(file.path)
    verb = "can be removed" if is_dry_run else "removed"
    yield f"{total / MEGABYTE:,.1f} MB {verb}, versions of the last {days:g} days are kept"
