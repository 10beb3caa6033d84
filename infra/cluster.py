"""Start a Ray session on this machine, or join a cluster."""

import ast
import json
import logging
import os
import shutil
import signal
import socket
import sys
import sysconfig
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir
from types import ModuleType
from typing import Any

import ray
from ray.autoscaler.sdk import request_resources
from ray.data import DataContext
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from nextscale.infra.errors import LOST_CLUSTER, ConfigError
from nextscale.infra.global_settings import S3_WAIT, S3_WAIT_S
from nextscale.infra.tables.leases import release_all

logger = logging.getLogger(__name__)

PACKAGES = ("infra", "operators", "tokenize_offline", "packing", "trainer", "pipelines")
# Variables that workers on other nodes need to access the store and the hub.
CREDENTIALS = ("AWS_", "FSSPEC_", "HF_TOKEN", "HF_ENDPOINT", S3_WAIT)
# Keep the large buffers of images in the process. By default, glibc returns them to the kernel, and
# page faults take a tenth of the decoding time.
ALLOCATOR = {
    "MALLOC_ARENA_MAX": "1",
    "MALLOC_TRIM_THRESHOLD_": str(256 * 2**20),
    "MALLOC_MMAP_THRESHOLD_": str(32 * 2**20),
}
# Each core already has a worker, and rows contain the errors.
OPENCV = {"OPENCV_FOR_THREADS_NUM": "1", "OPENCV_LOG_LEVEL": "SILENT"}
# Ray 2.61 repeats the task of a silent node only when the connection to its worker ends, by default
# after six minutes.
KEEPALIVE = {
    "RAY_grpc_client_keepalive_time_ms": "20000",
    "RAY_grpc_client_keepalive_timeout_ms": "30000",
}
# Of all processes of a session. Workers also wait for a store that has never answered them, and
# those that have not reserved a GPU must not see one.
ENVIRONMENT = ALLOCATOR | OPENCV | KEEPALIVE | {S3_WAIT: str(S3_WAIT_S)}
ENVIRONMENT["RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO"] = "1"
CONNECT_S = 10
START_S = 300  # Ray starts in seconds, but a busy machine may need minutes
# After this time without its head, Ray ends the driver's process and does not print anything.
RECONNECT_S = "RAY_gcs_rpc_server_reconnect_timeout_s"
RAY_SETTINGS = {
    RECONNECT_S: "120",
    "RAY_USAGE_STATS_ENABLED": "0",
    # By default, Ray retries a task without end if it runs out of memory. The engine needs
    # some retries to find the reason.
    "RAY_task_oom_retries": "40",
    "RAY_gcs_server_port_wait_time_s": str(START_S),
    "RAY_agent_register_timeout_ms": str(START_S * 1000),
    "RAY_worker_register_timeout_seconds": str(START_S),
    "RAY_BACKEND_LOG_LEVEL": "fatal",  # Ray 2.60 reports every actor pool of Ray Data as an error
    # Inside of a Ray job, combine its environment with ours, which contains the same variables.
    "RAY_OVERRIDE_JOB_RUNTIME_ENV": "1",
}
DATA_SETTINGS = {
    "enable_progress_bars": False,
    "target_max_block_size": 1 << 40,  # Ray Data would split a unit above 128 MiB
    "execution_no_progress_timeout_s": -1,  # slow units, or no nodes for some hours
    "raise_original_map_exception": True,  # else the cause arrives only as text
}
DATA_LOGGERS = ("ray.data", "ray.data._internal.execution.streaming_executor")
RAY_JOB = "RAY_JOB_CONFIG_JSON_ENV_VAR"  # `ray job submit` sets it for its driver
_wait_s = 0.0  # seconds that phases wait for nodes; only in a cluster that was joined


