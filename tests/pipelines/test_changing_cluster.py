"""A run on a cluster with its workspace on S3, in which nodes and the driver die."""

import hashlib
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
from pathlib import Path
from threading import Thread

import pytest
from moto.moto_server.werkzeug_app import (
    DomainDispatcherApplication,
    MotoRequestHandler,
    create_backend_app,
)
from werkzeug.serving import make_server

from nextscale.infra.sql.catalog import records
from nextscale.infra.store.s3 import S3Client
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.phases.tokenize import token_phases
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.run import pack_table

START = [sys.executable, "-m", "ray.scripts.scripts", "start", "--block"]
START += ["--disable-usage-stats", f"--object-store-memory={100 << 20}"]
PHASES = ("samples", "scores", "captions", "documents", "tokens")


class Cluster:
    """A head that runs no tasks, and nodes that can be replaced at any time."""

    def __init__(self, log):
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            port = free.getsockname()[1]
        self.log, self.address, self.nodes = log, f"127.0.0.1:{port}", []
        self.head = self._start("--head", f"--port={port}", "--num-cpus=0")

    def _start(self, *options):
        return subprocess.Popen([*START, *options], stdout=self.log, stderr=self.log)

    def add_node(self):
        self.nodes.append(self._start(f"--address={self.address}", "--num-cpus=1"))

    def kill_node(self):
        node = self.nodes.pop(0)
        node.kill()
        node.wait()

    def close(self):
        while self.nodes:
            self.kill_node()
        self.head.kill()
        self.head.wait()


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    with tempfile.TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True) as folder:
        monkeypatch.setenv("RAY_TMPDIR", folder)  # the paths of sockets must be short
        monkeypatch.setenv("RAY_AUTH_MODE", "disabled")  # or each machine needs the token's file
        monkeypatch.setenv("RAY_health_check_period_ms", "300")  # a node is lost after 5 checks
        with (tmp_path / "nodes.log").open("w") as log:
            cluster = Cluster(log)
            yield cluster
            cluster.close()


@pytest.fixture
def store(monkeypatch):
    """An S3 server in this process, which calls ``on_write`` before it writes a file."""
    moto = DomainDispatcherApplication(create_backend_app)

    def answer(environ, start_response):
        if environ["REQUEST_METHOD"] == "PUT":
            server.on_write(environ["PATH_INFO"])
        return moto(environ, start_response)

    server = make_server("127.0.0.1", 0, answer, threaded=True, request_handler=MotoRequestHandler)
    server.on_write = lambda _: None
    Thread(target=server.serve_forever, daemon=True).start()
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.port}")
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "testing")
    S3Client.clear_instance_cache()
    S3Client(use_listings_cache=False).mkdir("test")
    yield server
    S3Client.clear_instance_cache()
    server.shutdown()


def contents(storage):
    """Return the hashes of the files of every table, whose names depend on the source's path."""
    files = {r.table: [r.path(part) for part in range(len(r.parts))] for r in records(storage)}
    files["packs"] = [path for path, *_ in storage.find("packs") if path.endswith(".tar")]
    return {
        table: [hashlib.sha256(storage.read(path)).hexdigest() for path in paths]
        for table, paths in files.items()
    }


@pytest.mark.integration
def test_nodes_and_the_driver_die_in_each_phase(cluster, store, photos, tmp_path, curate_here):
    """The run starts with one node, and others join late."""
    source = Storage("s3://test/photos")
    for file in photos.iterdir():
        source.write(file.name, file.read_bytes())
    pool = {"workers": 2, "unit_rows": 2, "batch_rows": 2}
    recipe = {
        "dataset": "images",
        "workspace": "s3://test/workspace",
        "sources": [{"name": "a", "kind": "folder", "path": source.root, "part_rows": 4}],
        "scores": [{"name": "heuristics", "operators": ["clarity"], "pool": pool}],
        "decide": {"rules": [{"name": "clear", "keep": "clarity > 0"}]},
        "captions": {"operator": {"engine": "given"}, "pool": pool},
        "documents": {"level": 256, "pool": pool},
        "tokenize": {"operator": {"level": 256}, "pool": pool},
        "pack": {"packing": {"tokens_per_pack": 2816}, "cost_model": "qwen2.5-0.5b"},
    }
    drivers, phases = [], []

    def start_driver():
        """Start it as on a new machine, without any file of an earlier one."""
        folder = tmp_path / f"machine{len(drivers)}"
        folder.mkdir()
        (folder / "recipe.yaml").write_text(json.dumps(recipe))  # JSON is YAML
        command = [sys.executable, "-m", "nextscale", "pack", "recipe.yaml"]
        with (folder / "log").open("w") as log:
            driver = subprocess.Popen(
                [*command, "--ray", cluster.address],
                cwd=folder,
                env=os.environ | {"HOME": str(folder), "TMPDIR": str(folder)},
                stderr=log,
            )
        drivers.append(driver)

    def kill(path):
        """Kill a node when the first result of a phase is written, and sometimes the driver."""
        phase = path.removeprefix("/test/workspace/").partition("/")[0]
        if phase not in PHASES or phase in phases or "/_files/" in path:
            return
        phases.append(phase)
        cluster.kill_node()
        for _ in range(2 if len(phases) == 1 else 1):
            cluster.add_node()
        if phase in ("scores", "tokens"):
            drivers[-1].kill()

    cluster.add_node()
    store.on_write = kill
    start_driver()
    while drivers[-1].wait(timeout=600) == -signal.SIGKILL:
        start_driver()
    logs = "\n".join(Path(tmp_path, f"machine{n}", "log").read_text() for n in range(len(drivers)))
    assert drivers[-1].returncode == 0, logs
    assert (tuple(phases), len(drivers)) == (PHASES, 3), logs

    (tmp_path / "recipe.yaml").write_text(json.dumps(recipe))
    paths = [f"workspace={tmp_path / 'alone'}", f"sources.a.path={photos}"]
    alone = load_recipe(str(tmp_path / "recipe.yaml"), paths)
    tokens = [materialize(alone.storage, p) for p in token_phases(alone, curate_here(alone))]
    pack_table(alone, *tokens).materialize(alone.storage)
    assert contents(Storage("s3://test/workspace")) == contents(alone.storage)
