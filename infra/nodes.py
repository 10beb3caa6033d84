"""Measure the nodes of a Ray session, ask its autoscaler for more, and run work on each."""

import json
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

import ray
from ray._private.ray_constants import DEBUG_AUTOSCALING_STATUS
from ray._raylet import GcsClient  # type: ignore[attr-defined]
from ray.autoscaler.sdk import request_resources
from ray.autoscaler.v2.utils import is_autoscaler_v2
from ray.core.generated import autoscaler_pb2
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from nextscale.infra.errors import ConfigError

logger = logging.getLogger(__name__)

POLL_S = 1.0
AUTOSCALER_INTERVAL_S = 5.0  # An autoscaler only looks at the requests this often.
MIN_ANSWER_S = 12 * AUTOSCALER_INTERVAL_S
BUSY_GPU_S = 60.0  # A node whose GPUs stay reserved by others for this time is not tested.
_UNLIMITED_WORKERS = 1 << 20
_ONE_GPU = {"GPU": 1}


@dataclass
class _Cluster:
    """A session that nodes may join."""

    wait_s: float  # How long phases wait for nodes.
    has_gpus: bool | None = None  # Whether it has GPUs or can start some. None is not known yet.


_cluster: _Cluster | None = None


@contextmanager
def expect_more(wait_s: float) -> Iterator[None]:
    """Let work in the block wait up to ``wait_s`` for nodes that the session does not have yet."""
    global _cluster
    outer = _cluster
    _cluster = outer or _Cluster(wait_s)
    try:
        yield
    finally:
        _cluster = outer


def may_grow() -> bool:
    """Return whether the session is a cluster that further nodes may join."""
    return _cluster is not None


def has_autoscaler() -> bool:
    """Return whether the session has version 2 of Ray's autoscaler, as on KubeRay."""
    return is_autoscaler_v2(fetch_from_server=True)


def wait_for_workers(
    what: str,
    workers: int | None,
    num_cpus: float,
    num_gpus: float,
    min_workers: int = 1,
    memory_bytes: int = 0,
    *,
    is_needed: bool = True,
) -> int:
    """Wait until the session has room for ``min_workers``, and return how many workers to start.

    In a cluster, the autoscaler is asked for the first nodes. The running work asks for more.

    Args:
        what: The name of the work, for messages.
        workers: The desired number of workers. None means as many as fit.
        num_cpus: The CPUs per worker. All resources of a worker must be on one node.
        num_gpus: The GPUs per worker.
        min_workers: The smallest number of workers with which the work can start.
        memory_bytes: The memory per worker.
        is_needed: Whether the workers start now. Otherwise, no node is requested or awaited.

    Raises:
        ConfigError: Too few workers fit, even after the ``wait_s`` of `expect_more`.
    """
    resources = {"CPU": num_cpus, "GPU": num_gpus}
    bundle = {kind: amount for kind, amount in resources.items() if amount}
    plural = "s" if min_workers > 1 else ""
    amounts = " and ".join(
        f"{amount:g} {kind}{'' if amount == 1 else 's'}" for kind, amount in bundle.items()
    )
    needed = f"{min_workers} worker{plural} with {amounts}"

    deadline_s = time.monotonic() + (_cluster.wait_s if _cluster else 0)
    is_waiting = False
    try:
        while (num_fitting := _count_fitting(num_cpus, num_gpus, memory_bytes)) < min_workers:
            if may_grow() and not is_needed:
                return min_workers
            problem = f"{what} needs {needed}, but only {num_fitting} fit into {describe_session()}"
            if time.monotonic() >= deadline_s:
                advice = "join a larger cluster with --ray"
                if is_waiting:
                    advice = "add nodes, or raise `cluster.wait_s` if they need longer to start"
                raise ConfigError(f"{problem}: lower `num_cpus` or `num_gpus`, or {advice}")
            if not is_waiting:
                logger.warning(f"  {what} is waiting for nodes: it needs {needed}")
                is_waiting = True
            # Ray Data overwrites the cluster's only request every 20 s. The autoscaler ignores a
            # request that it cannot meet in full, so this one is as small as possible.
            request_resources(bundles=[bundle] * min_workers)
            time.sleep(POLL_S)
    finally:
        if is_waiting:
            request_resources(bundles=[])  # From now on, the running tasks keep the nodes alive.
    return min(workers or num_fitting, num_fitting)


