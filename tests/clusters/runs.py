"""A small dataset on S3, and commands that run in their own process or in this one."""

import hashlib
import io
import json
import os
import shlex
import subprocess
import sys
from collections.abc import Sequence
from contextlib import chdir, redirect_stderr
from pathlib import Path
from tempfile import mkstemp
from unittest.mock import patch

import cv2
import numpy as np

from nextscale.infra.image.pixels import encode_jpeg
from nextscale.infra.sql.catalog import records
from nextscale.infra.store.s3 import S3Client
from nextscale.infra.store.storage import Storage
from nextscale.tools.commands.cli import main

POOL = {"unit_rows": 4, "batch_rows": 4}
HASHES = {"name": "hashes", "operators": ["perceptual_hash"], "pool": POOL}
# An operator that imports a file next to it. It names its host, and waits while a file exists.
OPERATOR = """
import pyarrow as pa
from my_helpers import pause

def slow(batch):
    pause()
    return batch.append_column("one", pa.array([1] * len(batch), pa.int32()))
"""
HELPERS = """
import pathlib, signal, socket, time

def pause():
    assert signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, [])
    signals, host = pathlib.Path({signals!r}), socket.gethostname()
    (signals / f"computes-{{host}}").touch()
    while (signals / f"pause-{{host}}").exists():
        time.sleep(0.1)
    time.sleep(0.5)
"""


def write_photos(bucket: Storage, num_images: int) -> None:
    """Write images with captions to the folder ``source`` of the bucket."""
    for number in range(num_images):
        pixels = np.random.default_rng(number).integers(0, 255, (8, 8, 3), np.uint8)
        bucket.write(f"source/photo{number:04d}.jpg", encode_jpeg(cv2.resize(pixels, (128, 128))))
        bucket.write(f"source/photo{number:04d}.txt", f"colours number {number}".encode())


def write_recipe(folder: Path, bucket: Storage, num_images: int = 12, **settings: object) -> None:
    """Write images with captions to the bucket, and recipe.yaml with its workspace ``ws`` there."""
    write_photos(bucket, num_images)
    recipe = {
        "dataset": "photos",
        "workspace": bucket.path("ws"),
        "sources": [{"name": "a", "kind": "folder", "path": bucket.path("source")}],
        "scores": [HASHES],
        "decide": {"rules": [{"name": "small", "keep": "width >= 64"}]},
        "documents": {"level": 64},
        "tokenizer": "nextscale",
    }
    (folder / "recipe.yaml").write_text(json.dumps(recipe | settings))  # JSON is YAML


def slow_scores(folder: Path, signals: Path) -> dict[str, object]:
    """Write `OPERATOR` to a folder, and return its group of scores."""
    (folder / "my_op.py").write_text(OPERATOR)
    (folder / "my_helpers.py").write_text(HELPERS.format(signals=str(signals)))
    operator = {"use": "my_op:slow", "reads": ["width"], "columns": {"one": "int32"}}
    return {"name": "slow", "operators": [operator], "pool": POOL}


class Command(subprocess.Popen):
    """nextscale in a folder, after a ``prefix`` that selects a host."""

    def __init__(self, folder: Path, line: str, prefix: Sequence[str] = (), **variables: str):
        descriptor, name = mkstemp(".log", dir=folder)
        self.log = Path(name)
        command = [*prefix, sys.executable, "-m", "nextscale", *shlex.split(line)]
        with open(descriptor, "w") as log:
            super().__init__(
                command, cwd=folder, env=os.environ | variables, stdout=log, stderr=log
            )

    def finish(self, status: int = 0) -> str:
        """Check the exit status and that the user sees no traceback, and return the last line."""
        try:
            self.wait()  # The timeout of the test ends a command that hangs.
        finally:
            self.kill()
            self.wait()  # Otherwise, a warning about this process would fail a later test.
        output = self.log.read_text()
        assert self.returncode == status, output
        assert "Traceback" not in output, output
        return output.rstrip().rpartition("\n")[2]


def run_in_process(folder: Path, line: str, status: int = 0, **variables: str) -> str:
    """Run a command in this process, check its exit status, and return its last message.

    A `Command` needs several seconds for its imports.
    """
    messages = io.StringIO()
    S3Client.clear_instance_cache()  # A client keeps the address with which it was created.
    try:
        with chdir(folder), patch.dict(os.environ, variables), redirect_stderr(messages):
            actual_status = main(shlex.split(line))
    finally:
        S3Client.clear_instance_cache()
    output = messages.getvalue()
    assert actual_status == status, output
    assert "Traceback" not in output, output
    return output.rstrip().rpartition("\n")[2]


def contents(storage: Storage) -> dict[str, list[str]]:
    """Return the hashes of the files of every table, and of the packs."""
    files = {r.table: [r.path(part) for part in range(len(r.parts))] for r in records(storage)}
    files["packs"] = [path for path, *_ in storage.find("packs") if path.endswith(".tar")]
    return {
        table: [hashlib.sha256(storage.read(path)).hexdigest() for path in paths]
        for table, paths in files.items()
    }


def count_rows(storage: Storage) -> tuple[int, int]:
    """Return the number of documents, and of the failed rows of all tables."""
    tables = {record.table: record for record in records(storage)}
    num_failed = sum(part.num_failed for record in tables.values() for part in record.parts)
    return tables["documents/photos"].num_rows, num_failed
