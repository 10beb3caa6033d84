"""Read the images that a document, or a row of a benchmark, refers to by name.

A document refers to an image by a *name*. This is a file path, the path of an archive member after
unpacking, a URL that was downloaded, a data URI, or ``video#t=12.5`` for a video frame. An image's
*place* is its position in the document.
"""

import os
import posixpath
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import pyarrow as pa

from nextscale.infra.image.pixels import DecodeError, encode_jpeg
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.infra.video.decode import read_frames
from nextscale.infra.video.file import VideoFile
from nextscale.infra.video.process import worker_process
from nextscale.operators.web.web_page import PAGE_IMAGE_TYPE
from nextscale.pipelines.sources.archives import find_members
from nextscale.pipelines.sources.file_paths import candidate_paths
from nextscale.pipelines.sources.formats.parquet import image_of
from nextscale.pipelines.sources.media_files import find_video, outside_error, path_of, read_files
from nextscale.pipelines.sources.records import Errors, failure
from nextscale.pipelines.sources.source import Source

FRAME_LIMIT_S = 60.0  # The time limit for decoding one video frame.

_FRAME = re.compile(r"(?P<video>.+)#t=(?P<time_s>\d+(?:\.\d+)?)")
_FRAME_JPEG_QUALITY = 100
_MAX_PATH_BYTES = 4_096  # This is Linux's PATH_MAX. Longer paths raise unexpected errors.
_LONG_NAME_CHARS = 1_000  # A longer name may be an image in base64.
_MAX_CANDIDATES = 2  # A path is relative to either its table's folder or the source's folder.


class Name(NamedTuple):
    """A document's reference to an image, and the folder of the table that holds the document."""

    text: str
    folder: str


class Content(NamedTuple):
    """An image file, or the error from reading it."""

    data: bytes | None = None
    error: dict[str, str] | None = None


def stored_archives(source: Source) -> TableRecord | None:
    """Return the index of the images in the source's archives, or None if no run has written it."""
    if not source.workspace:
        return None
    return load_record(Storage(source.workspace), Tables.ARCHIVES.of(source.name))


def image_places(source: Source) -> str:
    """Return a version string for the folder and archives in which image paths are looked up.

    When it changes, the same names may resolve to other files, so the images must be read again.
    """
    archives = stored_archives(source)
    paths = f"{source.image_folder}|{source.remove_prefix}|{source.add_suffix}"
    return paths + (archives.version if archives else "")


def list_image_paths(source: Source, table: str, names: Iterable[str]) -> Iterator[str]:
    """Yield the paths at which the images that a table names may be files."""
    for text in names:
        if text.startswith(("data:", "http://", "https://")) or len(text) > _LONG_NAME_CHARS:
            continue
        frame = _FRAME.fullmatch(text)
        name = Name(frame["video"] if frame else text, posixpath.dirname(table))
        yield from _candidate_paths(source, name)


def read_page_images(
    source: Source, rows: pa.Table, wanted: Sequence[Sequence[tuple[int, str]]]
) -> pa.Array:
    """Read the images that documents name. Each distinct image is fetched once.

    Args:
        source: The source that contains the documents.
        rows: The documents' samples, with the column ``uri`` and optionally ``downloads``.
        wanted: For each row, the (position, name) of the images to read.

    Returns:
        For each row, a list of `PAGE_IMAGE_TYPE` with each image's position and bytes or error.
    """
    images_by_row = []
    names: list[Name] = []
    for uri, wanted_in_row in zip(rows["uri"].to_pylist(), wanted, strict=True):
        folder = posixpath.dirname(uri)
        images = [(place, Name(text, folder)) for place, text in wanted_in_row]
        images_by_row.append(images)
        names += [name for _, name in images]

    downloads: dict[str, Any] = {}
    if "downloads" in rows.column_names:
        for row_downloads in rows["downloads"].to_pylist():
            downloads |= {download["url"]: download for download in row_downloads or ()}

    contents = _read_images(source, list(dict.fromkeys(names)), downloads)
    files = []
    for images in images_by_row:
        files.append([{"place": place} | contents[name]._asdict() for place, name in images])
    return pa.array(files, pa.list_(PAGE_IMAGE_TYPE))


def _read_images(
    source: Source, names: Sequence[Name], downloads: Mapping[str, Any]
) -> dict[Name, Content]:
    """Return the bytes or the error for each image name. ``downloads`` is keyed by URL.

    A name is a downloaded URL, an inline image, a video frame, or a path. Paths are tried as
    ordinary files first, and then in the source's archives.
    """
    contents: dict[Name, Content] = {}
    downloaded = {}
    candidates = {}
    for name in names:
        download = downloads.get(name.text)
        if download and download["status"] == "ok":
            downloaded[name] = download
        elif download:
            error = failure("download", download["status"], download["message"])
            contents[name] = Content(error=error)
        else:
            content = _read_inline_image_or_frame(source, name)
            if content is None:
                candidates[name] = _candidate_paths(source, name)
            else:
                contents[name] = content
    contents |= _read_locations(source, downloaded)

    # Each round tries the next candidate path of all images that are still missing.
    for attempt in range(_MAX_CANDIDATES):
        locations = {
            name: {"uri": paths[attempt]}
            for name, paths in candidates.items()
            if attempt < len(paths) and _is_missing(contents, name)
        }
        contents |= _read_locations(source, locations)

    missing = {name: paths for name, paths in candidates.items() if _is_missing(contents, name)}
    if missing:
        contents |= _read_from_archives(source, missing)
    return contents


