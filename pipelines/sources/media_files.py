"""Read media files by byte range, and locate videos for their decoders.

A missing or forbidden file is bad data, so only its row fails. Other storage errors are raised,
because running the phase again can fix them.
"""

import hashlib
import os
import posixpath
import re
from collections.abc import Iterable, Sequence
from functools import cache
from typing import Any

import pyarrow as pa

from nextscale.infra.schema import WORKSPACE, digest
from nextscale.infra.store.storage import FILE_ERRORS, Storage
from nextscale.infra.text import list_spellings
from nextscale.infra.video.file import VideoFile
from nextscale.pipelines.engine.row_inputs import text_digests
from nextscale.pipelines.sources.compressed import ArchiveError
from nextscale.pipelines.sources.limits import MAX_FILE_BYTES
from nextscale.pipelines.sources.paths import real_path
from nextscale.pipelines.sources.records import Errors, failure
from nextscale.pipelines.sources.source import Source

# These errors concern a single file and fail its rows. All other storage errors stop the run.
MISSING = (*FILE_ERRORS, ArchiveError)

# A video is fingerprinted by this many evenly spaced blocks of this size.
BLOCKS = 8
BLOCK_BYTES = 4096
PIECE = re.compile(r"(?P<archive>.+\.tar)\.(?:split\.|part-?)?(?P<number>\d+)")
"""Matches a piece of a split tar, such as ``a.tar.split.000``."""

# A clone without Git LFS has a text with this start and size in place of each large file.
LFS_POINTER = b"version https://git-lfs.github.com/spec/"
LFS_PROBLEM = "is only a pointer of Git LFS: run `git lfs install` and `git lfs pull` there"
LFS_POINTER_BYTES = range(120, 150)

_MAX_S3_KEY_BYTES = 1024
_MAX_PATH_CHARS = 4000
_MAX_NAME_BYTES = 255
VIDEO_ID_SUFFIXES = (".mp4", ".webm", ".mkv")  # yt-dlp appends these to the id of a video.


def read_files(
    source: Source,
    files: list[tuple[int, str, int, int | None]],
    data: list[bytes | None],
    errors: Errors,
) -> None:
    """Read byte ranges from a source's files, or from its downloads in the workspace.

    Args:
        source: The source that the files belong to.
        files: The ranges as (output index, uri, offset, length). A length of None reads a whole
            file that an untrusted table refers to, so the file must be in an allowed folder.
        data: Receives the bytes of each range at its output index.
        errors: Receives the error of each unreadable range at its output index.
    """
    downloaded = []
    in_source: list[tuple[int, str, int, int | None]] = []
    for i, uri, offset, length in files:
        if length is None:
            name = find_spelling(source, uri)
            problem = outside_error(source, name)
            if problem:
                errors[i] = problem
            else:
                in_source.append((i, name, offset, None))
        elif uri.startswith(WORKSPACE):
            downloaded.append((i, uri.removeprefix(WORKSPACE), offset, length))
        else:
            in_source.append((i, uri, offset, length))

    if in_source:
        read_ranges(source.storage, in_source, data, errors)
    if downloaded:
        read_ranges(Storage(source.workspace), downloaded, data, errors)


def find_spelling(source: Source, uri: str) -> str:
    """Return a table's path with its accents as the stored file has them, or else unchanged."""
    spellings = list_spellings(uri)
    if len(spellings) == 1 or path_of(source.storage, uri) is None:
        return uri
    allowed = (name for name in spellings if not outside_error(source, name))
    return next(filter(source.storage.exists, allowed), uri)


def outside_error(source: Source, uri: str) -> dict[str, str] | None:
    """Return a row error if ``uri`` leads outside the source's allowed folders, or else None."""
    path = path_of(source.storage, uri)
    if path is None or f"{real_path(path)}/".startswith(source.readable_folders):
        return None
    # The message omits the resolved path, so that tables do not depend on where the source is.
    message = (
        f"{uri[:150]!r} leads outside the source: if you trust it, add the folder of the real file "
        "to `allowed_folders` of the source"
    )
    return failure("load", "outside_source", message)


