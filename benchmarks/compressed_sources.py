"""Memory for a large JSON array, and the CPU time of compressed lines.

python -m benchmarks.compressed_sources array 1000   # megabytes
python -m benchmarks.compressed_sources lines 200
"""

import json
import random
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pyarrow as pa

from nextscale.infra.cluster import session
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.sources.index import (
    BARE_SAMPLES,
    files_table,
    index_files,
    index_phase,
    list_source,
)
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.sources.source import Source

WORDS = (Path(__file__).parents[1] / "docs/reference/tables.md").read_text().split()


def text(num_words: int) -> str:
    return " ".join(random.choices(WORDS, k=num_words))


def array(folder: Path, num_bytes: int) -> None:
    """Index conversations of 1 kB, as LLaVA's, and watch the memory of all processes."""
    answers = [text(130) for _ in range(10_000)]
    with (folder / "chats.json").open("w") as file:
        while file.tell() < num_bytes:
            turns = ("human", "<image>\nWhat is this?"), ("gpt", random.choice(answers))
            row = {"id": file.tell(), "image": f"{file.tell()}.jpg"}
            row["conversations"] = [{"from": role, "value": value} for role, value in turns]
            file.write(("," if file.tell() else "[") + json.dumps(row, indent=1))
        file.write("]")
    source = Source(name="s", kind="jsonl", path=folder / "chats.json", media="conversation")
    storage, driver, peak = Storage(str(folder / "workspace")), psutil.Process(), 0
    with session(), ThreadPoolExecutor() as threads:
        started = time.time()
        phase = index_phase(storage, source, list_source(source))
        record = threads.submit(materialize, storage, phase)
        while not record.done():
            time.sleep(0.1)
            peak = max(peak, *map(rss, [driver, *driver.children(recursive=True)]))
    rows = f"{record.result().num_rows:,} rows, {record.result().num_failed} failed"
    print(f"{rows}, {time.time() - started:.0f} s, largest process {peak / 1e6:.0f} MB")


def rss(process: psutil.Process) -> int:
    try:
        return process.memory_info().rss
    except psutil.NoSuchProcess:
        return 0


def lines(folder: Path, num_bytes: int) -> None:
    """Index pages of 3 kB, and read them in batches as a phase does."""
    rows = (json.dumps({"text": text(450)}) + "\n" for _ in range(num_bytes // 3_000))
    data = "".join(rows).encode()
    (folder / "a.jsonl").write_bytes(data)
    for suffix, codec in ("zst", "zstd"), ("gz", "gzip"):
        (folder / f"a.jsonl.{suffix}").write_bytes(pa.compress(data, codec, asbytes=True))
    times = {}
    for name in "a.jsonl", "a.jsonl.zst", "a.jsonl.gz":
        source, started = Source(name="s", kind="jsonl", path=folder / name), time.process_time()
        found = index_files(source, files_table(list_source(source)))
        samples = pa.Table.from_pylist(list(found), BARE_SAMPLES)
        for start in range(0, len(samples), 64):
            assert not read_media(source, samples.slice(start, 64))["bytes"].null_count
        times[name] = time.process_time() - started
        print(f"{name}: {times[name]:.1f} s, ratio {times[name] / times['a.jsonl']:.2f}")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        {"array": array, "lines": lines}[sys.argv[1]](Path(temporary), int(sys.argv[2]) * 10**6)
