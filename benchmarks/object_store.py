"""Requests and bytes of an S3 server for typical work, compared with the bytes that it needs.

    python -m benchmarks.object_store

The server is moto in its own process, which counts all requests and the bytes of its responses.
"""

import io
import json
import os
import socket
import subprocess
import sys
import tarfile
import time
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stdout
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from PIL import Image
from skimage import data

from nextscale.infra.cluster import session
from nextscale.infra.schema import digest
from nextscale.infra.sql.catalog import records
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import save_record
from nextscale.pipelines.commands.cli import main as nextscale
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.phases.curate.flow import score
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.run import curate
from nextscale.pipelines.sources.index import (
    files_table,
    index_files,
    index_phase,
    list_source,
)
from nextscale.pipelines.sources.source import Source

BUCKET = "s3://measured"
PER_TAR = 500
SIDE = 256

# Each query with the columns that it needs, by table.
QUERIES = {
    "SELECT count(*) FROM samples": {"samples": []},
    "SELECT status, count(*) FROM decisions GROUP BY 1": {"decisions": ["status"]},
    "SELECT reason, count(*) FROM decisions GROUP BY 1": {"decisions": ["reason"]},
    "SELECT avg(clarity) FROM scores_heuristics": {"scores": ["clarity"]},
    "SELECT sample_id FROM scores_heuristics ORDER BY clarity LIMIT 5": {
        "scores": ["sample_id", "clarity"]
    },
    "SELECT width, count(*) FROM scores_heuristics GROUP BY 1": {"scores": ["width"]},
    "SELECT sum(length) FROM samples": {"samples": ["length"]},
    "SELECT key FROM samples WHERE caption LIKE '%1%'": {"samples": ["key", "caption"]},
    "SELECT status, avg(clarity) FROM decisions JOIN scores_heuristics USING (sample_id) "
    "GROUP BY 1": {"decisions": ["sample_id", "status"], "scores": ["sample_id", "clarity"]},
    "SELECT status, count(*) FROM results GROUP BY 1": {
        "decisions": ["sample_id", "status"],
        "samples": ["sample_id", "error"],
        "scores": ["sample_id", "error"],
    },
}


def serve(port: int) -> None:
    """Run moto, and return the counts since the last call at ``/counts``."""
    from moto.moto_server.werkzeug_app import (
        DomainDispatcherApplication,
        MotoRequestHandler,
        create_backend_app,
    )
    from werkzeug.serving import run_simple

    app = DomainDispatcherApplication(create_backend_app)
    counts: Counter[str] = Counter()

    def counted(environ: dict[str, Any], start_response: Callable[..., Any]) -> Any:
        if environ["PATH_INFO"] == "/counts":
            answer = json.dumps(counts).encode()
            counts.clear()
            start_response("200 OK", [("Content-Length", str(len(answer)))])
            return [answer]
        method = environ["REQUEST_METHOD"]
        is_list = method == "GET" and "list-type" in environ["QUERY_STRING"]
        body = b"".join(app(environ, start_response))
        counts["LIST" if is_list else method] += 1
        counts["bytes"] += len(body) if method == "GET" and not is_list else 0
        return [body]

    run_simple("127.0.0.1", port, counted, threaded=True, request_handler=MotoRequestHandler)