@contextmanager
def session(
    address: str | None = None,
    num_cpus: int | None = None,
    secrets: tuple[str, ...] = (),
    modules: tuple[ModuleType, ...] = (),
    wait_s: float = 0.0,
) -> Iterator[None]:
    """Run the block in a Ray session. A session that exists already is used and left open.

    ``address`` joins a cluster ("auto" or host:port). Its workers receive this project's code, the
    ``modules`` of custom operators, and the environment variables named in ``secrets``. Phases wait
    up to ``wait_s`` seconds for its nodes. None starts a session of ``num_cpus`` (default: all)
    here. Raises ConfigError if a cluster is not reachable.

    Afterwards, the environment and Ray's settings are as before.
    """
    with ExitStack() as restore:
        for ray_logger in map(logging.getLogger, ("ray", *DATA_LOGGERS)):
            restore.callback(ray_logger.setLevel, ray_logger.level)
        if not ray.is_initialized():
            restore.enter_context(_new_session(address, num_cpus, secrets, modules, wait_s))
        context = DataContext.get_current()
        for name, setting in DATA_SETTINGS.items():
            restore.callback(setattr, context, name, getattr(context, name))
            setattr(context, name, setting)
        for data_logger in map(logging.getLogger, DATA_LOGGERS):
            data_logger.setLevel(logging.CRITICAL)  # errors are raised as well
        yield


@contextmanager
def _new_session(
    address: str | None,
    num_cpus: int | None,
    secrets: tuple[str, ...],
    modules: tuple[ModuleType, ...],
    wait_s: float,
) -> Iterator[None]:
    global _wait_s
    added = {k: v for k, v in (RAY_SETTINGS | ENVIRONMENT).items() if k not in os.environ}
    os.environ.update(added)
    try:
        if address:
            _join(address, secrets, modules)
            _wait_s = wait_s
            logger.info(f"  joined a Ray cluster: {describe_session()}")
        else:
            logger.info("  starting Ray on this machine")
            _start(num_cpus)
        with _end_without_head() if address else nullcontext():
            yield
    finally:
        ray.shutdown()
        _wait_s = 0.0
        for name in added:
            os.environ.pop(name, None)


@contextmanager
def _end_without_head() -> Iterator[None]:
    """End this process with a message and without leases if the head is lost during the block.

    An exception is not possible, because the calls of Ray do not return without the head.
    """
    address, is_over = ray.get_runtime_context().gcs_address, threading.Event()
    limit_s = float(os.environ[RECONNECT_S]) / 2

    def watch() -> None:
        missed_s = 0.0  # not since the last answer, because this process may have been paused
        while not is_over.wait(limit_s / 12):
            started_s = time.monotonic()
            try:
                _check_port(address)
                missed_s = 0.0
            except OSError:
                missed_s += limit_s / 12 + min(time.monotonic() - started_s, CONNECT_S)
            if missed_s >= limit_s:
                logger.error(f"nextscale: {LOST_CLUSTER}")
                release_all()
                os._exit(2)

    threading.Thread(target=watch, daemon=True).start()
    try:
        yield
    finally:
        is_over.set()


def _start(num_cpus: int | None) -> None:
    """Start a session on this machine. Raises ConfigError if it does not start."""
    try:
        _init(
            address="local",  # otherwise, Ray joins a cluster that runs on this machine
            num_cpus=num_cpus,
            include_dashboard=False,
            # Without GPUs, stages are fused and exchange little data.
            object_store_memory=None if shutil.which("nvidia-smi") else 512 * 2**20,
        )
    except Exception as error:  # Ray raises this base class after a timeout
        raise ConfigError(
            f"Ray did not start ({' '.join(str(error).split())[:200]}): end other programs if this "
            "machine is busy or has little free memory, and run the command again"
        ) from error


def _join(address: str, secrets: tuple[str, ...], modules: tuple[ModuleType, ...]) -> None:
    job = json.loads(os.environ.get(RAY_JOB, "{}")).get("runtime_env") or {}
    environment = ENVIRONMENT | _hub_token()
    environment |= {
        name: value
        for name, value in os.environ.items()
        if name.startswith(CREDENTIALS) or name in secrets
    }
    _check_owner(address)
    try:
        _check_port(address)
        with _copied_code(modules) as folders:
            folders = [*job.get("py_modules", ()), *folders]  # `excludes` is for the job's files
            own = {"py_modules": folders, "env_vars": environment, "excludes": []}
            _init(address=address, runtime_env=own)
    except (OSError, RuntimeError, ValueError) as error:
        # Ray hides the cause, such as another version, in `__cause__`.
        reason = " ".join(str(error.__cause__ or error).split())[:200]
        raise ConfigError(
            f"cannot join a Ray cluster at `{address}` ({reason}): start it with `ray start "
            "--head`, set RAY_AUTH_MODE=token if it needs a token, or omit --ray to run here"
        ) from None