def read_ranges(
    storage: Storage,
    ranges: Sequence[tuple[int, str, int, int | None]],
    data: list[bytes | None],
    errors: Errors,
) -> None:
    """Read each range (i, uri, offset, length) into ``data[i]``, or set ``errors[i]``.

    A length of None reads to the end of the file.
    """
    paths = []
    starts = []
    ends = []
    requested = []
    for i, uri, offset, length in ranges:
        path = path_of(storage, uri)
        if path is None:
            errors[i] = _bad_uri(uri)
            continue
        if length is not None and length > MAX_FILE_BYTES:
            errors[i] = _too_large(uri, f"{length:,}")
            continue
        paths.append(path)
        starts.append(offset)
        # If the length is unknown, one extra byte reveals a file that exceeds the limit.
        ends.append(offset + (MAX_FILE_BYTES + 1 if length is None else length))
        requested.append((i, uri, length))

    contents = storage.read_ranges(paths, starts, ends)
    for (i, uri, length), content in zip(requested, contents, strict=True):
        if isinstance(content, BaseException):
            errors[i] = explain_missing(uri, content)
            continue
        if length is not None:
            content = _read_next_pieces(storage, uri, content, length)
        if length is not None and len(content) < length:
            message = f"{uri}: {len(content)} of {length} bytes"
            errors[i] = failure("load", "truncated", message)
        elif len(content) > MAX_FILE_BYTES:
            errors[i] = _too_large(uri, "more")
        elif content.startswith(LFS_POINTER) and len(content) in LFS_POINTER_BYTES:
            errors[i] = lfs_error(uri)
        else:
            data[i] = content


def _read_next_pieces(storage: Storage, uri: str, content: bytes, length: int) -> bytes:
    """Extend ``content`` to ``length`` bytes if it continues in the next pieces of a split tar."""
    while len(content) < length:
        piece = PIECE.fullmatch(uri)
        if piece is None:
            break
        number = piece["number"]
        next_number = str(int(number) + 1).zfill(len(number))
        uri = uri.removesuffix(number) + next_number
        if not storage.exists(uri):
            break
        content += storage.read(uri, 0, length - len(content))
    return content


def locate(source: Source, rows: pa.Table, errors: Errors) -> list[dict[str, Any] | None]:
    """Find the video file of each sample, without loading it.

    The start of each file is read, so that a missing file is detected here and not by a decoder.

    Args:
        source: The source that contains the videos.
        rows: Rows of the table `samples`.
        errors: One entry per row. Rows with an error are skipped, and new errors are stored.

    Returns:
        For each row, a location of the type `schema.FILE_TYPE`, or None if the row has failed.
    """
    storage = source.storage
    files: list[dict[str, Any] | None] = [None] * len(rows)
    rows_by_path: dict[str, list[int]] = {}
    columns = ("uri", "offset", "length", "start_s", "end_s")
    for i, values in enumerate(rows.select(columns).to_pylist()):
        if errors[i] is not None:
            continue
        uri = values["uri"] if source.lists_media else find_spelling(source, values["uri"])
        path = path_of(storage, uri)
        if path is None:
            errors[i] = _bad_uri(uri)
            continue
        problem = None if source.lists_media else outside_error(source, uri)
        if problem:
            errors[i] = problem
            continue

        root = storage.root
        if path != storage.path(uri):  # The file is in another folder of the same storage.
            root, _, uri = path.rpartition("/")
        location = {"root": root or "/", "uri": uri, "offset": values["offset"] or 0}
        if source.kind == "folder":
            location["length"] = None  # Decoders open whole files themselves.
        files[i] = values | location | {"stream": source.video_stream}
        rows_by_path.setdefault(path, []).append(i)

    paths = list(rows_by_path)
    first_bytes = storage.read_ranges(paths, [0] * len(paths), [len(LFS_POINTER)] * len(paths))
    for path, content in zip(paths, first_bytes, strict=True):
        # A table may give a video id instead of a file name.
        resolved = find_video(storage, path) if isinstance(content, FileNotFoundError) else None
        for i in rows_by_path[path]:
            file = files[i]
            problem = outside_error(source, resolved) if resolved else None
            if problem:
                files[i] = None
                errors[i] = problem
            # For the id `a_3`, accept `a_3.mp4`, or the whole `a.mp4` if the row has a time span.
            elif file is not None and resolved and (resolved.startswith(path) or file["end_s"]):
                folder = posixpath.dirname(file["uri"])
                file["uri"] = posixpath.join(folder, posixpath.basename(resolved))
            elif isinstance(content, BaseException):
                files[i] = None
                errors[i] = explain_missing(rows["uri"][i].as_py(), content)
            elif content == LFS_POINTER:
                files[i] = None
                errors[i] = lfs_error(rows["uri"][i].as_py())
    return files


def find_video(storage: Storage, path: str) -> str | None:
    """Find the file for a path that ends in a video id without an extension, or return None.

    A clip id such as ``a_3``, as in Koala-36M, falls back to the whole video ``a``.
    """
    if "." in posixpath.basename(path):
        return None
    whole_video = re.sub(r"_\d+$", "", path)
    for stem in dict.fromkeys((path, whole_video)):
        for suffix in VIDEO_ID_SUFFIXES:
            if storage.fs.exists(stem + suffix):
                return stem + suffix
    return None


