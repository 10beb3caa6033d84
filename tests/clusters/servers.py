"""What all real servers of these tests need. All of their traffic stays on this machine."""

import os
import shutil
import socket
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import TypeVar

import pytest

T = TypeVar("T")


def unavailable(reason: str) -> None:
    """Skip the test, or fail where all servers must exist, as in `.ci/run`."""
    (pytest.fail if os.environ.get("NEXTSCALE_REQUIRE_SERVERS") else pytest.skip)(reason)


def require(program: str, install: str) -> None:
    if not shutil.which(program):
        unavailable(f"needs {program}: {install}")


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


def wait_until(condition: Callable[[], T], timeout_s: float = 400) -> T:
    """Return the first true result. The limit only ends tests that hang."""
    deadline_s = time.monotonic() + timeout_s
    while not (result := condition()):
        assert time.monotonic() < deadline_s, f"still waiting after {timeout_s} s"
        time.sleep(0.25)
    return result
