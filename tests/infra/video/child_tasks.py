"""Functions that tests call in the child process of a `VideoProcess`."""

import ctypes
import os


def pid() -> int:
    return os.getpid()


def hang_in_c() -> None:
    """Hang like a library that never releases the GIL."""
    ctypes.PyDLL(None).sleep(3600)