def _hub_token() -> dict[str, str]:
    """Return the token of `hf auth login` as a variable, because other nodes lack its file."""
    try:
        from huggingface_hub import get_token
    except ImportError:
        return {}
    return {"HF_TOKEN": token} if (token := get_token()) else {}


@contextmanager
def _copied_code(modules: tuple[ModuleType, ...]) -> Iterator[list[str]]:
    """Yield folders that Ray ships to workers: ``nextscale``, and one per custom module."""
    root = Path(__file__).parents[1]
    ignored = shutil.ignore_patterns("__pycache__")
    with TemporaryDirectory() as folder:
        for package in PACKAGES:
            shutil.copytree(root / package, f"{folder}/nextscale/{package}", ignore=ignored)
        for name in ("__init__.py", "__init__.pyi"):
            shutil.copy(root / name, f"{folder}/nextscale")
        folders = [f"{folder}/nextscale"]
        for source in _with_local_imports(modules):
            if source.is_dir():
                folders.append(str(source))
            else:  # Ray ships folders only, so the module becomes a package of the same name
                copy = Path(folder, source.stem)
                copy.mkdir()
                shutil.copy(source, copy / "__init__.py")
                folders.append(str(copy))
        yield folders


def _with_local_imports(modules: tuple[ModuleType, ...]) -> list[Path]:
    """Return the files or folders of modules, and of those next to them that they import."""
    installed = {Path(sysconfig.get_path(name)) for name in ("purelib", "platlib")}
    places = ([*getattr(module, "__path__", ()), module.__file__][0] for module in modules)
    sources = [*dict.fromkeys(Path(str(place)) for place in places)]
    for source in sources:  # which grows
        if source.parent in installed:
            continue
        files = source.rglob("*.py") if source.is_dir() else [source]
        names = {name for file in files for name in _imported_names(file)}
        for name in sorted(names - {"nextscale", *sys.stdlib_module_names}):
            package, file = source.parent / name, source.parent / f"{name}.py"
            # A folder of data may have the name of an installed package, such as `datasets`.
            is_package = (package / "__init__.py").exists()
            is_package |= not file.exists() and any(package.glob("*.py"))
            found = package if is_package else file
            if found.exists() and found not in sources:
                sources.append(found)
    return sources


def _imported_names(file: Path) -> Iterator[str]:
    """Yield the top-level modules that a file imports, also inside of its functions."""
    try:
        nodes = ast.walk(ast.parse(file.read_bytes()))
    except SyntaxError:  # a file of the package that is never imported
        return
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from (alias.name.partition(".")[0] for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            yield node.module.partition(".")[0]


def _check_owner(address: str) -> None:
    """Raise ConfigError if ``auto`` would join the session of another user on this machine."""
    if address != "auto" or "RAY_ADDRESS" in os.environ:
        return
    temporary = os.environ.get("RAY_TMPDIR") or gettempdir()
    file = Path(temporary, "ray", "ray_current_cluster")  # `ray start` writes it
    if file.exists() and file.stat().st_uid != os.getuid():
        raise ConfigError(
            f"the Ray session on this machine belongs to the user {file.owner()}: to join it, "
            "replace `auto` by its address (host:port)"
        )


def _check_port(address: str) -> None:
    """Raise OSError if the port is closed, because Ray would retry for minutes."""
    host, colon, port = address.rpartition("://")[2].rpartition(":")
    if colon and port.isdigit():
        socket.create_connection((host.strip("[]"), int(port)), timeout=CONNECT_S).close()


def _init(**options: Any) -> None:
    """Call `ray.init` without its output, and keep the program's handler of SIGTERM.

    Ray's C++ core writes to stderr directly. Real errors are raised as exceptions, and Ray's log
    files contain everything.
    """
    handler, stderr = signal.getsignal(signal.SIGTERM), os.dup(2)
    with open(os.devnull, "w") as devnull:
        os.dup2(devnull.fileno(), 2)
    try:
        ray.init(log_to_driver=False, logging_level=logging.ERROR, **options)
    finally:
        os.dup2(stderr, 2)
        os.close(stderr)
        if handler is not None and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, handler)


