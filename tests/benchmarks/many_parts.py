"""Time of `nextscale sql` for a table whose rows are in many tiny parts.

    python tests/benchmarks/many_parts.py [parts ...]

All parts have the same content. Times are CPU times, and contain the listing of the parts.
"""

import io
import sys
import tempfile
import time
from contextlib import redirect_stdout
from pathlib import Path

import pyarrow as pa

from nextscale.infra.schema import SAMPLES
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import Part, TableRecord, merge_small_parts, save_record
from nextscale.pipelines.cli import main as nextscale

ROWS_PER_PART = 2


def write_samples(storage: Storage, num_parts: int) -> None:
    schema = pa.schema([field.remove_metadata() for field in SAMPLES])
    rows = [{"sample_id": str(number), "source": "s"} for number in range(ROWS_PER_PART)]
    storage.write_part("samples/s/part", pa.Table.from_pylist(rows, schema), SAMPLES, "sample_id")
    content, parts = storage.read("samples/s/part"), []
    for number in range(num_parts):
        part = Part(f"s-{number:06d}.parquet", ROWS_PER_PART, version=str(number))
        Path(storage.path(f"samples/s/{part.file}")).write_bytes(content)
        parts.append(part)
    record = TableRecord("samples/s", "", "", "sample_id", tuple(parts))
    started = time.process_time()
    save_record(storage, merge_small_parts(storage, record))
    print(f"{num_parts:>7,} parts: merged in {time.process_time() - started:.2f} s", end=", ")


def main(*counts: int) -> None:
    for num_parts in counts or (1_000, 10_000, 100_000):
        with tempfile.TemporaryDirectory() as folder:
            write_samples(Storage(folder), num_parts)
            started, output = time.process_time(), io.StringIO()
            with redirect_stdout(output):
                nextscale(["sql", "SELECT count(*) FROM samples", "-w", folder, "--format=table"])
            print(f"queried in {time.process_time() - started:.2f} s", flush=True)
            assert str(ROWS_PER_PART * num_parts) in output.getvalue()


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
