"""A folder of images or videos at any depth, with their sidecars.

The sidecars of ``a.jpg`` are ``a.json``, ``a.txt`` and ``a.caption``, or ``a.jpg.json`` and so on.
A `folder_metadata` file describes all files of a folder.
"""

from collections.abc import Iterator, Sequence
from typing import Any

import pyarrow as pa

from nextscale.infra.store.storage import Storage
from nextscale.pipelines.sources.formats import folder_metadata
from nextscale.pipelines.sources.formats.file_types import split_name
from nextscale.pipelines.sources.formats.metadata import (
    MAX_SIDECAR_BYTES,
    SIDECARS,
    combine,
    read_sidecar,
)
from nextscale.pipelines.sources.formats.video_rows import clip_key
from nextscale.pipelines.sources.media_files import MAX_FILE_BYTES, zip_problem
from nextscale.pipelines.sources.source import File, Source, SourceEntry, failure, sample_row

IMAGES = frozenset(
    "jpg jpeg jpe jfif mpo png apng webp gif bmp dib tif tiff avif heic heif hif jp2 j2k".split()
)
# A .gif file is an image.
VIDEOS = frozenset(
    "mp4 m4v mov qt mkv webm avi divx mpg mpeg mpe m2v vob ogv ogm ts m2t m2ts mts flv f4v wmv asf "
    "rm rmvb 3gp 3g2 mxf dv y4m".split()
)
_MASKS = ("-masklabel", "-condlabel")  # the masks of ``a.png`` in OneTrainer

# The first bytes of files whose names have no extension, for `Modality.signature`.
_START_BYTES = 189  # a packet of MPEG-TS, and the first byte of the next one
_MAX_CHECKED = 1_000  # files without an extension; further ones are like these


def list_entries(source: Source, files: list[File]) -> list[SourceEntry]:
    """Return the images or videos with their sidecars."""
    suffixes = source.modality.suffixes | ({"zip"} if source.reads_zips else set())  # refused ones
    media: list[File] = []
    unnamed: list[File] = []
    sidecars: dict[str, list[File]] = {}
    tables: dict[str, File] = {}
    for file in files:
        stem, suffix = split_name(file.uri)
        if stem.endswith(_MASKS):
            continue
        if suffix in suffixes:
            media.append(file)
        elif not file.size_bytes:
            continue  # pipes would block
        elif suffix in SIDECARS:
            sidecars.setdefault(stem, []).append(file)
        elif not suffix:
            unnamed.append(file)
        elif file.uri.rpartition("/")[2] in folder_metadata.NAMES:
            tables.setdefault(file.uri.rpartition("/")[0], file)
    entries = []
    for file in media + _media_of(source, unnamed):
        stem, _ = split_name(file.uri)
        beside = sidecars.get(stem, []) + (sidecars.get(file.uri, []) if stem != file.uri else [])
        if len(beside) > 1:
            beside.sort(key=lambda each: SIDECARS.index(split_name(each.uri)[1]))
        if tables:
            beside += folder_metadata.nearest(tables, file.uri)
        version = "|".join(each.version for each in beside)
        version = f"{file.size_bytes}|{file.version}|{version}"
        uris = tuple(each.uri for each in beside)
        entries.append(SourceEntry(file.uri, uris, file.size_bytes, version))
    return entries


def _media_of(source: Source, unnamed: Sequence[File]) -> list[File]:
    """Return those files without an extension that contain media."""
    start = source.modality.signature
    if start is None:
        return []
    checked = unnamed[:_MAX_CHECKED]
    paths = [source.storage.path(file.uri) for file in checked]
    heads = source.storage.read_ranges(paths, [0] * len(paths), [_START_BYTES] * len(paths))
    media = [
        file
        for file, head in zip(checked, heads, strict=True)
        if isinstance(head, bytes) and start.match(head)
    ]
    return media + list(unnamed[_MAX_CHECKED:]) if media else []


def index(source: Source, storage: Storage, entries: pa.Table) -> Iterator[dict[str, Any]]:
    """Yield one row of `samples` per image or video."""
    names = [uri for uris in entries["sidecars"].to_pylist() for uri in uris or ()]
    paths = [uri for uri in dict.fromkeys(names) if split_name(uri)[1] in SIDECARS]
    contents = storage.read_ranges(
        [storage.path(uri) for uri in paths], [0] * len(paths), [MAX_SIDECAR_BYTES + 1] * len(paths)
    )
    content_of = dict(zip(paths, contents, strict=True))
    for entry in entries.to_pylist():
        uri = entry["uri"]
        notes = [
            read_sidecar(source, name, content_of[name])
            if name in content_of
            else folder_metadata.note_of(source, storage, name, uri)
            for name in entry["sidecars"] or ()
        ]
        values = {"offset": 0, "length": entry["size_bytes"]} | combine(notes)
        if split_name(uri)[1] == "zip":
            values["error"] = zip_problem(source, uri)
        elif not source.modality.is_streamed and entry["size_bytes"] > MAX_FILE_BYTES:
            message = f"{uri} has {entry['size_bytes']:,} bytes"
            values["error"] = failure("index", "too_large", message)
        yield sample_row(source, clip_key(uri, source.video_stream), uri, **values)
