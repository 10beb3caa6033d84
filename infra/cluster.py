"""Start a Ray session on this machine, or join a cluster.

Outside of ``pipelines/``, only this module and `nodes` import Ray.
"""

import itertools
import json
import logging
import os
import re
import shutil
import signal
import socket
import sys
import sysconfig
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir
from types import ModuleType
from typing import Any

import psutil
import ray
from ray._private.ray_logging import stdout_deduplicator
from ray.data import DataContext

from nextscale.infra import nodes
from nextscale.infra.errors import LOST_CLUSTER, ConfigError
from nextscale.infra.global_settings import RAY_JOB, STORE_WAIT, STORE_WAIT_S
from nextscale.infra.imported_code import list_imports
from nextscale.infra.store.providers import store_variables
from nextscale.infra.tables.leases import release_all
from nextscale.infra.telemetry import telemetry_variables, without_telemetry

logger = logging.getLogger(__name__)

PACKAGES = (
    "infra",
    "operators",
    "tokenize_offline",
    "packing",
    "trainer",
    "pipelines",
    "tools",
    "lab",
)
# Workers on other nodes need the variables with these prefixes for the model hub.
HUB_VARIABLES = ("HF_TOKEN", "HF_ENDPOINT")
# Keep the large buffers of images in the process. By default, glibc returns them to the kernel, and
# page faults take a tenth of the decoding time.
ALLOCATOR = {
    "MALLOC_ARENA_MAX": "1",
    "MALLOC_TRIM_THRESHOLD_": str(256 * 2**20),
    "MALLOC_MMAP_THRESHOLD_": str(32 * 2**20),
}
# Each core already has a worker. Logs are not needed, because failed rows store their errors.
OPENCV = {"OPENCV_FOR_THREADS_NUM": "1", "OPENCV_LOG_LEVEL": "SILENT"}
TOKENIZERS = {"TOKENIZERS_PARALLELISM": "false"}
# Ray 2.61 retries the task of an unresponsive node only when the connection to its worker ends. By
# default, this takes six minutes.
KEEPALIVE = {
    "RAY_grpc_client_keepalive_time_ms": "20000",
    "RAY_grpc_client_keepalive_timeout_ms": "30000",
}
# All processes of a session get these variables. With `STORE_WAIT` set, workers also wait for a
# store that has never answered them.
ENVIRONMENT = ALLOCATOR | OPENCV | TOKENIZERS | KEEPALIVE | {STORE_WAIT: str(STORE_WAIT_S)}
# Hide the GPUs from workers that have not reserved one.
ENVIRONMENT["RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO"] = "1"
CONNECT_TIMEOUT_S = 10
START_TIMEOUT_S = 300  # Ray starts in seconds, but a busy machine may need minutes.
# If the head node is unreachable for this many seconds, Ray silently kills the driver.
RECONNECT_TIMEOUT_VARIABLE = "RAY_gcs_rpc_server_reconnect_timeout_s"
RAY_SETTINGS = {
    RECONNECT_TIMEOUT_VARIABLE: "120",
    # By default, Ray retries a task forever if it runs out of memory. The engine needs some retries
    # to find the cause.
    "RAY_task_oom_retries": "40",
    "RAY_gcs_server_port_wait_time_s": str(START_TIMEOUT_S),
    "RAY_agent_register_timeout_ms": str(START_TIMEOUT_S * 1000),
    "RAY_worker_register_timeout_seconds": str(START_TIMEOUT_S),
    # Ray would start a worker for each core, although a small job only needs a few.
    "RAY_enable_worker_prestart": "0",
    "RAY_prestart_worker_first_driver": "0",
    "RAY_BACKEND_LOG_LEVEL": "fatal",  # Ray 2.60 logs every actor pool of Ray Data as an error.
    # In a Ray job, merge the job's environment with ours, although both set the same variables.
    "RAY_OVERRIDE_JOB_RUNTIME_ENV": "1",
}
DATA_SETTINGS = {
    "enable_progress_bars": False,
    "target_max_block_size": 1 << 40,  # Otherwise, Ray Data would split a unit above 128 MiB.
    # Units may be slow, and a cluster may have no nodes for hours.
    "execution_no_progress_timeout_s": -1,
    "raise_original_map_exception": True,  # Otherwise, a worker's exception arrives only as text.
}
DATA_LOGGERS = ("ray.data", "ray.data._internal.execution.streaming_executor")
# Ray prints this to stdout whenever tasks wait for a group of nodes that has reached its limit.
FULL_GROUP_WARNING = re.compile("There are tasks with infeasible resource requests")


