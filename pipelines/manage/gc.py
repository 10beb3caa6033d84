"""``nextscale gc``: remove earlier versions of tables, and unfinished work of killed runs."""

import argparse
import time

from nextscale.infra.sql import catalog
from nextscale.infra.tables.versions import KEEP_DAYS, unused_answers, unused_files, unused_media
from nextscale.pipelines.arguments import add_workspace, open_workspace

MEGABYTE = 1e6


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_workspace(parser)
    parser.add_argument(
        "--days",
        type=float,
        default=KEEP_DAYS,
        help="keep versions that were replaced in the last DAYS days (default: %(default)g)",
    )
    parser.add_argument("--dry-run", action="store_true", help="only show what would be removed")


def run_command(args: argparse.Namespace) -> None:
    storage, now_s = open_workspace(args.workspace), time.time()
    tables = catalog.table_paths(storage)
    unused = {table: list(unused_files(storage, table, args.days, now_s)) for table in tables}
    unused["media"] = list(unused_media(storage, args.days, now_s))
    unused["responses"] = list(unused_answers(storage, tables, args.days, now_s))
    total = 0
    for table, files in unused.items():
        size_bytes = sum(file.size_bytes for file in files)
        total += size_bytes
        if files:
            print(f"{table:<30} {len(files):>7,} files  {size_bytes / MEGABYTE:>12,.1f} MB")
        for file in files if not args.dry_run else ():
            storage.remove(file.path)
    verb = "can be removed" if args.dry_run else "removed"
    print(f"{total / MEGABYTE:,.1f} MB {verb}")
