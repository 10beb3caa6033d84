"""CPU time of the steps that create packs, in a first run and after 1% of new documents.

    python -m benchmarks.packs_growth [documents] [--shards] [--hold-out 0.0001] [--folder FOLDER]

The tables are synthetic, with parts of the real sizes: a caption and an image in each document, and
some of them held out. Without ``--shards``, images have no codes and shards are not written. Tasks
run in a second process, so that the driver's time includes sending them. Requests are the reads and
writes of `Storage`, with 4 for a Parquet file; they lack those of DuckDB. FOLDER keeps the tables.
"""

import argparse
import multiprocessing
import pickle
import re
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Any

import duckdb
import numpy as np
import pyarrow as pa

from nextscale.infra.schema import SAMPLES, TOKENS, digest
from nextscale.infra.sequence.layout import Image, Text, count
from nextscale.infra.sequence.schedules import parse_schedule
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.decision_schemas import DECISIONS
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.packing.best_fit import MIN_COMPILED, best_fit
from nextscale.packing.cost import flop_coefficients, qwen2_5
from nextscale.packing.strategies import Packing
from nextscale.pipelines.engine import tasks
from nextscale.pipelines.stages.hold_out.hold_out import HeldOutTable, Split
from nextscale.pipelines.stages.pack import packed_versions, write_packs, write_shards
from nextscale.pipelines.stages.pack.count_mix import write_mix
from nextscale.pipelines.stages.pack.document_facts import read_facts
from nextscale.pipelines.stages.pack.pack import validation_packs
from nextscale.pipelines.stages.pack.spec import PackComponent

SOURCE_ROWS, TOKEN_ROWS = 100_000, 2_048
SCHEDULE = parse_schedule("1x1 2x2 3x3 4x4 5x5 6x6 7x7 8x8 10x10 12x12 14x14 16x16")
SCORES = pa.schema([("sample_id", pa.string()), ("sha256", pa.string())])
METADATA = {
    "tokens/web-256": {"tokenizer_id": "t", "vocabulary_id": "v", "level": 256}
    | {"num_codes": 16_384, "text_vocab_size": 151_936},
    "scores/web/all": {"columns": [["sha256", "string", "", ""]]},
}
Records = dict[str, TableRecord]
totals = Counter[str]()


@cache
def template(with_codes: bool) -> pa.Table:
    """Return tokens with captions of 5 to 200 ids."""
    rng, rows = np.random.default_rng(0), []
    for length in rng.integers(5, 200, TOKEN_ROWS):
        ids, codes = rng.integers(0, 5000, length), rng.integers(0, 16_384, SCHEDULE.num_codes)
        image = {"kind": "image", "role": "target", "loss": True, "schedule": str(SCHEDULE)}
        image |= dict.fromkeys(("input_xor", "target_codes"), codes if with_codes else [])
        image["sampled"] = [0] * SCHEDULE.num_scales
        segments = [{"kind": "text", "loss": True, "text_ids": ids}, image]
        counts = count([Text(ids), Image(SCHEDULE, codes, codes)])._asdict()
        rows.append({"task": "t2i", "source": "web", "segments": segments, **counts})
    return pa.Table.from_pylist(rows, TOKENS)


def grow(storage: Storage, records: Records, num_rows: int, with_codes: bool) -> Records:
    """Return the tables with further parts."""
    parts = {table: list(record.parts) for table, record in records.items()}

    def write(table: str, origin: str, schema: pa.Schema, key: str, values: dict[str, Any]) -> None:
        size, file = len(values[key]), f"{origin.replace('/', '-')}.parquet"
        rows = pa.table({f.name: values.get(f.name, pa.nulls(size, f.type)) for f in schema})
        version = storage.write_part(f"{table}/{file}", rows, schema, key)
        parts.setdefault(table, []).append(Part(file, size, 0, origin, version, version))

    for start in range(0, num_rows, SOURCE_ROWS):
        origin = f"web/{len(parts.get('samples/web', ())):05d}"
        rows = duckdb.sql(f"""
            SELECT '{origin}/' || range AS key, md5(key) AS sample_id, [sample_id] AS sample_ids,
                md5(sample_id) AS doc_id, sha256(key) AS sha256, 'image' AS media,
                'kept' AS status, 1 AS repeats
            FROM range({min(SOURCE_ROWS, num_rows - start)})
        """).to_arrow_table()
        columns = {name: rows[name] for name in rows.column_names}
        write("samples/web", origin, SAMPLES, "sample_id", columns)
        write("scores/web/all", origin, SCORES, "sample_id", columns)
        write("decisions/web", origin, DECISIONS, "sample_id", columns)
        firsts = range(0, len(rows), TOKEN_ROWS)
        for number, first in enumerate(firsts, 1):
            ids = {
                name: rows[name][first : first + TOKEN_ROWS] for name in ("doc_id", "sample_ids")
            }
            others = template(with_codes)[: len(ids["doc_id"])]
            values = {name: others[name] for name in TOKENS.names} | ids
            write("tokens/web-256", f"{origin}/{number}of{len(firsts)}", TOKENS, "doc_id", values)
    return {
        table: TableRecord(table, "", digest(table), "", tuple(files), METADATA.get(table, {}))
        for table, files in parts.items()
    }