@contextmanager
def session(
    address: str | None = None,
    num_cpus: int | None = None,
    secrets: tuple[str, ...] = (),
    modules: tuple[ModuleType, ...] = (),
    wait_s: float = 0.0,
) -> Iterator[None]:
    """Run the block in a Ray session. An existing session is reused and left open.

    Afterwards, the environment variables and Ray's settings are restored.

    Args:
        address: The cluster to join, as "auto" or host:port. Its workers receive nextscale's code
            from this process. None starts a session on this machine.
        num_cpus: The number of CPUs of a session on this machine. None uses all CPUs.
        secrets: The names of additional environment variables to send to a cluster's workers.
        modules: The modules of custom operators to send to a cluster's workers.
        wait_s: How many seconds a phase waits for missing nodes of a cluster.

    Raises:
        ConfigError: Ray does not start, or the cluster is not reachable.
    """
    with ExitStack() as restore:
        for logger_name in ("ray", *DATA_LOGGERS):
            ray_logger = logging.getLogger(logger_name)
            restore.callback(ray_logger.setLevel, ray_logger.level)

        is_new = not ray.is_initialized()
        if is_new:
            restore.enter_context(without_telemetry)
            restore.enter_context(_new_session(address, num_cpus, secrets, modules))
        if address if is_new else nodes.has_autoscaler():
            restore.enter_context(nodes.expect_more(wait_s))
            if stdout_deduplicator.skip_re is None:  # Ray only reads its variable at the import.
                restore.callback(setattr, stdout_deduplicator, "skip_re", None)
                stdout_deduplicator.skip_re = FULL_GROUP_WARNING

        context = DataContext.get_current()
        for name, setting in DATA_SETTINGS.items():
            restore.callback(setattr, context, name, getattr(context, name))
            setattr(context, name, setting)
        for logger_name in DATA_LOGGERS:
            # Ray Data also raises the errors that it logs.
            logging.getLogger(logger_name).setLevel(logging.CRITICAL)
        yield


@contextmanager
def _new_session(
    address: str | None,
    num_cpus: int | None,
    secrets: tuple[str, ...],
    modules: tuple[ModuleType, ...],
) -> Iterator[None]:
    """Start or join Ray for the block, and disconnect afterwards. See `session` for arguments."""
    defaults = RAY_SETTINGS | ENVIRONMENT
    added_variables = {name: value for name, value in defaults.items() if name not in os.environ}
    os.environ.update(added_variables)

    try:
        if address:
            _join(address, secrets, modules)
            logger.info(f"  joined a Ray cluster: {nodes.describe_session()}")
        else:
            logger.info("  starting Ray on this machine")
            _start(num_cpus)
        with _exit_if_head_is_lost() if address else nullcontext():
            yield
    finally:
        ray.shutdown()
        for name in added_variables:
            os.environ.pop(name, None)


