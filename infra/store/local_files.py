"""Read and list local files, which takes less time per file than with fsspec."""

import os
from collections.abc import Iterator
from os.path import isdir
from stat import S_ISREG

_MAX_PREAD_BYTES = 1 << 30  # Linux returns at most 2 GiB at once


def read_file(path: str, offset: int = 0, length: int = 0) -> bytes:
    """Return ``length`` bytes from ``offset``, or everything up to the end if ``length`` is 0."""
    if not 0 < length <= _MAX_PREAD_BYTES:
        with open(path, "rb") as file:
            file.seek(offset)
            return file.read(length or -1)
    descriptor = os.open(path, os.O_RDONLY)
    try:
        return os.pread(descriptor, length, offset)
    finally:
        os.close(descriptor)


def read_range(path: str, start: int, end: int) -> bytes | OSError:
    """Return the bytes of a range, or why they cannot be read."""
    try:
        return read_file(path, start, max(end - start, 1))[: end - start]
    except OSError as error:
        return error


def scan_folder(root: str) -> Iterator[tuple[str, int, float]]:
    """Yield path, size and modification time of all files below a local folder."""
    folders: list[tuple[str, tuple[tuple[int, int], ...]]] = [(root, ())]  # and their parents
    while folders:
        folder, parents = folders.pop()
        try:
            status = os.stat(folder)
            entries = list(os.scandir(folder))
        except (FileNotFoundError, NotADirectoryError):
            continue
        except PermissionError:
            yield folder, 0, 0.0  # like a file, so that commands do not ignore it silently
            continue
        identity = (status.st_dev, status.st_ino)
        if identity in parents:
            continue
        for entry in entries:
            if entry.is_dir(follow_symlinks=False) or (entry.is_symlink() and isdir(entry.path)):
                folders.append((entry.path, (*parents, identity)))
                continue
            try:
                status = entry.stat()
                if S_ISREG(status.st_mode):  # opening a pipe would block
                    yield entry.path, status.st_size, status.st_mtime
            except OSError:  # the target of a link does not exist
                yield entry.path, 0, 0.0