def write_tables(folder: str, num_rows: int, with_codes: bool) -> None:
    first = grow(Storage(folder), {}, num_rows, with_codes)
    grown = grow(Storage(folder), first, num_rows // 100, with_codes)
    Path(folder, "records").write_bytes(pickle.dumps((first, grown)))


def count_requests() -> None:
    def counted(function: Callable[..., Any], weight: int) -> Callable[..., Any]:
        return lambda *args, **kw: totals.update(requests=weight) or function(*args, **kw)

    for name, weight in (("read", 1), ("write", 1), ("read_table", 4), ("open", 4)):
        setattr(Storage, name, counted(getattr(Storage, name), weight))

    def read_facts_timed(*args: Any) -> pa.Table:
        started = time.process_time()
        facts = read_facts(*args)
        totals.update(facts_ms=round(1000 * (time.process_time() - started)))
        return facts

    vars(packed_versions).update(read_facts=read_facts_timed)


def run_task(work: Callable[..., Any], values: tuple[Any, ...]) -> tuple[Any, Counter[str]]:
    totals.clear()
    started = time.process_time()
    result = work(*values)
    totals.update(task_ms=round(1000 * (time.process_time() - started)))
    return result, totals


def measure(name: str, step: Callable[[Storage], TableRecord], storage: Storage) -> TableRecord:
    totals.clear()
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak of the memory
    started = time.process_time()
    record = step(storage)
    [peak_kib] = re.findall(r"VmHWM:\s+(\d+)", Path("/proc/self/status").read_text())
    print(
        f"{name:<24} {time.process_time() - started:>9.2f} {totals['task_ms'] / 1000:>8.2f} "
        f"{int(peak_kib) / 1024:>11,.0f} "
        f"{totals['requests']:>9,} {sum(f[1] for f in storage.find(record.table)) / 1e6:>10.1f}",
        flush=True,
    )
    return record


def count_mix(packs: write_packs.PackTable, record: TableRecord, storage: Storage) -> TableRecord:
    write_mix(storage, packs)
    return record


def run(folder: str, with_shards: bool, hold_out: float, pool: ProcessPoolExecutor) -> None:
    def each_in_pool(work: Callable[..., Any], arguments: Iterable[Any]) -> Iterator[Any]:
        for values in arguments:
            result, counts = pool.submit(run_task, work, values).result()
            totals.update(counts)
            yield result

    vars(tasks).update(uses_ray=lambda: True, _map_on_ray=each_in_pool)
    write_packs.PackTable._write_codebook = lambda *_: None  # type: ignore[method-assign]
    if not with_shards:
        write_shards.write_shards = lambda *_, **__: None
    count_requests()
    best_fit(*np.ones((2, MIN_COMPILED), np.int64), 9)  # compiled before the clock starts
    storage, coefficients = Storage(folder), flop_coefficients(qwen2_5("7b"), checkpointing=True)
    for kind in ("packs", "held_out"):
        storage.remove(kind)
    print(f"{'':<24}  driver s  tasks s  driver MiB  requests  stored MB")
    first, grown = pickle.loads(Path(folder, "records").read_bytes())
    for name, records in (("first run", first), ("1% more", grown)):
        tokens = records.pop("tokens/web-256")
        split = Split("web", tuple(records.values()), hold_out)
        table = HeldOutTable.from_splits("held_out/web", (split,))
        held_out = measure(f"{name}: held out", table.materialize, storage)
        component = PackComponent("web", tokens, decisions=(records["decisions/web"],))
        components = (replace(component, held_out=(held_out,)),)
        packs = write_packs.PackTable("web", components, Packing(), coefficients, append=True)
        record = measure(f"{name}: packs", packs.materialize, storage)
        print(f"{'  of it, facts of the mix':<34} {totals['facts_ms'] / 1000:>8.2f}")
        measure(f"{name}: mix", partial(count_mix, packs, record), storage)
        measure(f"{name}: validation", validation_packs("validation", packs).materialize, storage)
    plan = (storage.read_table(path, ["doc_id", "pack"]) for path in record.metadata["plan"][-2:])
    print(f"{record.num_rows:,} packs, {digest(*(str(rows.to_pydict()) for rows in plan))[:12]}")


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("documents", type=int, nargs="?", default=1_000_000)
    parser.add_argument("--shards", action="store_true")
    parser.add_argument("--hold-out", type=float, default=0.0001, help="Fraction of the documents.")
    parser.add_argument("--folder")
    args = parser.parse_args()
    context = multiprocessing.get_context("spawn")
    with (
        tempfile.TemporaryDirectory() as temporary,
        ProcessPoolExecutor(1, context, count_requests) as pool,
    ):
        folder = args.folder or temporary
        if not Path(folder, "records").exists():
            pool.submit(write_tables, folder, args.documents, args.shards).result()
        run(folder, args.shards, args.hold_out, pool)


if __name__ == "__main__":
    main()