@contextmanager
def _exit_if_head_is_lost() -> Iterator[None]:
    """Watch Ray's head node during the block. If it is lost, release all leases and exit.

    Raising an exception is not possible, because calls into Ray never return without the head.
    """
    address = ray.get_runtime_context().gcs_address
    block_ended = threading.Event()
    limit_s = float(os.environ[RECONNECT_TIMEOUT_VARIABLE]) / 2  # Exit before Ray kills us.
    interval_s = limit_s / 12

    def watch() -> None:
        # Measure the outage by adding up the durations of the failed checks. The plain time since
        # the last answer would also count periods in which this process was suspended.
        unreachable_s = 0.0
        while not block_ended.wait(interval_s):
            started_s = time.monotonic()
            try:
                _check_port(address)
                unreachable_s = 0.0
            except OSError:
                unreachable_s += interval_s + min(time.monotonic() - started_s, CONNECT_TIMEOUT_S)
            if unreachable_s >= limit_s:
                logger.error(f"nextscale: {LOST_CLUSTER}")
                release_all()
                os._exit(2)

    threading.Thread(target=watch, daemon=True).start()
    try:
        yield
    finally:
        block_ended.set()


def _start(num_cpus: int | None) -> None:
    """Start a session on this machine. Raises ConfigError if it does not start.

    Ray 2.61 waits 30 s for its node, and no setting changes this. A start that times out is
    therefore repeated, until `START_TIMEOUT_S` has passed.
    """
    deadline_s = time.monotonic() + START_TIMEOUT_S
    earlier_processes = psutil.Process().children()
    for attempt in itertools.count():
        try:
            _init(
                address="local",  # Otherwise, Ray joins a cluster that runs on this machine.
                num_cpus=num_cpus,
                include_dashboard=False,
                # Without GPUs, stages are fused and exchange little data.
                object_store_memory=None if shutil.which("nvidia-smi") else 512 * 2**20,
            )
            # No option omits this process. It polls for logs to forward, which `_init` ignores.
            _kill_ray_processes(earlier_processes, "log_monitor.py")
            return
        except Exception as error:  # Ray raises this base class after a timeout.
            _kill_ray_processes(earlier_processes)  # `ray.shutdown` would miss them.
            reason = " ".join(str(error).split())[:200]
            if "timed out" not in reason.lower() or time.monotonic() >= deadline_s:
                raise ConfigError(
                    f"Ray did not start ({reason}): end other programs if this machine is busy or "
                    "has little free memory, and run the command again"
                ) from error
        if attempt == 0:
            logger.warning(
                "  Ray did not start in time, as on a busy machine: trying again for up to "
                f"{START_TIMEOUT_S // 60} minutes"
            )


def _kill_ray_processes(spared: list[psutil.Process], program: str = "") -> None:
    """Kill Ray's children of this process, or only those whose file ends with ``program``."""
    ray_folder = str(Path(ray.__file__).parent)
    for child in psutil.Process().children():
        with suppress(psutil.Error):  # The process may have ended meanwhile.
            files = [word for word in child.cmdline() if word.startswith(ray_folder)]
            if child not in spared and any(file.endswith(program) for file in files):
                child.kill()


def _join(address: str, secrets: tuple[str, ...], modules: tuple[ModuleType, ...]) -> None:
    """Connect to a cluster, and send the code and credentials that its workers need.

    Raises ConfigError if the cluster cannot be joined.
    """
    job_environment = json.loads(os.environ.get(RAY_JOB, "{}")).get("runtime_env") or {}
    environment = ENVIRONMENT | telemetry_variables() | _hub_token() | store_variables()
    environment |= {
        name: value
        for name, value in os.environ.items()
        if name.startswith(HUB_VARIABLES) or name in secrets
    }

    _check_owner(address)
    try:
        _check_port(address)
        with _copied_code(modules) as folders:
            runtime_env: dict[str, Any] = {
                "py_modules": [*job_environment.get("py_modules", ()), *folders],
                "env_vars": environment,
                "excludes": [],  # The job's patterns are only meant for its own files.
            }
            if RAY_JOB not in os.environ:  # Ray gives the workers of a job its working directory.
                runtime_env["worker_process_setup_hook"] = _follow_into(os.getcwd())
            _init(address=address, runtime_env=runtime_env)
    except (OSError, RuntimeError, ValueError) as error:
        # Ray hides the real reason, such as a version mismatch, in `__cause__`.
        reason = " ".join(str(error.__cause__ or error).split())[:200]
        raise ConfigError(
            f"cannot join a Ray cluster at `{address}` ({reason}): start it with `ray start "
            "--head`, set RAY_AUTH_MODE=token if it needs a token, or omit --ray to run here"
        ) from None


