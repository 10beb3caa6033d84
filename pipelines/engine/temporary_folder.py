"""Temporary folders that a later process cleans up if their owner is killed."""

import fcntl
import os
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

MIN_AGE_S = 60  # Younger folders are kept, because their owner may not have locked them yet.


@contextmanager
def temporary_folder(name: str) -> Iterator[str]:
    """Yield a temporary folder, after removing the folders that killed processes left behind."""
    for path in Path(tempfile.gettempdir()).glob(f"nextscale-{name}-*"):
        with suppress(OSError):
            if time.time() - path.stat().st_mtime > MIN_AGE_S:
                with _lock(path):  # This only succeeds if the owner is no longer alive.
                    shutil.rmtree(path)
    with tempfile.TemporaryDirectory(prefix=f"nextscale-{name}-") as folder, _lock(folder):
        yield folder


@contextmanager
def _lock(folder: str | Path) -> Iterator[None]:
    """Lock a folder. Raises BlockingIOError if another process has locked it."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    finally:
        os.close(descriptor)
