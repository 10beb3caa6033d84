"""Start a Ray session on this machine, or join a cluster."""

import json
import logging
import os
import shutil
import signal
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from types import ModuleType
from typing import Any

import ray
import ray._private.services as services
import ray._private.worker as ray_worker
from ray._common.utils import get_ray_address_file
from ray.autoscaler.sdk import request_resources
from ray.data import DataContext

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import S3_ATTEMPTS

PACKAGES = ("infra", "operators", "tokenize_offline", "packing", "trainer", "pipelines")
# Variables that workers on other nodes need to access the store.
CREDENTIALS = ("AWS_", "FSSPEC_")
# Keep the large buffers of images in the process. By default, glibc returns them to the kernel, and
# page faults take a tenth of the decoding time.
ALLOCATOR = {
    "MALLOC_ARENA_MAX": "1",
    "MALLOC_TRIM_THRESHOLD_": str(256 * 2**20),
    "MALLOC_MMAP_THRESHOLD_": str(32 * 2**20),
}
ENVIRONMENT = ALLOCATOR | {S3_ATTEMPTS: "12"}  # of all processes of a session
START_S = 300  # Ray starts in seconds, but a busy machine may need minutes
START_ATTEMPTS = 4
RAY_JOB = "RAY_JOB_CONFIG_JSON_ENV_VAR"  # `ray job submit` sets it for its driver
QUIET: dict[str, Any] = {"log_to_driver": False, "logging_level": logging.ERROR}
WAIT_S = 600.0  # by default
_wait_s = 0.0  # seconds that phases wait for nodes; only in a cluster that was joined
# Ray Data must not split a unit, which it does above 128 MiB by default (2.60).
WHOLE_BLOCKS_BYTES = 1 << 40


@contextmanager
def session(
    address: str | None = None,
    num_cpus: int | None = None,
    secrets: tuple[str, ...] = (),
    modules: tuple[ModuleType, ...] = (),
    wait_s: float = WAIT_S,
) -> Iterator[None]:
    """Run the block in a Ray session. A session that exists already is used and left open.

    ``address`` joins a cluster ("auto" or host:port). Its workers receive this project's code, the
    ``modules`` of custom operators, and the environment variables named in ``secrets``. Phases wait
    up to ``wait_s`` seconds for its nodes. None joins the cluster of this Ray job, or starts a
    session of ``num_cpus`` (default: all) here. Raises ConfigError if a cluster is not reachable.
    """
    global _wait_s
    address = address or ("auto" if RAY_JOB in os.environ and num_cpus is None else None)
    is_new = not ray.is_initialized()
    if is_new:
        os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
        os.environ.setdefault("RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO", "0")
        # By default, Ray retries a task without end if it runs out of memory. The engine continues
        # with smaller batches.
        os.environ.setdefault("RAY_task_oom_retries", "3")
        os.environ.setdefault("RAY_gcs_server_port_wait_time_s", str(START_S))
        os.environ.setdefault("RAY_agent_register_timeout_ms", str(START_S * 1000))
        os.environ.setdefault("RAY_worker_register_timeout_seconds", str(START_S))
        for name, value in ENVIRONMENT.items():
            os.environ.setdefault(name, value)
        if address:
            _join(address, secrets, modules)
            _wait_s = wait_s
            print(f"  joined a Ray cluster: {describe_session()}", file=sys.stderr, flush=True)
        else:
            print("  starting Ray on this machine", file=sys.stderr, flush=True)
            _start(num_cpus)
        with suppress(ValueError):  # in another thread
            signal.signal(signal.SIGTERM, signal.default_int_handler)  # else, leases would stay
    _configure_data()
    ray_worker.print_to_stdstream = _report_message
    try:
        yield
    finally:
        if is_new:
            ray.shutdown()
            _wait_s = 0.0


def _start(num_cpus: int | None) -> None:
    """Start a session on this machine. Raises ConfigError if it does not start.

    If the machine is busy, a process of Ray 2.60 ends after waiting 15 s for another one.
    """
    import psutil  # a part of Ray

    started_s, others = time.monotonic(), psutil.Process().children()
    for attempt in range(1, START_ATTEMPTS + 1):
        try:
            with _quiet_core(), _patient_start():
                ray.init(
                    address="local",  # otherwise, Ray joins a cluster that runs on this machine
                    num_cpus=num_cpus,
                    include_dashboard=False,
                    # Stages are fused, so they exchange little data.
                    object_store_memory=512 * 2**20,
                    **QUIET,
                )
            return
        except ConfigError:
            for child in set(psutil.Process().children()).difference(others):
                child.kill()  # Ray would end it with this process, and the next attempt be slower
            if attempt == START_ATTEMPTS or time.monotonic() - started_s > START_S:
                raise


