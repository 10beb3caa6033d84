"""The bytes that the paper's recipe reads from tars on S3. The floor reads the tars once."""

import os
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import yaml
from s3fs import S3FileSystem

import nextscale
from benchmarks.breadth.measure import Result, run_command, write_recipe
from benchmarks.web_scale import shards, stubs
from nextscale.examples.demo.photographs import read_photographs
from nextscale.infra.store.storage import Storage
from nextscale.operators.image import signature
from nextscale.pipelines.engine.table import Table

NUM_IMAGES = 600
BUCKET = "s3://source"
OUTSIDE = "outside of tables"


def measure(folder: Path, scale: float) -> Iterator[Result]:
    (folder / "photos").mkdir()
    for number, photograph in enumerate(read_photographs()):
        (folder / f"photos/{number}.jpg").write_bytes(photograph.read())
    draw = shards.web_images(folder / "photos")
    shards.write_shards(folder / "tars", max(30, round(scale * NUM_IMAGES)), draw)
    tar = (folder / "tars/00000.tar").read_bytes()
    use_stubs(folder)

    with serve("tests.s3_server") as port, serve("benchmarks.web_scale.server", "3") as url:
        os.environ["AWS_ENDPOINT_URL"] = f"http://127.0.0.1:{port}"
        os.environ.update(AWS_ACCESS_KEY_ID="testing", AWS_SECRET_ACCESS_KEY="testing")
        Storage(BUCKET).fs.mkdir(BUCKET)
        Storage(BUCKET).write("00000.tar", tar)

        tree = yaml.safe_load(Path(nextscale.__path__[0], "pipelines/images.yaml").read_text())
        tree |= {"workspace": str(folder / "workspace"), "documents": {"level": 256}}
        tree["sources"][0]["path"] = BUCKET
        tree["captions"]["operator"] |= {"base_url": url, "min_match": None}
        tree["decide"] = {"rules": [{"name": "small", "keep": "least(width, height) >= 256"}]}
        with count_bytes() as bytes_by_table:
            run_command("pack", write_recipe(folder / "photos.yaml", tree), "--num-cpus", 1)

    del bytes_by_table[OUTSIDE]  # The checks before a run only read the first samples.
    for table, num_bytes in (*bytes_by_table.items(), ("all tables", bytes_by_table.total())):
        yield Result(f"reading from S3 for {table}", "MB", num_bytes / 1e6, len(tar) / 1e6)


def use_stubs(folder: Path) -> None:
    """Replace the networks that a GPU would run, and OCR."""
    os.environ[stubs.FOLDER_VARIABLE] = str(folder)
    stubs.for_real_media()
    signature._measure = lambda _: {"signature": 0.0}


@contextmanager
def serve(module: str, *arguments: str) -> Iterator[str]:
    """Run a server on this machine, and yield the line with which it reports its address."""
    command = [sys.executable, "-m", module, *arguments]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    with subprocess.Popen(command, text=True, **pipes) as server:
        try:
            yield server.stdout.readline().strip()
        finally:
            server.kill()


@contextmanager
def count_bytes() -> Iterator[Counter[str]]:
    """Count the bytes that S3 sends, by the kind of table that is being computed."""
    counts: Counter[str] = Counter()
    tables = [OUTSIDE]
    call = S3FileSystem._call_s3
    materialize = Table.materialize

    async def counted_call(client: S3FileSystem, method: str, *arguments: Any, **options: Any):
        response = await call(client, method, *arguments, **options)
        if method == "get_object":
            counts[tables[-1]] += response["ContentLength"]
        return response

    def named_materialize(table: Table, *arguments: Any, **options: Any):
        tables.append(f"`{table.table.partition('/')[0]}`")
        record = materialize(table, *arguments, **options)
        tables.pop()
        return record

    with ExitStack() as patches:
        patches.enter_context(mock.patch.object(S3FileSystem, "_call_s3", counted_call))
        patches.enter_context(mock.patch.object(Table, "materialize", named_materialize))
        yield counts
