"""Ray's real autoscaler on loopback, with the groups of our manifests. Nodes are processes.

`ray.cluster_utils.AutoscalingCluster` would run `ray stop --force`, which ends other tests' Ray.
"""

import json
import os
import subprocess
import sys
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil
import yaml
from ray._raylet import GcsClient
from ray.autoscaler._private.fake_multi_node import node_provider
from ray.autoscaler.v2.sdk import get_cluster_resource_state
from ray.core.generated.autoscaler_pb2 import NodeStatus

from tests.clusters.servers import ROOT, free_ports, wait_until

DEPLOY = ROOT / "infra/deploy"
STORE_BYTES = 200 * 2**20
MEMORY_BYTES = 8 * 2**30
# With this module, networks compute on the CPU in workers whose GPU is only a number.
SITE = """
from nextscale.infra.networks import devices
devices.has_reserved_gpu = lambda: False
"""


class Provider(node_provider.FakeMultiNodeProvider):
    """Ray Data asks for `memory`, which Ray's provider cannot pass to a node."""

    def create_node_with_resources_and_labels(self, config, tags, count, resources, labels):
        resources = {name: amount for name, amount in resources.items() if name != "memory"}
        super().create_node_with_resources_and_labels(config, tags, count, resources, labels)


def manifest_groups(gpus_per_node=1, **max_nodes):
    """Return these groups of the job for GPUs. Each starts empty, and a node has at most 1 CPU."""
    job = yaml.safe_load((DEPLOY / "kubernetes/job.yaml").read_text())
    patches = yaml.safe_load((DEPLOY / "kubernetes-gpu/gpu-workers.yaml").read_text())
    groups = {}
    for spec in (*job["spec"]["rayClusterSpec"]["workerGroupSpecs"], patches[0]["value"]):
        [container] = spec["template"]["spec"]["containers"]
        cpus = spec["rayStartParams"].get("num-cpus", container["resources"]["requests"]["cpu"])
        gpus = container["resources"]["limits"].get("nvidia.com/gpu", 0)
        name = spec["groupName"]
        if name in max_nodes:
            resources = {"CPU": min(1, int(cpus)), "GPU": min(gpus_per_node, int(gpus))}
            groups[name] = _group(max_nodes[name], **resources)
    return groups


def _group(max_nodes, **resources):
    resources |= {"memory": MEMORY_BYTES, "object_store_memory": STORE_BYTES}
    return {"resources": resources, "node_config": {}, "min_workers": 0, "max_workers": max_nodes}


@dataclass(frozen=True)
class Cluster:
    address: str
    variables: dict[str, str]  # A command needs them to join.
    head: psutil.Process

    def list_nodes(self, group, *, with_ended=False):
        nodes = GcsClient(self.address).get_all_node_info().values()
        of_group = (node for node in nodes if node.node_type_name == group)
        return [node for node in of_group if with_ended or node.state == node.ALIVE]

    def has_actor_on(self, group):
        """Return whether an actor has reserved the GPU of a node."""
        state = get_cluster_resource_state(GcsClient(self.address))
        nodes = (node for node in state.node_states if node.ray_node_type_name == group)
        alive = (node for node in nodes if node.status != NodeStatus.DEAD)
        return any(not node.available_resources.get("GPU") for node in alive)

    def kill_node(self, group):
        """End a node and its workers without notice, as when a spot machine is taken away."""
        option = f"--node_id={self.list_nodes(group)[0].node_id.hex()}"
        for process in self.head.children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                if process.name() == "raylet" and option in process.cmdline():
                    _kill_tree(process)


@contextmanager
def autoscaled_cluster(log: Path, idle_s, gpus_per_node=1, **max_nodes):
    """Yield a `Cluster` whose head has no CPUs."""
    [port] = free_ports(1)
    address = f"127.0.0.1:{port}"
    provider = {"type": "external", "module": f"{__name__}.Provider", "gcs_address": address}
    flags = "launch_multiple use_node_id_as_ip disable_node_updaters disable_launch_config_check"
    provider |= dict.fromkeys(flags.split(), True)
    groups = manifest_groups(gpus_per_node, **max_nodes)
    config = {
        "cluster_name": "test",
        "provider": provider,
        "max_workers": 100,
        "idle_timeout_minutes": idle_s / 60,
        "head_node_type": "ray.head.default",
        "available_node_types": {"ray.head.default": _group(0), **groups},
        "auth": {},
        "file_mounts": {},
    }
    lists = "cluster_synced_files setup_commands head_setup_commands worker_setup_commands"
    config |= {name: [] for name in lists.split()}

    with TemporaryDirectory(prefix="ray", dir="/tmp") as folder:  # Sockets need short paths.
        Path(folder, "cluster.json").write_text(json.dumps(config))
        Path(folder, "sitecustomize.py").write_text(SITE)
        variables = {
            "RAY_TMPDIR": folder,
            "RAY_USAGE_STATS_ENABLED": "0",
            "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # All nodes use loopback.
        }
        paths = [folder, str(ROOT), os.environ.get("PYTHONPATH", "")]
        head_variables = {
            "PYTHONPATH": os.pathsep.join(filter(None, paths)),
            "RAY_FAKE_CLUSTER": "1",
            "RAY_enable_autoscaler_v2": "1",
            "RAY_OVERRIDE_RESOURCES": json.dumps({"memory": MEMORY_BYTES}),
            "RAY_CLOUD_INSTANCE_ID": node_provider.FAKE_HEAD_NODE_ID,
            "RAY_OVERRIDE_NODE_ID_FOR_TESTING": node_provider.FAKE_HEAD_NODE_ID,
        }
        ray = [sys.executable, "-m", "ray.scripts.scripts"]
        # Unlike a local session, `ray start` does not create the token that it needs.
        subprocess.run([*ray, "get-auth-token", "--generate"], check=True, capture_output=True)
        command = [*ray, "start", "--head", "--block"]
        command += [f"--port={port}", "--num-cpus=0", f"--object-store-memory={STORE_BYTES}"]
        command += ["--include-dashboard=false", f"--autoscaling-config={folder}/cluster.json"]
        with log.open("w") as output:
            environment = os.environ | variables | head_variables
            head = psutil.Popen(command, env=environment, stdout=output, stderr=output)
        try:
            wait_until(lambda: head.poll() is not None or "runtime started" in log.read_text())
            assert head.poll() is None, log.read_text()
            yield Cluster(address, variables, head)
        finally:
            _kill_tree(head)


def _kill_tree(root):
    processes = [root, *root.children(recursive=True)]
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.kill()
    psutil.wait_procs(processes, timeout=5)