class RefusedRequest:
    """Gets the allowed part of a request for nodes that the autoscaler has refused.

    Ray Data asks for twice its workers, with CPUs and GPUs in one request. Version 2 of the
    autoscaler ignores a request that it cannot meet in full, so a phase would stay below the limits
    of its groups. For waiting tasks, it starts as many nodes as it may. Each missing worker is
    therefore represented by an empty task, which only a new node can run.
    """

    def __init__(self) -> None:
        self._is_needed = may_grow() and has_autoscaler()
        self._tasks: list[ray.ObjectRef] = []
        self._node_ids: list[str] = []
        self._missing_workers: list[dict[str, float]] = []

    def update(self) -> None:
        """Replace the waiting tasks if the refused request or the nodes have changed."""
        if not self._is_needed:
            return
        with suppress(ray.exceptions.RayError):  # The head may be busy, and the next call repeats.
            node_ids = sorted(node["NodeID"] for node in _list_nodes())
            missing_workers = _list_missing_workers()
            if (node_ids, missing_workers) == (self._node_ids, self._missing_workers):
                return
            self.close()
            self._tasks = [_wait_for_new_node(bundle, node_ids) for bundle in missing_workers]
            self._node_ids = node_ids
            self._missing_workers = missing_workers

    def close(self) -> None:
        """Cancel the waiting tasks."""
        while self._tasks:
            ray.cancel(self._tasks.pop())


def _list_missing_workers() -> list[dict[str, float]]:
    """Return the resources of each worker in the refused request for which no node has room."""
    state = _read_autoscaler_state(GcsClient(ray.get_runtime_context().gcs_address))
    # Ray Data adds an estimate of memory to some workers of a stage, so memory is not in the key.
    counts: Counter[tuple[float, float]] = Counter()
    memory_bytes: Counter[tuple[float, float]] = Counter()
    for constraint in state.infeasible_cluster_resource_constraints:
        for item in constraint.resource_requests:
            bundle = item.request.resources_bundle
            shape = bundle.get("CPU", 0), bundle.get("GPU", 0)
            counts[shape] += item.count
            memory_bytes[shape] = max(memory_bytes[shape], int(bundle.get("memory", 0)))

    missing_workers = []
    for (num_cpus, num_gpus), count in sorted(counts.items()):
        if num_gpus and _has_free_gpus(num_gpus):
            continue  # The CPUs cannot feed the present GPUs, so further ones would be idle.
        memory = memory_bytes[num_cpus, num_gpus]
        num_missing = max(0, count - _count_fitting(num_cpus, num_gpus, memory))
        missing_workers += [{"CPU": num_cpus, "GPU": num_gpus, "memory": memory}] * num_missing
    return missing_workers


def _has_free_gpus(num_gpus: float) -> bool:
    """Return whether another worker with this share of a GPU could start on the present nodes."""
    total = sum(node["Resources"].get("GPU", 0) for node in _list_nodes())
    free = ray.available_resources().get("GPU", 0)
    num_workers: int = round((total - free) / num_gpus)
    return num_workers < _count_fitting(0, num_gpus, 0)


def _wait_for_new_node(bundle: dict[str, float], node_ids: list[str]) -> ray.ObjectRef:
    """Start an empty task that needs a worker's resources on a node other than ``node_ids``."""
    task = _empty_task.options(
        num_cpus=bundle["CPU"],
        num_gpus=bundle["GPU"],
        memory=bundle["memory"] or None,
        label_selector={"ray.io/node-id": f"!in({','.join(node_ids)})"},
    )
    return task.remote()


@ray.remote(max_retries=0)
def _empty_task() -> None:
    pass


