"""Functions that tests call in the child process of a `VideoProcess`.

If they were in a test module, each new child would import pytest.
"""

import ctypes
import os
import signal
import time

import numpy as np

from nextscale.infra.image.pixels import DecodeError


def pid() -> int:
    return os.getpid()


def hang_in_c() -> None:
    """Hang like a library that never releases the GIL."""
    ctypes.PyDLL(None).sleep(3600)


def double(pixels: np.ndarray) -> np.ndarray:
    return pixels * 2


def hang_in_python() -> None:
    while True:
        time.sleep(3600)


def segfault() -> None:
    os.kill(os.getpid(), signal.SIGSEGV)


def null_pointer() -> None:
    ctypes.string_at(0)


def leave() -> None:
    os._exit(3)


def refuse() -> None:
    raise DecodeError("corrupt", "it is broken")


def own_bug() -> None:
    raise KeyError("a bug of ours")


def talk() -> str:
    print("libraries print")
    os.write(1, b"wherever they like\n")
    return "an answer"


def take(num_bytes: int) -> int:
    return int(np.ones(num_bytes, np.uint8).sum())
