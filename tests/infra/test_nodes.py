"""The size of a session, the requests for more nodes, and workers whose GPU is unusable."""

import json
import socket
from types import SimpleNamespace

import pytest
import ray

from nextscale.infra import nodes
from nextscale.infra.errors import ConfigError, StorageError
from nextscale.infra.networks.devices import choose_device
from nextscale.infra.nodes import default_gpus, wait_for_workers
from nextscale.infra.user_errors import explain_errors
from nextscale.tools.commands.cli import main

CPU_NODE = {"Alive": True, "Resources": {"CPU": 8.0}}
GPU_NODE = {"Alive": True, "Resources": {"CPU": 8.0, "GPU": 4.0}}


@pytest.mark.usefixtures("ray_session")
def test_as_many_of_the_requested_workers_start_as_fit_into_the_session() -> None:
    # The arguments are the workers, and the CPUs and GPUs of each. The session has 4 CPUs.
    assert wait_for_workers("phase x", 3, 1, 0) == 3
    assert wait_for_workers("phase x", 64, 0.5, 0) == 8
    assert wait_for_workers("phase x", 2, 0, 0) == 2


@pytest.mark.usefixtures("ray_session")
def test_workers_that_do_not_fit_into_the_session_are_reported() -> None:
    # The arguments are the workers, and the CPUs and GPUs of each. The session has 4 CPUs.
    with pytest.raises(ConfigError, match="needs 1 worker with 5 CPUs, but only 0 fit into 1 node"):
        wait_for_workers("phase x", 1, 5, 0)
    with pytest.raises(ConfigError, match="needs 5 workers with 1 CPU, but only 4 fit"):
        wait_for_workers("phase x", 5, 1, 0, min_workers=5)


@pytest.fixture
def cluster(monkeypatch):
    """A cluster with one CPU node, which records the requests to its autoscaler."""
    cluster = SimpleNamespace(nodes=[CPU_NODE], requests=[], lost=[], status={})
    client = SimpleNamespace(
        get_all_node_info=lambda: dict(enumerate(cluster.lost)),
        internal_kv_get=lambda *_: json.dumps(cluster.status),
    )
    monkeypatch.setattr(ray, "nodes", lambda: cluster.nodes)
    monkeypatch.setattr(ray, "get_runtime_context", lambda: SimpleNamespace(gcs_address=""))
    monkeypatch.setattr(nodes, "GcsClient", lambda _: client)
    monkeypatch.setattr(nodes, "has_autoscaler", lambda: False)
    monkeypatch.setattr(
        nodes, "request_resources", lambda bundles: cluster.requests.append(bundles)
    )
    monkeypatch.setattr(nodes, "POLL_S", 0)
    with nodes.expect_more(60):
        yield cluster


def test_a_request_is_repeated_until_its_node_has_joined(cluster, monkeypatch, capsys):
    def list_nodes():
        return [CPU_NODE, GPU_NODE | {"Alive": len(cluster.requests) >= 3}]

    monkeypatch.setattr(ray, "nodes", list_nodes)
    # Of 6 workers with 2 GPUs each, 2 fit on the new node. The request is then withdrawn.
    assert wait_for_workers("phase x", 6, 1, 2) == 2
    assert cluster.requests == [[{"CPU": 1, "GPU": 2}]] * 3 + [[]]
    assert "waiting for nodes: it needs 1 worker with 1 CPU and 2 GPUs" in capsys.readouterr().err


def test_no_node_is_requested_for_later_work(cluster):
    assert wait_for_workers("phase x", 64, 0, 1, is_needed=False) == 1
    assert cluster.requests == []


def test_fractions_of_several_gpus_do_not_add_up(cluster):
    cluster.nodes.append(GPU_NODE)
    assert wait_for_workers("phase x", None, 0, 0.6) == 4


def test_models_wait_for_gpus_that_have_left(cluster):
    assert default_gpus() == 0
    cluster.lost.append(SimpleNamespace(resources_total={"GPU": 4}))
    assert default_gpus() == 1


@pytest.mark.parametrize("can_start", [False, True])
def test_the_first_autoscaler_is_asked_once_for_a_gpu(cluster, monkeypatch, can_start):
    def request(bundles):
        cluster.requests.append(bundles)
        is_seen = len(cluster.requests) >= 3
        launches = {"gpu": 1} if is_seen and can_start else {}
        cluster.status = {
            "time": len(cluster.requests),
            "autoscaler_report": {"pending_nodes": [], "pending_launches": launches},
            "load_metrics_report": {"request_demand": [[{"GPU": 1}, 1]] if is_seen else []},
        }
        if len(cluster.requests) == 6:
            cluster.nodes.append(GPU_NODE)

    monkeypatch.setattr(nodes, "request_resources", request)
    assert default_gpus() == default_gpus() == can_start
    assert cluster.requests == [[{"GPU": 1}]] * (6 if can_start else 4) + [[]]


@pytest.mark.usefixtures("ray_session")
def test_a_worker_refuses_a_gpu_that_pytorch_cannot_use():
    with pytest.raises(ConfigError, match=f"{socket.gethostname()}, but PyTorch .* cannot use it"):
        nodes.run_on_gpu_nodes(choose_device)


@pytest.mark.nightly
@pytest.mark.usefixtures("ray_session")
def test_a_run_on_an_unusable_gpu_stops_with_one_line(photos, tmp_path, capsys):
    recipe = {"dataset": "d", "workspace": "ws"}
    recipe["sources"] = [{"name": "s", "kind": "folder", "path": str(photos / "china.jpg")}]
    recipe["documents"] = {"allow_no_text": True}
    recipe["scores"] = [{"name": "m", "operators": ["aesthetics"], "pool": {"num_gpus": 1}}]
    (tmp_path / "d.yaml").write_text(json.dumps(recipe))
    assert main(["curate", str(tmp_path / "d.yaml")]) == 2
    assert capsys.readouterr().err.splitlines()[-1].startswith("nextscale curate: Ray has reserved")


def test_a_full_object_store_gets_one_line():
    with pytest.raises(StorageError, match="TMPDIR"), explain_errors():
        raise ray.exceptions.OutOfDiskError("full")