def _read_autoscaler_state(client: GcsClient) -> Any:
    """Return the last `AutoscalingState` that version 2 of the autoscaler has reported."""
    reply = autoscaler_pb2.GetClusterStatusReply  # type: ignore[attr-defined]
    return reply.FromString(client.get_cluster_status()).autoscaling_state


def default_gpus() -> float:
    """Return the default GPUs per worker: 1 if the session has, had or can start one, or else 0."""
    if _count_fitting(0, 1, 0):
        return 1.0
    if _cluster is None:
        return 0.0
    if not _cluster.has_gpus:
        client = GcsClient(ray.get_runtime_context().gcs_address)
        # `ray.nodes` omits the resources of lost nodes.
        if any(node.resources_total.get("GPU") for node in client.get_all_node_info().values()):
            _cluster.has_gpus = True
        elif _cluster.has_gpus is None:
            _cluster.has_gpus = _ask_for_gpu(client, max(MIN_ANSWER_S, _cluster.wait_s))
            if not _cluster.has_gpus:
                logger.info("  the cluster has no GPU and starts none, so models run on its CPUs")
    return float(_cluster.has_gpus)


def _ask_for_gpu(client: GcsClient, wait_s: float) -> bool:
    """Return whether the autoscaler accepts a request for a GPU.

    No autoscaler of Ray 2.61 publishes its groups of nodes, so only a request reveals them.
    """
    read_answer = _answer_of_version_2 if has_autoscaler() else _answer_of_version_1
    request_resources(bundles=[_ONE_GPU])
    is_accepted = read_answer(client)
    deadline_s = time.monotonic() + wait_s
    try:
        while time.monotonic() < deadline_s:
            time.sleep(POLL_S)
            answer = True if _count_fitting(0, 1, 0) else is_accepted()
            if answer is not None:
                return answer
            request_resources(bundles=[_ONE_GPU])
    finally:
        request_resources(bundles=[])
    raise ConfigError(
        f"the autoscaler has not answered for {wait_s:g} s whether it can start a GPU: see its "
        "log, or set `num_gpus` in the pools"
    )


def _answer_of_version_2(client: GcsClient) -> Callable[[], bool | None]:
    """Return a function that reads whether the request is accepted, or None before an answer."""
    seen_versions: set[int] = set()

    def read() -> bool | None:
        state = _read_autoscaler_state(client)
        for constraint in state.infeasible_cluster_resource_constraints:
            if any("GPU" in item.request.resources_bundle for item in constraint.resource_requests):
                return False
        seen_versions.add(state.last_seen_cluster_resource_state_version)
        # The first state is older than the request. The second may be, or Ray Data has erased it.
        return True if len(seen_versions) > 3 else None

    return read


def _answer_of_version_1(client: GcsClient) -> Callable[[], bool | None]:
    """As `_answer_of_version_2`. This version also monitors clusters of a fixed size."""
    idle_times: set[float] = set()

    def read() -> bool | None:
        status = json.loads(client.internal_kv_get(DEBUG_AUTOSCALING_STATUS.encode(), None) or "{}")
        report = status.get("autoscaler_report")
        if report is None:
            return False
        requests = status["load_metrics_report"]["request_demand"]
        is_seen = any("GPU" in bundle for bundle, _ in requests)
        # Until a node has joined, it is unknown whether it has a GPU.
        if is_seen and not (report["pending_nodes"] or report["pending_launches"]):
            idle_times.add(status["time"])
        return False if len(idle_times) > 1 else None  # KubeRay's nodes only show in the second.

    return read


def count_cpus() -> int:
    """Return the CPUs of all live nodes."""
    return int(sum(node["Resources"].get("CPU", 0) for node in _list_nodes()))


def list_cpu_nodes() -> list[tuple[str, int]]:
    """Return the id and the CPUs of each live node that has some."""
    nodes = ((node["NodeID"], int(node["Resources"].get("CPU", 0))) for node in _list_nodes())
    return [(id_, num_cpus) for id_, num_cpus in nodes if num_cpus]


