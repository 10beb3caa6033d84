"""What all real servers of these tests need. All of their traffic stays on this machine."""

import fcntl
import importlib
import os
import shutil
import socket
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def unavailable(reason: str) -> None:
    """Skip the test, or fail where all servers must exist, as in `.ci/run`."""
    (pytest.fail if os.environ.get("NEXTSCALE_REQUIRE_SERVERS") else pytest.skip)(reason)


def require(program: str, install: str) -> None:
    if not shutil.which(program):
        unavailable(f"needs {program}: {install}")


def install_component(name: str) -> None:
    """Let the Makefile install .venv/NAME if all servers must exist, as in `.ci/run`.

    Most slices of the nightly tests need no component, so each one is installed at its first use.
    """
    if not os.environ.get("NEXTSCALE_REQUIRE_SERVERS"):
        return
    with open(ROOT / "Makefile") as makefile:
        fcntl.flock(makefile, fcntl.LOCK_EX)  # Another process may need the same component.
        subprocess.run(["make", "--silent", f".venv/{name}/.ready"], cwd=ROOT, check=True)
    importlib.invalidate_caches()


def require_root() -> None:
    if os.geteuid():
        unavailable("needs root for namespaces: sudo make test-integration PACKAGE=clusters")


def free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        servers = [stack.enter_context(socket.create_server(("", 0))) for _ in range(count)]
        return [server.getsockname()[1] for server in servers]


def is_listening(host: str, port: int) -> bool:
    with socket.socket() as probe:
        probe.settimeout(2)
        return not probe.connect_ex((host, port))


def wait_until[T](condition: Callable[[], T], timeout_s: float = 400) -> T:
    """Return the first true result. The limit only ends tests that hang."""
    deadline_s = time.monotonic() + timeout_s
    while not (result := condition()):
        assert time.monotonic() < deadline_s, f"still waiting after {timeout_s} s"
        time.sleep(0.25)
    return result