def _follow_into(folder: str) -> Callable[[], None]:
    """Return a function that makes a worker's relative paths start where those of the driver do."""

    def enter_folder() -> None:
        with suppress(OSError):  # A node only needs the folder if the recipe names files in it.
            os.chdir(folder)

    return enter_folder


def _hub_token() -> dict[str, str]:
    """Return the Hugging Face login as ``HF_TOKEN``, because other nodes lack the token file."""
    try:
        from huggingface_hub import get_token
    except ImportError:
        return {}
    token = get_token()
    return {"HF_TOKEN": token} if token else {}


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
            else:  # Ray only ships folders, so the module becomes a package of the same name.
                copy = Path(folder, source.stem)
                copy.mkdir()
                shutil.copy(source, copy / "__init__.py")
                folders.append(str(copy))
        yield folders


def _with_local_imports(modules: tuple[ModuleType, ...]) -> list[Path]:
    """Return the paths of the modules, and of all sibling modules that they import, recursively.

    The path of a package is its folder. Imports of installed packages are not followed.
    """
    site_packages = {Path(sysconfig.get_path(name)) for name in ("purelib", "platlib")}
    sources: list[Path] = []
    for module in modules:
        package_folders = list(getattr(module, "__path__", ()))
        path = Path(str(package_folders[0] if package_folders else module.__file__))
        if path not in sources:
            sources.append(path)

    for source in sources:  # The loop also visits the paths that it appends.
        if source.parent in site_packages:
            continue
        files = source.rglob("*.py") if source.is_dir() else [source]
        imports = (name for file in files for name in list_imports(file.read_bytes(), source.stem))
        names = {name.partition(".")[0] for name in imports}
        for name in sorted(names - {"nextscale", *sys.stdlib_module_names}):
            package = source.parent / name
            file = source.parent / f"{name}.py"
            # A folder without __init__.py only counts if it has Python files, because a folder of
            # data may have the name of an installed package, such as `datasets`.
            is_package = (package / "__init__.py").exists()
            is_package |= not file.exists() and any(package.glob("*.py"))
            sibling = package if is_package else file
            if sibling.exists() and sibling not in sources:
                sources.append(sibling)
    return sources


def _check_owner(address: str) -> None:
    """Raise ConfigError if ``auto`` would join the session of another user on this machine."""
    if address != "auto" or "RAY_ADDRESS" in os.environ:
        return
    temporary = os.environ.get("RAY_TMPDIR") or gettempdir()
    file = Path(temporary, "ray", "ray_current_cluster")  # `ray start` writes this file.
    if file.exists() and file.stat().st_uid != os.getuid():
        raise ConfigError(
            f"the Ray session on this machine belongs to the user {file.owner()}: to join it, "
            "replace `auto` by its address (host:port)"
        )


def _check_port(address: str) -> None:
    """Raise OSError if the port is closed, because Ray would retry for minutes."""
    host_and_port = address.rpartition("://")[2]
    host, colon, port = host_and_port.rpartition(":")
    if colon and port.isdigit():
        socket.create_connection((host.strip("[]"), int(port)), timeout=CONNECT_TIMEOUT_S).close()


def _init(**options: Any) -> None:
    """Call `ray.init` silently, and keep the program's SIGTERM handler.

    Ray's C++ core writes to stderr directly. Real errors are raised as exceptions, and Ray's log
    files contain everything.
    """
    handler = signal.getsignal(signal.SIGTERM)
    saved_stderr = os.dup(2)
    with open(os.devnull, "w") as devnull:
        os.dup2(devnull.fileno(), 2)
    try:
        ray.init(log_to_driver=False, logging_level=logging.ERROR, **options)
    finally:
        os.dup2(saved_stderr, 2)
        os.close(saved_stderr)
        if handler is not None and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, handler)