def largest_memory() -> int:
    """Return the bytes that workers may reserve on the largest node with CPUs."""
    nodes = (node["Resources"] for node in _list_nodes())
    return int(max((node.get("memory", 0) for node in nodes if node.get("CPU")), default=0))


def run_on_other_nodes(work: Callable[[], None]) -> None:
    """Call ``work`` once on each other node that can run workers. Raises its exceptions."""
    if not ray.is_initialized():
        return
    if may_grow():  # An empty cluster would pass each check.
        wait_for_workers("the run", 1, num_cpus=1, num_gpus=0)
    this_node_id = ray.get_runtime_context().get_node_id()
    nodes = (node for node in _list_nodes() if node["NodeID"] != this_node_id)
    with_workers = (node for node in nodes if node["Resources"].keys() & {"CPU", "GPU"})
    _run_on(list(with_workers), work, num_gpus=0, timeout_s=None)


def run_on_gpu_nodes(work: Callable[[], str]) -> list[str]:
    """Return the results of ``work`` with one GPU of each node, or a text for a busy node."""
    nodes = [node for node in _list_nodes() if node["Resources"].get("GPU")]
    results = _run_on(nodes, work, num_gpus=1, timeout_s=BUSY_GPU_S)
    return results + ["no GPU is free"] * (len(nodes) - len(results))


def _run_on(
    nodes: list[dict[str, Any]], work: Callable[[], Any], num_gpus: int, timeout_s: float | None
) -> list[Any]:
    """Return the results of the nodes that finish ``work`` in time. Raises its exceptions."""
    task = ray.remote(lambda: work())  # Ray accepts functions, but no other callables.
    host_by_result = {}
    for node in nodes:
        on_node = NodeAffinitySchedulingStrategy(node["NodeID"], soft=False)
        result = task.options(num_cpus=0, num_gpus=num_gpus, scheduling_strategy=on_node).remote()
        host_by_result[result] = node["NodeManagerHostname"]
    if not nodes:
        return []

    finished, late = ray.wait(list(host_by_result), num_returns=len(nodes), timeout=timeout_s)
    for result in late:
        ray.cancel(result)
    results = []
    for result in finished:
        host = host_by_result[result]
        try:
            results.append(ray.get(result))
        except ray.exceptions.RayTaskError as error:
            if isinstance(error.cause, ConfigError):
                place = f"on the node {host}"
                message = str(error.cause)
                raise ConfigError(message if place in message else f"{place}: {message}") from None
            raise error.cause from None
        except ray.exceptions.RayError:
            pass  # The node has left the cluster.
    return results


def _count_fitting(num_cpus: float, num_gpus: float, memory_bytes: int) -> int:
    """Return how many workers with these resources fit on all nodes together."""
    needs = {"CPU": num_cpus, "GPU": num_gpus, "memory": memory_bytes}
    num_workers = 0
    for resources in (node["Resources"] for node in _list_nodes()):
        limits = {kind: int(resources.get(kind, 0) / need) for kind, need in needs.items() if need}
        if 0 < num_gpus < 1:  # Ray does not join the remainders of two GPUs.
            limits["GPU"] = int(resources.get("GPU", 0)) * int(1 / num_gpus)
        num_workers += min(limits.values(), default=_UNLIMITED_WORKERS)
    return num_workers


def _list_nodes() -> list[dict[str, Any]]:
    return [node for node in ray.nodes() if node["Alive"]]  # type: ignore[no-untyped-call]


def describe_session() -> str:
    """Return the size of the session, such as "2 nodes with 16 CPUs and 0 GPUs"."""
    nodes = [node["Resources"] for node in _list_nodes()]
    num_cpus = sum(node.get("CPU", 0.0) for node in nodes)
    num_gpus = sum(node.get("GPU", 0.0) for node in nodes)
    plural = "" if len(nodes) == 1 else "s"
    return f"{len(nodes)} node{plural} with {num_cpus:g} CPUs and {num_gpus:g} GPUs"
