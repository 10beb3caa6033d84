"""A run as a Ray job: the recipe and an operator are in the working directory of the job."""

import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from ray.job_submission import JobStatus, JobSubmissionClient

from benchmarks.local_traffic import VARIABLES
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage

OPERATOR = """
import time
from pathlib import Path

import pyarrow as pa
from helper import FOLDER


def measure(batch):
    try:
        Path(FOLDER, "started").mkdir()
    except FileExistsError:  # the first batch is finished at once, the others when the test allows
        while not Path(FOLDER, "allowed").exists():
            time.sleep(0.1)
    sizes = [len(data) for data in batch["bytes"].to_pylist()]
    return batch.append_column("num_bytes", pa.array(sizes, pa.int32()))
"""
RECIPE = """
dataset: images
workspace: {root}/workspace
sources: [{{name: a, kind: folder, path: {root}/photos}}]
scores:
  - name: own
    operators: [{{use: "own_scores:measure", reads: [bytes], columns: {{num_bytes: int32}}}}]
    pool: {{unit_rows: 1}}
decide: {{rules: [{{name: small, keep: num_bytes > 150000}}]}}
"""
RAY = [sys.executable, "-m", "ray.scripts.scripts"]


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
    return port


@pytest.fixture
def client(s3: str, tmp_path: Path) -> Iterator[JobSubmissionClient]:
    """The job server of a new cluster, whose processes do not have any credentials."""
    pytest.importorskip("aiohttp_cors", reason="needs pip install 'ray[default]'")
    environment = {key: value for key, value in os.environ.items() if not key.startswith("AWS_")}
    environment |= VARIABLES
    ports = {name: free_port() for name in ("", "dashboard-", "dashboard-agent-listen-")}
    options = [f"--{name}port={port}" for name, port in ports.items()]
    with tempfile.TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True) as folder:
        # The paths of sockets must be short.
        environment |= {"RAY_TMPDIR": folder, "RAY_AUTH_MODE": "disabled"}
        environment["RAY_agent_register_timeout_ms"] = "240000"  # Busy machines need this long.
        command = [*RAY, "start", "--head", "--block", "--num-cpus=2", "--disable-usage-stats"]
        options += [f"--object-store-memory={100 << 20}"]
        log = tmp_path / "head.log"

        def start() -> subprocess.Popen[bytes]:
            with log.open("wb") as file:
                return subprocess.Popen(
                    [*command, *options], env=environment, stdout=file, stderr=file
                )

        head = start()
        while "Ray runtime started" not in log.read_text():
            # Ray gives up after 30 s, which may be too short for a busy machine.
            if head.poll() is not None:
                assert "timed out during startup" in log.read_text(), log.read_text()
                head = start()
            time.sleep(0.2)
        yield wait_for(lambda: connect(ports["dashboard-"]))
        head.terminate()
        head.wait()


def connect(port: int) -> JobSubmissionClient | None:
    try:
        return JobSubmissionClient(f"http://127.0.0.1:{port}")
    except ConnectionError:
        return None


def wait_for[T](find: Callable[[], T | None]) -> T:
    deadline = time.monotonic() + 600
    while (value := find()) is None:
        assert time.monotonic() < deadline
        time.sleep(0.2)
    return value


@pytest.mark.integration
def test_a_second_job_continues_when_the_first_is_stopped(
    client: JobSubmissionClient, s3: str, photos: Path, tmp_path: Path
) -> None:
    storage = Storage(s3)
    folder = tmp_path / "lab"
    for file in photos.iterdir():
        storage.write(f"photos/{file.name}", file.read_bytes())
    for path, text in (
        ("lab/own_scores.py", OPERATOR),
        ("lab/recipe.yaml", RECIPE.format(root=s3)),
        ("helper/__init__.py", f"FOLDER = {str(tmp_path)!r}"),
    ):
        Storage(str(tmp_path)).write(path, text.encode())

    environment = {
        "working_dir": str(folder),
        "py_modules": [str(tmp_path / "helper")],
        "env_vars": {key: value for key, value in os.environ.items() if key.startswith("AWS_")},
    }

    def submit() -> str | None:
        command = f"{sys.executable} -m nextscale curate recipe.yaml"
        try:
            return client.submit_job(entrypoint=command, runtime_env=environment)
        except RuntimeError:  # The node is still starting.
            return None

    def status(job: str) -> JobStatus | None:
        state = client.get_job_status(job)
        return state if state.is_terminal() else None

    # The first job writes one unit and then blocks, while the second waits for its lease.
    table = "workspace/scores/a/own"
    first_job = wait_for(submit)
    wait_for(lambda: storage.names(f"{table}/_units") or None)
    second_job = wait_for(submit)
    wait_for(lambda: "waiting: it is being updated" in client.get_job_logs(second_job) or None)

    # Stop the first job, and let the operator continue.
    client.stop_job(first_job)
    (tmp_path / "allowed").touch()
    assert wait_for(lambda: status(first_job)) == JobStatus.STOPPED
    assert "preempted: run the same command again" in client.get_job_logs(first_job)
    assert wait_for(lambda: status(second_job)) == JobStatus.SUCCEEDED, client.get_job_logs(
        second_job
    )
    assert "joined a Ray cluster: 1 node with 2 CPUs" in client.get_job_logs(second_job)
    with catalog.connect(Storage(f"{s3}/workspace")) as con:
        sizes = con.sql("SELECT key, num_bytes FROM scores")
        assert dict(sizes.fetchall()) == {
            file.name: file.stat().st_size
            for file in photos.iterdir()
            if file.suffix in (".jpg", ".png")
        }
