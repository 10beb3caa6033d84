"""Read the files that rows of `samples` name by byte range, and locate their videos.

A missing or forbidden file is bad data. Other errors of the storage are raised, because running the
phase again is the remedy.
"""

import hashlib
import os
import posixpath
import re
from collections.abc import Sequence
from typing import Any

import pyarrow as pa

from nextscale.infra.schema import WORKSPACE, digest
from nextscale.infra.store.storage import FILE_ERRORS, Storage
from nextscale.infra.video.file import VideoFile
from nextscale.pipelines.engine.row_inputs import text_digests
from nextscale.pipelines.sources.compressed import ArchiveError
from nextscale.pipelines.sources.paths import real_path
from nextscale.pipelines.sources.source import Errors, Source, failure

# Errors that mean bad data. All others are errors of the storage and stop the run.
MISSING = (*FILE_ERRORS, ArchiveError)

BLOCKS, BLOCK_BYTES = 8, 4096
PIECE = re.compile(r"(?P<archive>.+\.tar)\.(?:split\.|part-?)?(?P<number>\d+)")
"""A piece of a large tar, such as ``a.tar.split.000``."""

MAX_FILE_BYTES = 200_000_000  # of an image; larger files would fill the memory of a worker


def read_files(
    source: Source,
    files: list[tuple[int, str, int, int | None]],
    data: list[bytes | None],
    errors: Errors,
) -> None:
    """Do the same as `_read_ranges` for files of a source and its downloaded files.

    Files without a length were not listed, but named by a table, which is not trusted.
    """
    downloaded, in_source = [], []
    for i, uri, offset, length in files:
        if length is None and (problem := outside_error(source, uri)):
            errors[i] = problem
        elif length is not None and uri.startswith(WORKSPACE):
            downloaded.append((i, uri, offset, length))
        else:
            in_source.append((i, uri, offset, length))
    if in_source:
        _read_ranges(source.storage, in_source, data, errors)
    if downloaded:
        relative = [(i, uri.removeprefix(WORKSPACE), a, n) for i, uri, a, n in downloaded]
        _read_ranges(Storage(source.workspace), relative, data, errors)


def outside_error(source: Source, uri: str) -> dict[str, str] | None:
    """Return the error of a name that leads out of the source's `readable_folders`, or None."""
    path = path_of(source.storage, uri)
    if path is None or f"{real_path(path)}/".startswith(source.readable_folders):
        return None
    message = (  # without the resolved path, so that tables do not depend on the source's place
        f"{uri[:150]!r} leads outside the source: if you trust it, add the folder of the real file "
        "to `allowed_folders` of the source"
    )
    return failure("load", "outside_source", message)


def _read_ranges(
    storage: Storage,
    ranged: Sequence[tuple[int, str, int, int | None]],
    data: list[bytes | None],
    errors: Errors,
) -> None:
    """Fill ``data[i]`` with the bytes of each (i, uri, offset, length), or ``errors[i]``."""
    paths, starts, ends, valid = [], [], [], []
    for i, uri, offset, length in ranged:
        path = path_of(storage, uri)
        if path is None:
            errors[i] = _bad_uri(uri)
            continue
        if length is not None and length > MAX_FILE_BYTES:
            errors[i] = _too_large(uri, f"{length:,}")
            continue
        paths.append(path)
        starts.append(offset)
        ends.append(offset + (MAX_FILE_BYTES + 1 if length is None else length))
        valid.append((i, uri, length))
    contents = storage.read_ranges(paths, starts, ends)
    for (i, uri, length), content in zip(valid, contents, strict=True):
        if isinstance(content, BaseException):
            errors[i] = explain_missing(uri, content)
        elif (
            length is not None and len(content := _read_on(storage, uri, content, length)) < length
        ):
            message = f"{uri}: {len(content)} of {length} bytes"
            errors[i] = failure("load", "truncated", message)
        elif len(content) > MAX_FILE_BYTES:
            errors[i] = _too_large(uri, "more")
        else:
            data[i] = content


def _read_on(storage: Storage, uri: str, content: bytes, length: int) -> bytes:
    """Return ``content`` with what follows in the next pieces of a tar, up to ``length`` bytes."""
    while len(content) < length and (piece := PIECE.fullmatch(uri)):
        number = piece["number"]
        uri = f"{uri.removesuffix(number)}{int(number) + 1:0{len(number)}d}"
        if not storage.exists(uri):
            break
        content += storage.read(uri, 0, length - len(content))
    return content