@contextmanager
def _patient_start() -> Iterator[None]:
    """Wait up to `START_S` for a new session, and raise ConfigError if it does not start.

    Ray 2.60 has options for all of its other limits, but gives up if the node needs 30 s.
    """
    get_node: Any = services.get_node
    started_s = time.monotonic()

    def wait_for_node(gcs_address: str, node_id: str) -> Any:
        while True:
            try:
                return get_node(gcs_address, node_id)
            except RuntimeError:  # it is not registered yet
                if _has_ended_child():
                    raise TimeoutError("one of its processes has ended") from None
                if time.monotonic() - started_s > START_S:
                    raise TimeoutError(f"no node after {START_S} s") from None
            time.sleep(0.1)

    services.get_node = wait_for_node
    try:
        yield
    except (RuntimeError, TimeoutError) as error:
        raise ConfigError(
            f"Ray did not start ({' '.join(str(error).split())[:200]}): end other programs if this "
            "machine is busy or has little free memory, and run the command again"
        ) from None
    finally:
        services.get_node = get_node


def _has_ended_child() -> bool:
    """Return whether one of Ray's processes has ended, and forget it for the next attempt."""
    import psutil  # a part of Ray

    for child in psutil.Process().children():
        with suppress(psutil.NoSuchProcess):
            if child.name() in ("raylet", "gcs_server") and child.status() == psutil.STATUS_ZOMBIE:
                os.waitpid(child.pid, 0)
                return True
    return False


def _join(address: str, secrets: tuple[str, ...], modules: tuple[ModuleType, ...]) -> None:
    # Inside of a Ray job, combine its environment with ours, which contains the same variables.
    os.environ.setdefault("RAY_OVERRIDE_JOB_RUNTIME_ENV", "1")
    job = json.loads(os.environ.get(RAY_JOB, "{}")).get("runtime_env") or {}
    environment = ENVIRONMENT | {
        name: value
        for name, value in os.environ.items()
        if name.startswith(CREDENTIALS) or name in secrets
    }
    _check_owner(address)
    try:
        _check_port(address)
        with _copied_code(modules) as folders, _quiet_core():
            folders = [*job.get("py_modules", ()), *folders]  # `excludes` is for the job's files
            own = {"py_modules": folders, "env_vars": environment, "excludes": []}
            ray.init(address=address, runtime_env=own, **QUIET)
    except (OSError, RuntimeError, ValueError) as error:
        # Ray hides the cause, such as another version, in `__cause__`.
        reason = " ".join(str(error.__cause__ or error).split())[:200]
        raise ConfigError(
            f"cannot join a Ray cluster at `{address}` ({reason}): start it with `ray start "
            "--head`, set RAY_AUTH_MODE=token if it needs a token, or omit --ray to run here"
        ) from None


@contextmanager
def _copied_code(modules: tuple[ModuleType, ...]) -> Iterator[list[str]]:
    """Yield folders that Ray ships to workers: ``nextscale``, and one per custom module."""
    root = Path(__file__).parents[1]
    ignored = shutil.ignore_patterns("__pycache__")
    with TemporaryDirectory() as folder:
        for package in PACKAGES:
            shutil.copytree(root / package, f"{folder}/nextscale/{package}", ignore=ignored)
        folders = [f"{folder}/nextscale"]
        for module in modules:
            package_folders = list(getattr(module, "__path__", ()))
            if package_folders:
                folders.append(package_folders[0])
            else:  # Ray ships folders only, so the module becomes a package of the same name
                copy = Path(folder, module.__name__)
                copy.mkdir()
                shutil.copy(str(module.__file__), copy / "__init__.py")
                folders.append(str(copy))
        yield folders


def _check_owner(address: str) -> None:
    """Raise ConfigError if ``auto`` would join the session of another user on this machine."""
    if address != "auto" or "RAY_ADDRESS" in os.environ:
        return
    file = Path(get_ray_address_file(None))
    if file.exists() and file.stat().st_uid != os.getuid():
        raise ConfigError(
            f"the Ray session on this machine belongs to the user {file.owner()}: to join it, "
            "replace `auto` by its address (host:port)"
        )