def _read_from_archives(
    source: Source, candidates: Mapping[Name, list[str]]
) -> dict[Name, Content]:
    """Read each image from the first of its candidate paths that the source's archives contain."""
    archives = stored_archives(source)
    if archives is None:
        return {}
    all_paths = {path for paths in candidates.values() for path in paths}
    members = find_members(Storage(source.workspace), archives, all_paths)

    locations = {}
    for name, paths in candidates.items():
        archived_paths = [path for path in paths if path in members]
        if archived_paths:
            locations[name] = members[archived_paths[0]]
    return _read_locations(source, locations)


def _is_missing(contents: Mapping[Name, Content], name: Name) -> bool:
    """Return whether an image has not been read yet, or was not found at the paths tried so far."""
    if name not in contents:
        return True
    error = contents[name].error
    return error is not None and error["type"] == "missing"


def _candidate_paths(source: Source, name: Name) -> list[str]:
    """Return the allowed paths at which an image may be, in order of preference.

    If no path is allowed, the first one is returned, so that reading it reports the error.
    """
    paths = candidate_paths(source, name.folder, name.text)
    allowed_paths = [path for path in paths if not outside_error(source, path)]
    return allowed_paths or paths[:1]


def _read_locations(
    source: Source, locations: Mapping[Name, Mapping[str, Any]]
) -> dict[Name, Content]:
    """Read each image from its location: a ``uri``, optionally with ``offset`` and ``length``."""
    data: list[bytes | None] = [None] * len(locations)
    errors: Errors = [None] * len(locations)
    ranges = [
        (i, location["uri"], location.get("offset", 0), location.get("length"))
        for i, location in enumerate(locations.values())
    ]
    # This fills `data` and `errors` in place.
    read_files(source, ranges, data, errors)
    return {name: Content(data[i], errors[i]) for i, name in enumerate(locations)}


def _read_inline_image_or_frame(source: Source, name: Name) -> Content | None:
    """Return the content for a base64 image or a video frame, or the error for an invalid path.

    Returns None for an ordinary image path, which the caller reads in a batch with the others.
    """
    try:
        if name.text.startswith("data:") or len(name.text) > _LONG_NAME_CHARS:
            image = image_of(name.text)
            if isinstance(image, bytes):
                return Content(image)

        for path in _candidate_paths(source, name):
            _check_path(source, name.text, path)

        frame = _FRAME.fullmatch(name.text)
        if frame:
            video = name._replace(text=frame["video"])
            return Content(_read_frame(source, video, float(frame["time_s"])))
    except DecodeError as error:
        return Content(error=failure("load", error.type, str(error)))
    return None


def _read_frame(source: Source, video: Name, time_s: float) -> bytes:
    """Return a video's frame at ``time_s`` as JPEG. Raises DecodeError if it cannot be read."""
    path = _resolve_video(source, video)
    _check_path(source, video.text, path)

    folder, file_name = posixpath.split(path)
    file = VideoFile(folder, file_name)
    [frame] = worker_process().call(read_frames, file, [time_s], None, limit_s=FRAME_LIMIT_S)
    assert frame.rgb is not None  # A frame without pixels would not have been returned.
    return encode_jpeg(frame.rgb, _FRAME_JPEG_QUALITY)


def _resolve_video(source: Source, video: Name) -> str:
    """Return the full path for a video's file name or id. Raises DecodeError if it is missing."""
    storage = source.storage
    for uri in _candidate_paths(source, video):
        path = path_of(storage, uri)
        if path and not storage.fs.isfile(path):
            path = find_video(storage, path)
        if path:
            return path
    raise DecodeError("missing", f"the video {video.text[:200]} is missing")


def _check_path(source: Source, name: str, uri: str) -> None:
    """Raise DecodeError if ``uri`` is outside the allowed folders, invalid, or a special file.

    ``name`` is the reference as the document spells it, for the error message.
    """
    storage = source.storage
    path = path_of(storage, uri)
    problem = outside_error(source, uri)
    if problem:
        raise DecodeError(problem["type"], problem["message"])
    if path is None or len(os.fsencode(path)) >= _MAX_PATH_BYTES:
        raise DecodeError("bad_uri", f"{name[:200]!r} is not a valid path")
    if storage.is_local and os.path.exists(path) and not os.path.isfile(path):
        # Reading a device or a pipe would never end.
        raise DecodeError("bad_uri", f"{name[:200]!r} is not a file")