def locate(source: Source, rows: pa.Table, errors: Errors) -> list[dict[str, Any] | None]:
    """Return the location of each row's video as `schema.FILE_TYPE`, or None and set ``errors[i]``.

    Reads a byte of each file, so that missing files are detected here and not by a decoder.
    """
    storage = source.storage
    files: list[dict[str, Any] | None] = [None] * len(rows)
    paths: dict[str, list[int]] = {}
    columns = ("uri", "offset", "length", "start_s", "end_s")
    for i, values in enumerate(rows.select(columns).to_pylist()):
        if errors[i] is not None:
            continue
        uri = values["uri"]
        path = path_of(storage, uri)
        if path is None:
            errors[i] = _bad_uri(uri)
            continue
        is_named = not source.lists_media
        if is_named and (problem := outside_error(source, uri)):
            errors[i] = problem
            continue
        root = storage.root
        if path != storage.path(uri):  # in another folder of the same storage
            root, _, uri = path.rpartition("/")
        location = {"root": root or "/", "uri": uri, "offset": values["offset"] or 0}
        if source.kind == "folder":
            location["length"] = None  # decoders open whole files themselves
        files[i] = values | location | {"stream": source.video_stream}
        paths.setdefault(path, []).append(i)
    first = storage.read_ranges(list(paths), [0] * len(paths), [1] * len(paths))
    for (path, rows_of_file), content in zip(paths.items(), first, strict=True):
        found = find_video(storage, path) if isinstance(content, FileNotFoundError) else None
        for i in rows_of_file:
            file = files[i]
            if found and (problem := outside_error(source, found)):
                files[i], errors[i] = None, problem
            elif file is not None and found and (found.startswith(path) or file["end_s"]):
                file["uri"] = posixpath.join(posixpath.dirname(file["uri"]), found.split("/")[-1])
            elif isinstance(content, BaseException):
                files[i], errors[i] = None, explain_missing(rows["uri"][i].as_py(), content)
    return files


def find_video(storage: Storage, path: str) -> str | None:
    """Return the path of a video of which a table only has the id, or None.

    The id ``a_3`` of a clip, as in Koala-36M, also finds the whole video ``a``.
    """
    if "." in path.rpartition("/")[2]:
        return None
    stems = dict.fromkeys((path, re.sub(r"_\d+$", "", path)))
    paths = (stem + suffix for stem in stems for suffix in (".mp4", ".webm", ".mkv"))  # of yt-dlp
    return next(filter(storage.fs.exists, paths), None)


def video_versions(storage: Storage, rows: pa.Table) -> pa.Array:
    """Return a number per video that changes with its content.

    Reading whole videos would take too long, so it covers the length and `BLOCKS` blocks. Encoders
    change almost every byte, and a copy of a video has the same number.
    """
    names = ("uri", "offset", "length")
    paths: list[str] = []
    starts: list[int] = []
    places = list(zip(*(rows[name].to_pylist() for name in names), strict=True))
    for uri, offset, length in places:
        step = max(((length or 0) - BLOCK_BYTES) // (BLOCKS - 1), 0)
        paths += [storage.path(uri)] * BLOCKS
        starts += [(offset or 0) + i * step for i in range(BLOCKS)]
    ends = [start + BLOCK_BYTES for start in starts]
    blocks = storage.read_ranges(paths, starts, ends)
    texts = (
        f"{length} " + " ".join(_digest(block) for block in blocks[i * BLOCKS : (i + 1) * BLOCKS])
        for i, (_, _, length) in enumerate(places)
    )
    return text_digests(texts)


def video_hashes(versions: pa.Array) -> pa.Array:
    """Return the column ``content_hash`` of videos, given their `video_versions`."""
    return pa.array((digest(str(version)) for version in versions.to_pylist()), pa.string())


def hash_named_videos(source: Source, rows: pa.Table) -> list[str | None]:
    """Return the `video_hashes` of files that a table names, or None for an unreadable file."""
    hashes: list[str | None] = []
    for file in locate(source, rows, rows["error"].to_pylist()):
        if file is None:
            hashes.append(None)
            continue
        whole_file = file | {"length": VideoFile.from_location(file).num_bytes()}
        versions = video_versions(Storage(file["root"]), pa.Table.from_pylist([whole_file]))
        hashes += video_hashes(versions).to_pylist()
    return hashes


def _digest(block: bytes | BaseException) -> str:
    if isinstance(block, BaseException):
        return type(block).__name__
    return hashlib.blake2b(block, digest_size=16).hexdigest()


def path_of(storage: Storage, uri: str) -> str | None:
    """Return the path of a file for the client of the storage, or None for an impossible URI."""
    scheme = "" if storage.is_local else storage.root.partition("://")[0] + "://"
    if "\0" in uri or (scheme and len(uri.encode()) > 1024):  # S3's limit on keys
        return None
    if "://" in uri:
        return uri if scheme and uri.startswith(scheme) else None
    if scheme:
        return None if uri.startswith("/") else storage.path(uri)
    path = uri if uri.startswith("/") else storage.path(uri)
    too_long = len(path) > 4000 or any(len(os.fsencode(name)) > 255 for name in path.split("/"))
    return None if too_long else path


def _bad_uri(uri: str) -> dict[str, str]:
    return failure("load", "bad_uri", f"{uri[:200]!r} cannot be a file of this storage")


def _too_large(uri: str, size: str) -> dict[str, str]:
    message = f"{uri}: {size} bytes, the limit is {MAX_FILE_BYTES:,}"
    return failure("load", "too_large", message)


def zip_problem(source: Source, uri: str) -> dict[str, str] | None:
    """Return why a ZIP archive cannot be read, or None."""
    try:
        source.storage.members(uri)
    except MISSING as error:
        return explain_missing(uri, error, "index")
    return None


def explain_missing(uri: str, error: BaseException, stage: str = "load") -> dict[str, str]:
    """Return the error of a missing file's rows. Raises errors of the storage again."""
    if not isinstance(error, MISSING):
        raise error
    if isinstance(error, ArchiveError):
        return failure(stage, "bad_archive", f"{uri}: {error}")
    type_ = "forbidden" if isinstance(error, PermissionError) else "missing"
    return failure(stage, type_, f"{uri}: {type_}")
