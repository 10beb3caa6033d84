"""``nextscale gc``: remove earlier versions of tables, and unfinished work of killed runs."""

import argparse
import time
from collections.abc import Callable

from nextscale.infra import config
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import leases
from nextscale.infra.tables.versions import (
    KEEP_DAYS,
    load_keep_days,
    unused_answers,
    unused_files,
    unused_media,
)
from nextscale.pipelines.arguments import add_workspace
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.recipes.locate import RECIPE_SUFFIXES, open_workspace

MEGABYTE = 1e6


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_workspace(parser)
    parser.add_argument(
        "--days",
        type=float,
        help="keep versions that were replaced in the last DAYS days (default: the longest "
        "`keep_versions_days` of the datasets in the workspace)",
    )
    parser.add_argument("--dry-run", action="store_true", help="only show what would be removed")


def run_command(args: argparse.Namespace) -> None:
    storage = open_workspace(args.workspace)
    days = keep_days(storage, args.workspace) if args.days is None else args.days
    if args.dry_run:
        _collect(storage, days, None)
        return
    with leases.lock_workspace(storage) as confirm_lease:
        _collect(storage, days, confirm_lease)


def keep_days(storage: Storage, place: str) -> float:
    """Return the longest `keep_versions_days` of the last runs, and of ``place``, if a recipe."""
    days = load_keep_days(storage)
    if place.endswith(RECIPE_SUFFIXES) and "dataset" in config.read(place):  # not a mixture
        recipe = load_recipe(place)
        days[recipe.dataset] = recipe.keep_versions_days
    return max(days.values(), default=KEEP_DAYS)


def _collect(storage: Storage, days: float, confirm_lease: Callable[[], None] | None) -> None:
    """Print the unused files, and remove them if there is a lease."""
    is_dry_run = confirm_lease is None
    tables, now_s = catalog.table_paths(storage), time.time()
    unused = {table: list(unused_files(storage, table, days, now_s)) for table in tables}
    unused["media"] = list(unused_media(storage, days, now_s))
    unused["responses"] = list(unused_answers(storage, tables, days, now_s))
    total = 0
    for table, files in unused.items():
        size_bytes = sum(file.size_bytes for file in files)
        total += size_bytes
        if files:
            print(f"{table:<30} {len(files):>7,} files  {size_bytes / MEGABYTE:>12,.1f} MB")
        if confirm_lease is not None:
            for file in files:
                confirm_lease()  # after a long pause, a run may use the file again
                storage.remove(file.path)
    verb = "can be removed" if is_dry_run else "removed"
    print(f"{total / MEGABYTE:,.1f} MB {verb}, versions of the last {days:g} days are kept")