def _check_port(address: str) -> None:
    """Raise OSError if the port is closed, because Ray would retry for minutes."""
    host, colon, port = address.rpartition("://")[2].rpartition(":")
    if colon and port.isdigit():
        socket.create_connection((host.strip("[]"), int(port)), timeout=10).close()


@contextmanager
def _quiet_core() -> Iterator[None]:
    """Hide messages of Ray's C++ core, which writes to stderr directly.

    Ray 2.60 reports every actor pool of Ray Data as an error. Real errors are raised as exceptions,
    and Ray's log files contain everything. The core also prints its log level when it starts.
    """
    os.environ.setdefault("RAY_BACKEND_LOG_LEVEL", "fatal")
    stderr = os.dup(2)
    devnull = os.open(os.devnull, os.O_WRONLY)
    os.dup2(devnull, 2)
    try:
        yield
    finally:
        os.dup2(stderr, 2)
        os.close(stderr)
        os.close(devnull)


def _report_message(data: dict[str, Any], ignore_prefix: bool) -> None:
    """Print the first sentence of a message from Ray, and write all of it to a log file.

    Ray 2.60 prints pages to stdout when it ends a worker to free memory, and does not have an
    option for it.
    """
    message = "\n".join(data["lines"])
    node: Any = ray_worker._global_node
    log = Path(node.get_logs_dir_path(), "nextscale.log")
    with log.open("a") as file:
        file.write(f"{time.strftime('%Y-%m-%d %H:%M:%S')} {message}\n")
    summary = message.partition("\n")[0].partition(". ")[0][:200]
    print(f"  Ray: {summary} (details: {log})", file=sys.stderr, flush=True)


def _configure_data() -> None:
    context = DataContext.get_current()
    context.enable_progress_bars = False
    context.target_max_block_size = WHOLE_BLOCKS_BYTES
    context.execution_no_progress_timeout_s = -1  # slow units, or no nodes for some hours
    context.raise_original_map_exception = True  # else the cause arrives only as text
    for name in ("ray.data", "ray.data._internal.execution.streaming_executor"):
        logging.getLogger(name).setLevel(logging.CRITICAL)  # errors are raised as well


def wait_for_workers(
    what: str, workers: int, num_cpus: float, num_gpus: float, min_workers: int = 1
) -> int:
    """Return how many of these workers fit into the session, and wait for at least ``min_workers``.

    ``num_cpus`` and ``num_gpus`` are those of each worker, which runs on one node. In a cluster,
    the autoscaler is asked for the missing nodes. Raises ConfigError if they do not join in time.
    """
    started_s, is_waiting = time.monotonic(), False
    while (num_fitting := _count_fitting(num_cpus, num_gpus)) < min_workers:
        needed = f"{min_workers} worker{'s' * (min_workers > 1)} with {num_cpus:g} CPUs"
        needed += f" and {num_gpus:g} GPUs" * (num_gpus > 0)
        problem = f"{what} needs {needed}, but only {num_fitting} fit into {describe_session()}"
        if time.monotonic() - started_s >= _wait_s:
            raise ConfigError(
                f"{problem}: lower `num_cpus` or `num_gpus`, or join a larger cluster with --ray"
            )
        if not is_waiting:
            print(f"  {problem}: waiting for nodes", file=sys.stderr, flush=True)
            bundle = {"CPU": num_cpus, "GPU": num_gpus}
            request_resources(bundles=[{k: v for k, v in bundle.items() if v}] * workers)
            is_waiting = True
        time.sleep(1)
    if is_waiting:
        request_resources(bundles=[])  # tasks keep the nodes from now on
    return min(workers, num_fitting)


def _count_fitting(num_cpus: float, num_gpus: float) -> int:
    """Return how many workers fit on all nodes together."""
    count = 0
    for node in ray.nodes():  # type: ignore[no-untyped-call]
        if node["Alive"]:
            needs = (("CPU", num_cpus), ("GPU", num_gpus))
            fitting = [int(node["Resources"].get(kind, 0.0) / n) for kind, n in needs if n]
            count += min(fitting, default=1 << 20)
    return count


def describe_session() -> str:
    """Return the size of the session as text."""
    nodes = [node["Resources"] for node in ray.nodes() if node["Alive"]]  # type: ignore[no-untyped-call]
    cpus, gpus = (sum(node.get(kind, 0.0) for node in nodes) for kind in ("CPU", "GPU"))
    return f"{len(nodes)} node{'s' * (len(nodes) != 1)} with {cpus:g} CPUs and {gpus:g} GPUs"