@contextmanager
def running_server() -> Iterator[str]:
    """Start the server, select it with the AWS variables, and return its address."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    command = [sys.executable, __file__, "serve", str(port)]
    server = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    address = f"http://127.0.0.1:{port}"
    os.environ |= {
        "AWS_ENDPOINT_URL": address,
        "AWS_ACCESS_KEY_ID": "testing",
        "AWS_SECRET_ACCESS_KEY": "testing",
        "AWS_DEFAULT_REGION": "us-east-1",
    }
    try:
        while True:
            try:
                urllib.request.urlopen(f"{address}/counts", timeout=5).close()
                break
            except OSError:
                assert server.poll() is None, "the S3 server did not start"
                time.sleep(0.2)
        yield address
    finally:
        server.kill()
        server.wait()


def write_tars(storage: Storage, num_images: int, side: int) -> int:
    """Write JPEGs with captions, as img2dataset does. Returns the bytes of headers and captions."""
    photograph = data.astronaut()
    rng = np.random.default_rng(0)
    needed = 0
    for first in range(0, num_images, PER_TAR):
        buffer = io.BytesIO()
        with tarfile.open(fileobj=buffer, mode="w") as tar:
            for number in range(first, min(first + PER_TAR, num_images)):
                y, x = rng.integers(0, 512 - 128, 2)
                crop = Image.fromarray(photograph[y : y + 128, x : x + 128]).resize((side, side))
                noise = rng.integers(0, 24, (side, side, 3), np.uint8)
                image = io.BytesIO()
                Image.fromarray(np.asarray(crop) // 2 + noise).save(image, "JPEG", quality=90)
                caption = f"Crop {number} of a photograph.".encode()
                for suffix, content in (("jpg", image.getvalue()), ("txt", caption)):
                    member = tarfile.TarInfo(f"{number:08d}.{suffix}")
                    member.size = len(content)
                    tar.addfile(member, io.BytesIO(content))
                needed += 2 * tarfile.BLOCKSIZE + len(caption)
        storage.write(f"{first:08d}.tar", buffer.getvalue())
    return needed


def write_table(storage: Storage) -> int:
    """Write a table of 100 MB, and return the bytes of its column ``score`` and of its footer."""
    rng = np.random.default_rng(0)
    rows = 400_000
    values = {
        "id": pa.array(np.arange(rows)),
        "score": pa.array(rng.random(rows)),
        "text": pa.array([rng.bytes(240) for _ in range(rows)], pa.binary()),
    }
    table = pa.table(values)
    storage.write_part("table.parquet", table, table.schema, "id")
    return column_bytes(storage, "table.parquet", ["score"])


def column_bytes(storage: Storage, path: str, names: list[str]) -> int:
    """Return the compressed size of these columns of a Parquet file, and of its footer."""
    metadata = pq.read_metadata(io.BytesIO(storage.read(path)))
    groups = [metadata.row_group(i) for i in range(metadata.num_row_groups)]
    chunks = [group.column(i) for group in groups for i in range(group.num_columns)]
    sizes = [c.total_compressed_size for c in chunks if c.path_in_schema.split(".")[0] in names]
    return sum(sizes) + metadata.serialized_size + 8


class Measurement:
    """Measures work with the counts of a server."""

    def __init__(self, address: str) -> None:
        self.address = address

    def counts(self) -> dict[str, int]:
        """Return the counts since the last call."""
        with urllib.request.urlopen(f"{self.address}/counts") as answer:
            counts: dict[str, int] = json.load(answer)
        return counts

    def __call__(self, name: str, needed: int, work: Callable[[], Any]) -> None:
        """Print the requests and bytes of some work, which needs at least ``needed`` bytes."""
        self.counts()
        work()
        counts = self.counts()
        num_bytes = counts.pop("bytes", 0)
        kinds = ", ".join(f"{count} {kind}" for kind, count in sorted(counts.items()))
        print(
            f"{name:<36} {sum(counts.values()):>6,} requests ({kinds}), {num_bytes / 1e6:.2f} MB, "
            f"{num_bytes / needed:.2f} of the minimum"
        )


def run_query(query: str) -> None:
    with redirect_stdout(io.StringIO()):
        assert nextscale(["sql", query, "-w", f"{BUCKET}/workspace"]) == 0


def needed_by(tables: dict[str, list[str]]) -> int:
    """Return the bytes of these columns of the workspace, with the footers of their files."""
    storage = Storage(f"{BUCKET}/workspace")
    parts = [
        (record.path(part), tables[record.table.partition("/")[0]])
        for record in records(storage)
        if record.table.partition("/")[0] in tables
        for part in range(len(record.parts))
    ]
    return sum(column_bytes(storage, path, names) for path, names in parts)


def repeat_rows(storage: Storage, copies: int) -> None:
    """Replace the samples, scores and decisions by tables with more rows and other values."""
    rng = np.random.default_rng(0)

    def change(name: str, values: pa.ChunkedArray, copy: int) -> pa.Array | pa.ChunkedArray:
        if name in ("sample_id", "key"):
            return pa.array([digest(str(copy), value)[:16] for value in values.to_pylist()])
        if pa.types.is_floating(values.type) or name == "length":
            return pa.array(values.to_numpy() * rng.uniform(0.5, 1.5, len(values))).cast(
                values.type, safe=False
            )
        return values

    for record in records(storage, {"samples", "scores", "decisions"}):
        rows = storage.read_table(record.path(0))
        columns = list(zip(rows.column_names, rows.columns, strict=True))
        table = pa.concat_tables(
            pa.table({name: change(name, values, copy) for name, values in columns})
            for copy in range(copies)
        )
        storage.write_part(f"{record.table}/repeated.parquet", table, rows.schema, record.key)
        part = replace(record.parts[0], file="repeated.parquet", num_rows=len(table))
        save_record(storage, replace(record, parts=(part,)))


def measure_queries(measure: Measurement) -> None:
    """Print the counts of each query."""
    for query, tables in QUERIES.items():
        measure(query[:36], needed_by(tables), partial(run_query, query))


def index(source: Source) -> None:
    rows = list(index_files(source, files_table(list_source(source))))
    assert not any(row.get("error") for row in rows)


def main() -> None:
    with running_server() as address, session(num_cpus=2):
        Storage(BUCKET).fs.mkdir("measured")
        measure = Measurement(address)
        for side, num_images in ((256, 1_500), (2_048, 150)):
            storage = Storage(f"{BUCKET}/{side}")
            needed = write_tars(storage, num_images, side)
            source = Source(name="tars", kind="webdataset", path=storage.root)
            measure(f"index {num_images:,} images, {side} px", needed, partial(index, source))
        storage = Storage(BUCKET)
        needed = write_table(storage)
        measure("one column", needed, lambda: storage.read_table("table.parquet", ["score"]))

        write_tars(Storage(f"{BUCKET}/phase"), 1_000, 256)
        recipe = build_recipe(
            {
                "dataset": "crops",
                "workspace": f"{BUCKET}/workspace",
                "sources": [{"name": "crops", "kind": "webdataset", "path": f"{BUCKET}/phase"}],
                "scores": [{"name": "heuristics", "operators": ["clarity"]}],
                "decide": {"rules": [{"name": "clear", "keep": "clarity > 0"}]},
            }
        )
        [source] = recipe.sources
        samples = materialize(
            recipe.storage, index_phase(recipe.storage, source, list_source(source))
        )
        lengths = recipe.storage.read_table(samples.path(0), ["length"])["length"]
        needed = sum(lengths.to_pylist()) + needed_by({"samples": ["uri", "offset", "length"]})
        measure("score 1,000 images", needed, lambda: score(recipe, source, samples))
        curate(recipe)
        measure_queries(measure)
        repeat_rows(recipe.storage, 200)
        print("200,000 samples:")
        measure_queries(measure)


if __name__ == "__main__":
    if sys.argv[1:2] == ["serve"]:
        serve(int(sys.argv[2]))
    else:
        main()
