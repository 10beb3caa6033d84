"""A Ray cluster of three hosts, whose workers lack the driver's folder and credentials."""

import os
import signal
import time

import pytest

from nextscale.infra.errors import LOST_CLUSTER
from tests.clusters.hosts import NAMES
from tests.clusters.runs import Command, count_rows, run_in_process, slow_scores, write_recipe
from tests.clusters.servers import wait_until
from tests.clusters.store import Proxy
from tests.model_hub import TOKEN, serve_hub

pytestmark = pytest.mark.integration

FROM_THE_HUB = """
import os
import pyarrow as pa
from nextscale.infra.networks.hub import find_checkpoint

def size(batch):
    folder = find_checkpoint("lab/gated").download(also=("config.json",))
    size = (folder / "model.safetensors").stat().st_size + os.path.getsize({shared_file!r})
    return batch.append_column("weight_bytes", pa.array([size] * len(batch), pa.int32()))
"""


@pytest.fixture
def cluster_proxy(store, hosts):
    with Proxy(hosts.gateway) as proxy:
        yield proxy


@pytest.fixture
def curate(tmp_path, hosts, cluster_proxy):
    for host in NAMES:
        hosts.start_ray(host, hidden=[tmp_path] * (host != "n1"))
    variables = cluster_proxy.variables | {"RAY_AUTH_MODE": "disabled"}
    line = f"curate recipe.yaml --ray {hosts.ray}"
    return lambda **more: Command(tmp_path, line, hosts.on("n1"), **variables, **more)


def start_with_a_unit_on_n3(curate, hosts):
    """Return a run that waits for one unit of n3, because its operator is paused."""
    for host in ("n2", "n3"):
        (hosts.folder / f"pause-{host}").touch()
    run = curate()
    wait_until(lambda: run.poll() is not None or (hosts.folder / "computes-n3").exists())
    assert run.poll() is None, run.log.read_text()
    (hosts.folder / "pause-n2").unlink()
    return run


@pytest.mark.nightly
def test_a_silent_node_is_replaced_and_cannot_write_after_forget(
    tmp_path, bucket, workspace, hosts, curate, cluster_proxy
):
    # The run finishes all 24 images, although n3 stops responding in the middle of a unit.
    write_recipe(tmp_path, bucket, 24, scores=[slow_scores(tmp_path, hosts.folder)])
    run = start_with_a_unit_on_n3(curate, hosts)
    hosts.cut("n3")
    hosts.send("n3", signal.SIGSTOP)
    silent_s = time.monotonic()
    # The wait is limited to 300 s, because Ray's default settings would need 380 s.
    wait_until(lambda: workspace.exists("scores/a/slow/_table.json"), 300)
    print(f"the silent node has delayed its phase by {time.monotonic() - silent_s:.0f} s")
    run.finish()
    assert count_rows(workspace) == (24, 0)

    # After all samples are removed, n3 comes back and must not change the workspace.
    run_in_process(tmp_path, "forget recipe.yaml --where width>0")
    files_before = workspace.find()
    requests = []
    cluster_proxy.rule = lambda method, path: requests.append((method, path))
    (hosts.folder / "pause-n3").unlink()
    hosts.heal("n3")
    hosts.resume_workers("n3")
    # Wait until n3 tries to write or checks the run's lease, and then allow time for a write.
    wait_until(lambda: any(method == "PUT" or "/leases/run/" in path for method, path in requests))
    time.sleep(3)
    assert workspace.find() == files_before


@pytest.mark.nightly
def test_a_run_that_loses_the_head_of_its_cluster_fails_and_releases_its_leases(
    tmp_path, bucket, workspace, hosts, curate
):
    write_recipe(tmp_path, bucket, 24, scores=[slow_scores(tmp_path, hosts.folder)])
    reconnect_timeout = {"RAY_gcs_rpc_server_reconnect_timeout_s": "40"}
    # The run stays in progress, because its operator is paused on n3.
    run = start_with_a_unit_on_n3(lambda: curate(**reconnect_timeout), hosts)
    # This kills the Ray head on n1, but not the command, which must then exit with status 2.
    hosts.kill("n1", spared=run.pid)
    assert LOST_CLUSTER in run.finish(2)
    assert not workspace.find("leases")


@pytest.mark.nightly
def test_workers_use_the_token_and_the_relative_paths_of_the_driver(
    tmp_path, bucket, workspace, hosts, curate
):
    (tmp_path / "model").mkdir()
    (tmp_path / "model/config.json").write_text("{}")
    (tmp_path / "model/model.safetensors").write_bytes(b"weights")
    # Only the driver can read this token, because `tmp_path` is hidden from the workers.
    (tmp_path / "token").write_text(TOKEN)
    # All hosts see this file, but Ray has started in another folder than the command.
    (hosts.folder / "shared").write_bytes(b"abc")
    shared_file = os.path.relpath(hosts.folder / "shared", tmp_path)
    (tmp_path / "my_model.py").write_text(FROM_THE_HUB.format(shared_file=shared_file))
    operator = {"use": "my_model:size", "reads": ["width"], "columns": {"weight_bytes": "int32"}}
    scores = [{"name": "model", "operators": [operator]}]
    # The two files have 10 bytes, so the rule keeps all 12 images of the recipe.
    rules = [{"name": "weights", "keep": "weight_bytes = 10"}]
    write_recipe(tmp_path, bucket, scores=scores, decide={"rules": rules})
    with serve_hub(tmp_path / "cache", hosts.gateway) as hub:
        hub.publish("lab/gated", tmp_path / "model")
        curate(HF_ENDPOINT=hub.url, HF_HOME=str(tmp_path)).finish()
    assert count_rows(workspace) == (12, 0)

    # The model is in the cache of a worker, which is the host n2 or n3.
    assert list(hosts.folder.glob("n[23]/.cache/huggingface/hub/models--lab--gated"))
