"""What-if over millions of score rows: the funnel under another rule.

    python -m benchmarks.what_if [parts] [folder]

The tables and rules of decisions.py, in parts of 100,000 rows. Beside it a bare scan: DuckDB reads
every column of the same tables once.
"""

import resource
import sys
import tempfile
import time
from collections.abc import Callable

from benchmarks.decisions import DECIDE, PART_ROWS, TABLES, records, write_tables
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import scan
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.decisions.columns import ScoredPart
from nextscale.pipelines.decisions.snapshot import Decided
from nextscale.pipelines.reports.what_if import change_rules, count_outcome
from nextscale.pipelines.sources.parts import dataset_parts
from nextscale.pipelines.sources.source import Source


def decided(storage: Storage, parts: int) -> Decided:
    samples, *groups = records(parts)
    places = dataset_parts((Source(name="web", kind="folder", path="x"),), (samples,))
    scored = tuple(ScoredPart(place, tuple(groups)) for place in places)
    return Decided(storage, "web", DECIDE, scored, stale=False)


def scan_bare(storage: Storage, parts: int) -> str:
    with catalog.connect(storage, views=False) as con:
        for record, schema in zip(records(parts), TABLES.values(), strict=True):
            columns = ", ".join(f'max("{name}")' for name in schema.names if name != "error")
            con.execute(f"SELECT {columns} FROM {scan(storage, record)}").fetchall()
    return "every column"


def what_if(storage: Storage, parts: int) -> str:
    made = decided(storage, parts)
    with catalog.connect(storage, views=False) as con:
        config = change_rules(made.config, ["aesthetic > 4"])
        found = count_outcome(con, made, config)
    return f"{found.selected.total():,} kept, {found.repeats.total():,} repeats"


def main(parts: int = 10, folder: str = "") -> None:
    with tempfile.TemporaryDirectory() as temporary:
        storage = Storage(folder or temporary)
        if len(storage.names("scores/web/models")) < parts:
            write_tables(storage, parts)
        works: tuple[Callable[[Storage, int], str], ...] = (scan_bare, what_if)
        bare = 0.0
        for work in works:
            start, cpu_start = time.perf_counter(), time.process_time()
            told = work(storage, parts)
            seconds, cpu_seconds = time.perf_counter() - start, time.process_time() - cpu_start
            bare = bare or seconds
            peak_mib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
            print(
                f"{work.__name__:<10} {parts * PART_ROWS:>12,} rows {seconds:6.1f} s "
                f"(CPU {cpu_seconds:6.1f} s), {seconds / bare:5.2f} x bare, peak so far "
                f"{peak_mib:5.0f} MiB  {told}",
                flush=True,
            )


if __name__ == "__main__":
    main(*map(int, sys.argv[1:2]), *sys.argv[2:3])
