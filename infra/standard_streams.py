"""Let a command finish its work after the reader of its stdout or stderr has gone."""

import io
import os
import sys
from typing import IO, Any


class _DiscardingFile(io.FileIO):
    """A standard stream that discards its output once nobody reads it."""

    has_lost_reader = False

    def write(self, data: Any) -> int:
        try:
            return super().write(data)
        except ConnectionError:  # A pipe or a socket was closed at its other end.
            self.has_lost_reader = True
            # Native libraries and later child processes also write to this descriptor.
            with open(os.devnull, "wb") as null_device:
                os.dup2(null_device.fileno(), self.fileno())
            return len(data)


def tolerate_closed_streams() -> None:
    """Replace `sys.stdout` and `sys.stderr` by streams that never fail for lack of a reader.

    Other errors are still raised, because a full disk may have cut off a command's result.
    """
    for descriptor in (0, 1, 2):
        try:
            os.fstat(descriptor)
        except OSError:
            # A file gets the lowest free descriptor, so a table could otherwise receive the log.
            os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)
    sys.stdout = _reopen(sys.stdout, descriptor=1)
    sys.stderr = _reopen(sys.stderr, descriptor=2)


def has_lost_reader(file: IO[bytes]) -> bool:
    """Return whether a file, such as ``sys.stdout.buffer``, has begun to discard its output."""
    raw_file = getattr(file, "raw", None)
    return isinstance(raw_file, _DiscardingFile) and raw_file.has_lost_reader


def _reopen(stream: Any, descriptor: int) -> Any:
    """Return a discarding stream with the encoding and the buffering of ``stream``."""
    if stream is None:  # The descriptor was closed when Python started.
        return open(descriptor, "w", errors="replace", closefd=False)
    if stream not in (sys.__stdout__, sys.__stderr__):  # The caller captures the output.
        return stream

    stream.flush()
    return io.TextIOWrapper(
        io.BufferedWriter(_DiscardingFile(descriptor, "w", closefd=False)),
        encoding=stream.encoding,
        errors=stream.errors,
        line_buffering=stream.line_buffering or stream.write_through,
    )