def video_versions(storage: Storage, rows: pa.Table) -> pa.Array:
    """Return a 64-bit content fingerprint for each row's video (``uri``, ``offset``, ``length``).

    Reading whole videos would take too long, so only the length and `BLOCKS` evenly spaced blocks
    are hashed. Re-encoding changes almost every byte, while a copy has the same fingerprint.
    """
    videos = rows.select(["uri", "offset", "length"]).to_pylist()
    paths: list[str] = []
    starts: list[int] = []
    for video in videos:
        offset = video["offset"] or 0
        length = video["length"] or 0
        step = max((length - BLOCK_BYTES) // (BLOCKS - 1), 0)
        paths += [storage.path(video["uri"])] * BLOCKS
        starts += [offset + i * step for i in range(BLOCKS)]
    ends = [start + BLOCK_BYTES for start in starts]
    blocks = storage.read_ranges(paths, starts, ends)

    summaries = []
    for i, video in enumerate(videos):
        block_hashes = [_hash_block(block) for block in blocks[i * BLOCKS : (i + 1) * BLOCKS]]
        summaries.append(f"{video['length']} {' '.join(block_hashes)}")
    return text_digests(summaries)


def video_hashes(versions: pa.Array) -> pa.Array:
    """Convert the fingerprints from `video_versions` to strings for the column ``content_hash``."""
    return pa.array((digest(str(version)) for version in versions.to_pylist()), pa.string())


def hash_located_videos(files: Iterable[dict[str, Any] | None]) -> list[str | None]:
    """Return the ``content_hash`` of the video at each location from `locate`, or None for None."""

    @cache  # Several clips may come from one file.
    def hash_video(video: VideoFile) -> str:
        whole_file = {"uri": video.uri, "offset": video.offset, "length": video.num_bytes()}
        # A version is a fingerprint of the length and of a few blocks of the file.
        versions = video_versions(Storage(video.root), pa.Table.from_pylist([whole_file]))
        return str(video_hashes(versions)[0])

    return [None if file is None else hash_video(VideoFile.from_location(file)) for file in files]


def _hash_block(block: bytes | BaseException) -> str:
    """Return the hash of a block of bytes, or the error's name if it could not be read."""
    if isinstance(block, BaseException):
        return type(block).__name__
    return hashlib.blake2b(block, digest_size=16).hexdigest()


def path_of(storage: Storage, uri: str) -> str | None:
    """Resolve a relative path, absolute path or URL to a full path in the storage's file system.

    Returns None if no such file can exist there, for example because the name is too long or the
    URL has another scheme.
    """
    if "\0" in uri:
        return None

    if not storage.is_local:
        if len(uri.encode()) > _MAX_S3_KEY_BYTES:
            return None
        if "://" in uri:
            scheme = storage.root.partition("://")[0]
            return uri if uri.startswith(f"{scheme}://") else None
        return None if uri.startswith("/") else storage.path(uri)

    if "://" in uri:
        return None
    path = uri if uri.startswith("/") else storage.path(uri)
    if len(path) > _MAX_PATH_CHARS:
        return None
    if any(len(os.fsencode(name)) > _MAX_NAME_BYTES for name in path.split("/")):
        return None
    return path


def lfs_error(uri: str) -> dict[str, str]:
    """Return the row error for a pointer of Git LFS."""
    return failure("load", "lfs_pointer", f"{uri} {LFS_PROBLEM}")


def _bad_uri(uri: str) -> dict[str, str]:
    """Return the row error for a path or URL that is invalid in the source's storage."""
    return failure("load", "bad_uri", f"{uri[:200]!r} cannot be a file of this storage")


def _too_large(uri: str, size: str) -> dict[str, str]:
    """Return the row error for a file that exceeds `MAX_FILE_BYTES`."""
    message = f"{uri}: {size} bytes, the limit is {MAX_FILE_BYTES:,}"
    return failure("load", "too_large", message)


def zip_problem(source: Source, uri: str) -> dict[str, str] | None:
    """Try to open a ZIP archive. Return a row error if that fails, or else None."""
    try:
        source.storage.members(uri)
    except MISSING as error:
        return explain_missing(uri, error, "index")
    return None


def explain_missing(uri: str, error: BaseException, stage: str = "load") -> dict[str, str]:
    """Convert the exception for a missing, forbidden or damaged file to a row error.

    Any other exception is raised again, because a storage outage must stop the run.
    """
    if not isinstance(error, MISSING):
        raise error
    if isinstance(error, ArchiveError):
        return failure(stage, "bad_archive", f"{uri}: {error}")
    type_ = "forbidden" if isinstance(error, PermissionError) else "missing"
    return failure(stage, type_, f"{uri}: {type_}")
