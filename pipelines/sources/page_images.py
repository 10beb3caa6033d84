"""Read the images that web documents and conversations name.

A name is a path, the path of an archive's member after unpacking, a URL that was downloaded, a data
URI, or ``video#t=12.5`` for the frame of a video.
"""

import os
import posixpath
import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import pyarrow as pa

from nextscale.infra.image.pixels import DecodeError, encode_jpeg
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.infra.video.decode import read_frames
from nextscale.infra.video.file import VideoFile
from nextscale.infra.video.process import worker_process
from nextscale.operators.text.text_probe import TextError
from nextscale.operators.web.web_page import PAGE_IMAGE_TYPE, parse, wanted_images
from nextscale.pipelines.sources.archives import find_members
from nextscale.pipelines.sources.formats.parquet import image_of
from nextscale.pipelines.sources.media_files import find_video, outside_error, path_of, read_files
from nextscale.pipelines.sources.source import Errors, Source, failure

FRAME_LIMIT_S = 60.0  # for decoding one frame

_FRAME = re.compile(r"(.+)#t=(\d+(?:\.\d+)?)")
_PATH_BYTES = 4_096  # PATH_MAX of Linux; clients fail with other errors for longer paths


class Name(NamedTuple):
    """The name of an image, and the folder of the table that contains it."""

    text: str
    folder: str


class Content(NamedTuple):
    """An image file, or the error from reading it."""

    data: bytes | None = None
    error: dict[str, str] | None = None


def stored_archives(source: Source) -> TableRecord | None:
    """Return the table of the images in the source's archives, if a run has written it."""
    if not source.workspace:
        return None
    return load_record(Storage(source.workspace), Tables.ARCHIVES.of(source.name))


def image_places(source: Source) -> str:
    """Return a text that changes if the names in documents may lead to other files."""
    archives = stored_archives(source)
    return source.image_folder + (archives.version if archives else "")


def wanted_names(data: bytes | None, max_images: int) -> list[tuple[int, str]]:
    """Return (place, name) of a document's images, or nothing if its operator will reject it."""
    try:
        return wanted_images(parse(data), max_images)
    except TextError:
        return []


def read_page_images(
    source: Source, rows: pa.Table, wanted: Sequence[Sequence[tuple[int, str]]]
) -> pa.Array:
    """Return the files of the wanted (place, name) of each row. Every name is fetched once."""
    folders = [posixpath.dirname(uri) for uri in rows["uri"].to_pylist()]
    images = [
        [(place, Name(text, folder)) for place, text in row]
        for row, folder in zip(wanted, folders, strict=True)
    ]
    downloads = {}
    if "downloads" in rows.column_names:
        downloads = {d["url"]: d for row in rows["downloads"].to_pylist() for d in row or ()}
    found = _read(source, list({name: None for row in images for _, name in row}), downloads)
    files = [[{"place": place} | found[name]._asdict() for place, name in row] for row in images]
    return pa.array(files, pa.list_(PAGE_IMAGE_TYPE))


def _read(
    source: Source, names: Sequence[Name], downloads: Mapping[str, Any]
) -> dict[Name, Content]:
    found: dict[Name, Content] = {}
    downloaded, paths = {}, {}
    for name in names:
        if download := downloads.get(name.text):
            if download["status"] == "ok":
                downloaded[name] = download
            else:
                found[name] = Content(
                    error=failure("download", download["status"], download["message"])
                )
        elif content := _read_other(source, name):
            found[name] = content
        else:
            paths[name] = _paths(source, name)
    found |= _read_places(source, downloaded)
    for choice in 0, 1:
        some = {n: p[choice] for n, p in paths.items() if choice < len(p) and _is_open(found, n)}
        found |= _read_places(source, {name: {"uri": path} for name, path in some.items()})
    missing = {name: paths[name] for name in paths if _is_open(found, name)}
    if missing and (archives := stored_archives(source)):
        candidates = {path for some_paths in missing.values() for path in some_paths}
        members = find_members(Storage(source.workspace), archives, candidates)
        places = {
            n: members[p] for n, options in missing.items() for p in options[::-1] if p in members
        }
        found |= _read_places(source, places)
    return found


def _is_open(found: Mapping[Name, Content], name: Name) -> bool:
    return name not in found or (found[name].error or {}).get("type") == "missing"


def _paths(source: Source, name: Name) -> list[str]:
    """Return the paths at which an image may be. If all are outside the source, only the first."""
    if "://" in name.text:
        return [name.text]
    given = source.image_folder.removeprefix(f"{source.storage.root}/")
    folders = [given] if given else [name.folder, ""]
    paths = (posixpath.join(folder, name.text.removeprefix("./")) for folder in folders)
    paths = (path if "://" in path else posixpath.normpath(path) for path in paths)
    unique = list(dict.fromkeys(paths))
    return [path for path in unique if not outside_error(source, path)] or unique[:1]


def _read_places(source: Source, places: Mapping[Name, Mapping[str, Any]]) -> dict[Name, Content]:
    data: list[bytes | None] = [None] * len(places)
    errors: Errors = [None] * len(places)
    files = [
        (i, p["uri"], p.get("offset", 0), p.get("length")) for i, p in enumerate(places.values())
    ]
    read_files(source, files, data, errors)
    return dict(zip(places, map(Content, data, errors), strict=True))


def _read_other(source: Source, name: Name) -> Content | None:
    """Return the content of a name that is not the path of an image, or None."""
    try:
        may_be_base64 = name.text.startswith("data:") or len(name.text) > 1_000
        if may_be_base64 and isinstance(image := image_of(name.text), bytes):
            return Content(image)
        for path in _paths(source, name):
            _check_path(source, name.text, path)
        if frame := _FRAME.fullmatch(name.text):
            return Content(_read_frame(source, name._replace(text=frame[1]), float(frame[2])))
    except DecodeError as error:
        return Content(error=failure("load", error.type, str(error)))
    return None


def _read_frame(source: Source, video: Name, time_s: float) -> bytes:
    """Return a frame as a JPEG file. Raises DecodeError."""
    storage = source.storage
    paths = filter(None, (path_of(storage, path) for path in _paths(source, video)))
    found = (path if storage.fs.isfile(path) else find_video(storage, path) for path in paths)
    if (path := next(filter(None, found), None)) is None:
        raise DecodeError("missing", f"the video {video.text[:200]} is missing")
    _check_path(source, video.text, path)
    file = VideoFile(*posixpath.split(path))
    [frame] = worker_process().call(read_frames, file, [time_s], None, limit_s=FRAME_LIMIT_S)
    assert frame.rgb is not None  # or no frame was returned
    return encode_jpeg(frame.rgb, 100)


def _check_path(source: Source, name: str, uri: str) -> None:
    """Raise DecodeError for a name outside the source, and for an impossible one."""
    storage = source.storage
    path = path_of(storage, uri)
    if problem := outside_error(source, uri):
        raise DecodeError(problem["type"], problem["message"])
    if path is None or len(os.fsencode(path)) >= _PATH_BYTES:
        raise DecodeError("bad_uri", f"{name[:200]!r} is not a valid path")
    if storage.is_local and os.path.exists(path) and not os.path.isfile(path):
        # Reading a device or a pipe would never end.
        raise DecodeError("bad_uri", f"{name[:200]!r} is not a file")
