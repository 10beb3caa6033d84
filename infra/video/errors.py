"""Convert errors of video libraries to `DecodeError`, whose type names the defect of the file."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import BinaryIO

from nextscale.infra.image.pixels import DecodeError
from nextscale.infra.store.storage import client_errors
from nextscale.infra.video.file import VideoFile

# A file of each container format has one of these (byte offset, magic bytes).
_SIGNATURES = {
    "mp4": [(4, name) for name in (b"ftyp", b"moov", b"mdat", b"free", b"skip", b"wide")],
    "matroska": [(0, b"\x1aE\xdf\xa3")],
    "avi": [(8, b"AVI ")],
    "mpeg": [(0, b"\0\0\1"), (0, b"G"), (4, b"G"), (0, b"\0\0\0\1")],
    "ogg": [(0, b"OggS")],
    "flv": [(0, b"FLV")],
    "asf": [(0, b"0&\xb2u")],
    "gif": [(0, b"GIF8")],
}
_MISSING = (FileNotFoundError, IsADirectoryError, NotADirectoryError, PermissionError)


@contextmanager
def decode_errors(file: VideoFile) -> Iterator[None]:
    """Convert errors in a block that decodes ``file`` to DecodeError, except store failures."""
    try:
        yield
    except DecodeError, MemoryError:
        raise
    except Exception as error:  # Decoders may raise any exception for a damaged file.
        raise _convert(error, file) from error


def _convert(error: Exception, file: VideoFile) -> Exception:
    """Inspect a file that failed to decode, and return a DecodeError that names its defect.

    If the store has failed instead, the store's error is returned.
    """
    message = " ".join(str(error).split()) or type(error).__name__
    # PyAV also raises OSErrors, even PermissionError, but they do not concern the store.
    is_from_decoder = type(error).__module__.partition(".")[0] == "av"
    if isinstance(error, client_errors(file.root)) and not is_from_decoder:
        return DecodeError("missing", message) if isinstance(error, _MISSING) else error

    try:
        size = file.num_bytes()
        with file.open() as opened:
            head = opened.read(16)
            is_truncated = _is_truncated(opened, size)
    except _MISSING as missing:
        return DecodeError("missing", " ".join(str(missing).split()))
    except client_errors(file.root) as store_error:
        return store_error

    if not size:
        return DecodeError("empty", "the file has no bytes")
    if not any(_has_signature(head, container) for container in _SIGNATURES):
        return DecodeError("unknown_format", f"not a video: the file starts with {head!r}")
    if is_truncated:
        return DecodeError("truncated", "the file is shorter than its headers state")
    return DecodeError("corrupt", message)


def _has_signature(head: bytes, container: str) -> bool:
    """Return whether the first bytes of a file identify this container format."""
    return any(head[offset:].startswith(bytes_) for offset, bytes_ in _SIGNATURES[container])


def _is_truncated(opened: BinaryIO, size: int) -> bool:
    """Return whether an MP4's boxes or an AVI's chunk extend past the file's ``size`` bytes."""
    opened.seek(0)
    head = opened.read(12)
    if head[:4] == b"RIFF":
        return 8 + int.from_bytes(head[4:8], "little") > size
    if not _has_signature(head, "mp4"):
        return False

    # An MP4 is a sequence of boxes, each of which starts with its own length in bytes.
    position = 0
    while position < size:
        opened.seek(position)
        head = opened.read(16)
        length = int.from_bytes(head[:4], "big")
        if length == 1:  # A 64-bit length follows.
            length = int.from_bytes(head[8:16], "big")
        if length < 8:  # 0 means "up to the end of the file", and other such lengths are invalid.
            return False
        position += length
    return position > size
