"""The CPU time and memory of indexing samples and joining as many annotations.

    python -m benchmarks.joins FOLDER ROWS TABLES

The samples are URLs in Parquet files, and the annotations have captions of 285 characters, in
another order. FOLDER keeps the data. CPU times cover the whole machine, which must be idle.
"""

import hashlib
import shutil
import sys
import threading
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from pathlib import Path

import psutil
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.engine.table import Table, materialize
from nextscale.pipelines.recipes.images import ImageRecipe
from nextscale.pipelines.run import open_dataset_run
from nextscale.pipelines.stages.context import Run
from nextscale.pipelines.stages.index_sources.index_sources import index_sources

SHARD_ROWS = 100_000
WORDS = "A small boat lies on a beach in the evening, and gulls fly above it. " * 4


def uids(numbers: range) -> list[str]:
    return [hashlib.md5(str(number).encode()).hexdigest() for number in numbers]


def write_data(folder: Path, num_rows: int, num_tables: int) -> None:
    (folder / "samples").mkdir(parents=True)
    (folder / "captions").mkdir()
    for start in range(0, num_rows, SHARD_ROWS):
        ids = uids(range(start, min(start + SHARD_ROWS, num_rows)))
        urls = [f"https://example.org/{uid}.jpg" for uid in ids]
        pq.write_table(pa.table({"uid": ids, "url": urls}), folder / f"samples/{start}.parquet")
    for number in range(num_tables):
        ids = uids(range(number, num_rows, num_tables))
        captions = [uid + WORDS[:253] for uid in ids]
        table = pa.table({"uid": ids, "caption": captions, "score": [0.3] * len(ids)})
        pq.write_table(table, folder / f"captions/{number}.parquet")


def busy_s() -> float:
    times = psutil.cpu_times()
    return float(times.user + times.nice + times.system)


def watch_memory(peak_bytes: list[int]) -> None:
    """Record the largest private memory of any process. Ray's object store is shared."""
    while True:
        for process in (psutil.Process(), *psutil.Process().children(recursive=True)):
            with suppress(psutil.Error):
                memory = process.memory_info()
                peak_bytes[0] = max(peak_bytes[0], memory.rss - memory.shared)
        time.sleep(0.5)


def main(folder: Path, num_rows: int, num_tables: int) -> None:
    if not folder.exists():
        with ProcessPoolExecutor(1) as process:
            process.submit(write_data, folder, num_rows, num_tables).result()
    shutil.rmtree(folder / "workspace", ignore_errors=True)
    path = "../captions" if num_tables > 1 else "../captions/0.parquet"
    join = {"path": path, "by": "id", "column": "uid", "id_column": "uid"}
    source = {
        "name": "s",
        "kind": "parquet",
        "path": str(folder / "samples"),
        "annotations": [join],
    }
    recipe = ImageRecipe(dataset="d", workspace=str(folder / "workspace"), sources=[source])

    def run(storage: object, table: Table) -> TableRecord:
        started_s = busy_s()
        record = materialize(recipe.storage, table)
        print(f"{table.table}: {1e6 * (busy_s() - started_s) / num_rows:.1f} CPU s per million")
        return record

    peak_bytes = [0]
    threading.Thread(target=watch_memory, args=(peak_bytes,), daemon=True).start()
    with open_dataset_run(recipe, "", None, None):
        [samples] = index_sources(Run(recipe, run))
    print(f"largest process: {peak_bytes[0] / 1e9:.2f} GB")

    assert samples.num_rows == num_rows
    for part in samples.paths():
        rows = recipe.storage.read_table(part, ["uri", "caption"])
        uid_of_caption = pc.utf8_slice_codeunits(rows["caption"], 0, 32)
        assert uid_of_caption == pc.utf8_slice_codeunits(rows["uri"], -36, -4)


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve(), int(sys.argv[2]), int(sys.argv[3]))