def wait_for_workers(
    what: str,
    workers: int | None,
    num_cpus: float,
    num_gpus: float,
    min_workers: int = 1,
    memory_bytes: int = 0,
) -> int:
    """Return how many of these workers fit into the session, and wait for at least ``min_workers``.

    None are as many as fit. The resources are those of each worker, on one node. In a cluster,
    the autoscaler is asked for the missing nodes. Raises ConfigError if they do not join in time.
    """
    started_s, is_waiting = time.monotonic(), False
    while (num_fitting := _count_fitting(num_cpus, num_gpus, memory_bytes)) < min_workers:
        needed = f"{min_workers} worker{'s' * (min_workers > 1)} with {num_cpus:g} CPUs"
        needed += f" and {num_gpus:g} GPUs" * (num_gpus > 0)
        problem = f"{what} needs {needed}, but only {num_fitting} fit into {describe_session()}"
        if time.monotonic() - started_s >= _wait_s:
            raise ConfigError(
                f"{problem}: lower `num_cpus` or `num_gpus`, or join a larger cluster with --ray"
            )
        if not is_waiting:
            logger.warning(f"  {problem}: waiting for nodes")
            bundle = {"CPU": num_cpus, "GPU": num_gpus}
            request_resources(bundles=[{k: v for k, v in bundle.items() if v}] * (workers or 1))
            is_waiting = True
        time.sleep(1)
    if is_waiting:
        request_resources(bundles=[])  # tasks keep the nodes from now on
    return min(workers or num_fitting, num_fitting)


def default_gpus() -> float:
    """Return the GPUs of a worker that can use one: 1 if the session has any, or else 0."""
    return min(1.0, float(ray.cluster_resources().get("GPU", 0.0)))


def largest_memory() -> int:
    """Return the bytes that workers may reserve on the largest node with CPUs."""
    nodes = [node["Resources"] for node in ray.nodes() if node["Alive"]]  # type: ignore[no-untyped-call]
    return int(max((node.get("memory", 0) for node in nodes if node.get("CPU")), default=0))


def run_on_other_nodes(work: Callable[[], None]) -> None:
    """Call ``work`` once on each other node that can run workers. Raises its exceptions."""
    if not ray.is_initialized():
        return
    own = ray.get_runtime_context().get_node_id()
    task = ray.remote(lambda: work())  # Ray only accepts functions
    results = {
        task.options(
            num_cpus=0,
            scheduling_strategy=NodeAffinitySchedulingStrategy(node["NodeID"], soft=False),
        ).remote(): node["NodeManagerHostname"]
        for node in ray.nodes()  # type: ignore[no-untyped-call]
        if node["Alive"] and node["NodeID"] != own and node["Resources"].get("CPU")
    }
    for result, host in results.items():
        try:
            ray.get(result)
        except ray.exceptions.RayTaskError as error:
            if isinstance(error.cause, ConfigError):
                raise ConfigError(f"on the node {host}: {error.cause}") from None
            raise error.cause from None
        except ray.exceptions.RayError:
            pass  # the node has left


def _count_fitting(num_cpus: float, num_gpus: float, memory_bytes: int) -> int:
    """Return how many workers fit on all nodes together."""
    count = 0
    for node in ray.nodes():  # type: ignore[no-untyped-call]
        if node["Alive"]:
            needs = (("CPU", num_cpus), ("GPU", num_gpus), ("memory", memory_bytes))
            fitting = [int(node["Resources"].get(kind, 0.0) / n) for kind, n in needs if n]
            count += min(fitting, default=1 << 20)
    return count


def describe_session() -> str:
    """Return the size of the session as text."""
    nodes = [node["Resources"] for node in ray.nodes() if node["Alive"]]  # type: ignore[no-untyped-call]
    cpus, gpus = (sum(node.get(kind, 0.0) for node in nodes) for kind in ("CPU", "GPU"))
    return f"{len(nodes)} node{'s' * (len(nodes) != 1)} with {cpus:g} CPUs and {gpus:g} GPUs"
