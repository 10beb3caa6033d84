"""Sessions on this machine, existing sessions, and pools that do not fit."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
import ray
from ray._private import services
from ray.data import DataContext

from nextscale.infra import cluster
from nextscale.infra.cluster import PACKAGES, _copied_code, session, wait_for_workers
from nextscale.infra.errors import ConfigError

ROOT = Path(__file__).parents[2]


@pytest.mark.usefixtures("ray_session")
def test_an_existing_session_is_used_and_left_open() -> None:
    with session(num_cpus=1):
        assert ray.cluster_resources()["CPU"] == 4
    assert ray.is_initialized()


def test_a_busy_machine_has_more_time_to_start(monkeypatch: pytest.MonkeyPatch) -> None:
    answers = iter([RuntimeError("not registered"), RuntimeError("not registered"), {"id": 1}])

    def get_node(*_: str) -> dict[str, int]:
        answer = next(answers, RuntimeError("not registered"))
        if isinstance(answer, RuntimeError):
            raise answer
        return answer

    monkeypatch.setattr(services, "get_node", get_node)
    monkeypatch.setattr(cluster, "_has_ended_child", lambda: False)
    with cluster._patient_start():
        assert services.get_node("address", "id") == {"id": 1}
    monkeypatch.setattr(cluster, "START_S", 0)
    message = r"Ray did not start \(no node after 0 s\)"
    with pytest.raises(ConfigError, match=message), cluster._patient_start():
        services.get_node("address", "id")
    assert services.get_node is get_node


def test_ray_is_started_again_if_one_of_its_processes_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    results, children = [True, False], list[subprocess.Popen[bytes]]()

    def init(**_: object) -> None:
        children.append(subprocess.Popen(["sleep", "60"]))
        services.get_node("address", "id")

    def get_node(*_: str) -> None:
        if results[0]:
            raise RuntimeError("not registered")

    monkeypatch.setattr(ray, "init", init)
    monkeypatch.setattr(services, "get_node", get_node)
    monkeypatch.setattr(cluster, "_has_ended_child", lambda: results.pop(0))
    cluster._start(1)
    assert results == [False]
    results[:] = [True] * 5
    with pytest.raises(ConfigError, match="one of its processes has ended"):
        cluster._start(1)
    assert len(results) == 5 - cluster.START_ATTEMPTS
    started = children.pop(1)
    assert {child.wait(10) for child in children} == {-signal.SIGKILL}  # of failed attempts
    assert started.poll() is None
    started.kill()
    started.wait()


@pytest.mark.usefixtures("ray_session")
def test_a_long_message_from_ray_is_one_line(capsys: pytest.CaptureFixture[str]) -> None:
    """Ray sends such a message when it ends a worker to free memory."""
    message = "Task f failed due to oom. 3 retries remain.\nObject store memory usage: [\n- 0\n]"
    client = ray._private.worker.global_worker.gcs_client
    output, deadline = "", time.monotonic() + 60
    ray._private.utils.publish_error_to_driver("oom", message, client)
    while "oom" not in output:
        assert time.monotonic() < deadline
        time.sleep(0.05)
        printed = capsys.readouterr()
        assert not printed.out  # which may be the result of a query
        output += printed.err
    [line] = output.splitlines()
    assert line.startswith("  Ray: Task f failed due to oom (details: ")
    log = Path(line.partition("details: ")[2].removesuffix(")"))
    assert message in log.read_text()


@pytest.mark.usefixtures("ray_session")
def test_units_stay_whole() -> None:
    assert DataContext.get_current().target_max_block_size > 1 << 35


@pytest.mark.usefixtures("ray_session")
def test_workers_that_fit() -> None:
    assert wait_for_workers("phase x", 3, 1, 0) == 3
    assert wait_for_workers("phase x", 64, 0.5, 0) == 8
    assert wait_for_workers("phase x", 2, 0, 0) == 2


@pytest.mark.usefixtures("ray_session")
def test_workers_that_do_not_fit() -> None:
    with pytest.raises(ConfigError, match="needs 1 worker with 5 CPUs, but only 0 fit into 1 node"):
        wait_for_workers("phase x", 1, 5, 0)
    with pytest.raises(ConfigError, match="needs 5 workers with 1 CPUs, but only 4 fit"):
        wait_for_workers("phase x", 5, 1, 0, min_workers=5)


@pytest.mark.usefixtures("ray_session")
def test_wait_for_a_node(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    cpu_node = {"Alive": True, "Resources": {"CPU": 8.0}}
    gpu_node = {"Alive": True, "Resources": {"CPU": 8.0, "GPU": 4.0}}
    dead_node = gpu_node | {"Alive": False}
    nodes, requests = [cpu_node, dead_node], []

    def request(bundles: list[dict[str, float]]) -> None:
        requests.append(bundles)
        nodes.append(gpu_node)  # as an autoscaler does

    monkeypatch.setattr(ray, "nodes", lambda: list(nodes))
    monkeypatch.setattr(cluster, "request_resources", request)
    monkeypatch.setattr(cluster, "_wait_s", 60.0)
    assert wait_for_workers("phase x", 6, 1, 2) == 2
    assert requests == [[{"CPU": 1, "GPU": 2}] * 6, []]
    assert "phase x needs 1 worker with 1 CPUs and 2 GPUs" in capsys.readouterr().err


def test_auto_does_not_join_the_session_of_another_user(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    file = tmp_path / "ray_current_cluster"
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setattr(cluster, "get_ray_address_file", lambda _: str(file))
    cluster._check_owner("auto")
    file.write_text("10.0.0.1:6379")
    cluster._check_owner("auto")
    monkeypatch.setattr(os, "getuid", lambda: file.stat().st_uid + 1)
    cluster._check_owner("10.0.0.1:6379")
    with pytest.raises(ConfigError, match="belongs to the user"):
        cluster._check_owner("auto")


@pytest.mark.slow
def test_a_cluster_that_cannot_be_reached() -> None:
    """In another process, because this one has a session."""
    code = (
        "from nextscale.infra.cluster import session\n"
        "try:\n"
        "    with session(address='127.0.0.1:9'): pass\n"
        "except ValueError as error:\n"
        "    print('ERROR', type(error).__name__, error)\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, timeout=90
    )
    lines = [line for line in done.stdout.splitlines() if line.startswith("ERROR")]
    assert len(lines) == 1, done.stdout + done.stderr
    assert "ERROR ConfigError cannot join a Ray cluster at `127.0.0.1:9`" in lines[0]
    assert "ray start --head" in lines[0]


def test_the_reason_why_a_cluster_cannot_be_joined(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(**_: object) -> None:
        raise ConnectionError("Failed to connect") from RuntimeError("Version mismatch: 2.59")

    monkeypatch.setattr(cluster, "_check_port", lambda _: None)
    monkeypatch.setattr(cluster.ray, "init", refuse)
    with pytest.raises(ConfigError, match="Version mismatch"):
        cluster._join("10.0.0.1:6379", (), ())


def test_a_cluster_receives_our_packages_only() -> None:
    with _copied_code(()) as [folder]:
        assert Path(folder).name == "nextscale"
        assert {path.name for path in Path(folder).iterdir()} == set(PACKAGES)
        assert Path(folder, "packing/reader.py").is_file()
