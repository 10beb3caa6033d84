"""Index WebDataset tars, as img2dataset writes them. Members with one basename form a sample.

Only headers, captions and metadata are read. Each row stores the tar and the byte range of its
image or video. A damaged tar gives all samples with valid headers, and one failed row that lists
the damaged positions.

The member ``0001.input.jpg`` has the *key* ``0001`` and the *field* ``input``. If a sample has
images in several fields, the source's ``image_column`` selects one of them.
"""

import os
import posixpath
import tarfile
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import pyarrow as pa

from nextscale.infra.store.storage import Storage
from nextscale.pipelines.sources.compressed import RefusedError, check_member, compression_of
from nextscale.pipelines.sources.formats.file_types import find_tables, is_hidden, is_table
from nextscale.pipelines.sources.formats.metadata import (
    SIDECARS,
    Note,
    caption_column,
    combine,
    read_sidecar,
    to_json,
)
from nextscale.pipelines.sources.formats.tar_members import DAMAGED, header_file, iterate_members
from nextscale.pipelines.sources.formats.video_rows import clip_key
from nextscale.pipelines.sources.keys import sample_row
from nextscale.pipelines.sources.limits import MAX_ROW_BYTES
from nextscale.pipelines.sources.media_files import MISSING, explain_missing
from nextscale.pipelines.sources.records import File, SourceEntry, failure
from nextscale.pipelines.sources.source import Source


@dataclass(frozen=True)
class _Field:
    """The members of a sample that have the same name before their extension."""

    media: list[tarfile.TarInfo] = field(default_factory=list)
    # Parsed sidecars by path. A newer member, which `tar --update` appends, replaces the older one.
    notes: dict[str, Note] = field(default_factory=dict)


def list_entries(source: Source, files: list[File]) -> list[SourceEntry]:
    """List the source's tars. Raises ValueError for compressed tars of videos."""
    tars = find_tables(source, [file for file in files if is_table(source, file.uri)], "tar")
    for tar in tars:
        if source.modality.is_streamed and compression_of(tar.uri):
            raise ValueError(f"{tar.uri} is compressed, and decoders must seek: unpack it to .tar")
    return tars


def index(source: Source, storage: Storage, entries: pa.Table) -> Iterator[dict[str, Any]]:
    """Yield a row of `samples` for each sample in the tars that ``entries`` lists."""
    for entry in entries.to_pylist():
        yield from _index_tar(source, storage, entry["uri"], entry["size_bytes"])


def _index_tar(
    source: Source, storage: Storage, uri: str, size_bytes: int
) -> Iterator[dict[str, Any]]:
    """Group a tar's members into samples and yield their rows, plus a failed row for any damage."""
    # `samples[key][field_name]` collects the media files and the sidecars (captions, metadata).
    # 0001.seg.png has the key "0001" and the field name "seg". For 0001.jpg, the name is "".
    samples: dict[str, dict[str, _Field]] = {}
    failed_row = None
    try:
        with storage.open(uri) as file:
            if compression_of(uri):
                size_bytes = file.seek(0, os.SEEK_END)  # Offsets refer to the decompressed tar.
            for archive_offset, tar, member in iterate_members(header_file(storage, file)):
                if compression_of(uri):
                    check_member(member.name)  # Raises RefusedError for a path such as ../a.jpg.
                path = posixpath.normpath(member.name)  # A tar may contain a.jpg and ./a.txt.
                if is_hidden(path):
                    continue

                key, field_name, suffix = split_member(path)
                if field_name in source.modality.suffixes:  # 0001.jpg.txt belongs to 0001.jpg.
                    field_name = ""
                # Concatenated archives may repeat keys, so later archives prefix their offset.
                fields = samples.setdefault(
                    f"{archive_offset}/{key}" if archive_offset else key, {}
                )
                if suffix in source.modality.suffixes:
                    fields.setdefault(field_name, _Field()).media.append(member)
                elif suffix in SIDECARS:
                    parsed_sidecar = _read_tar_sidecar(source, tar, member)
                    fields.setdefault(field_name, _Field()).notes[path] = parsed_sidecar
    except RefusedError as error:
        samples = {}  # No sample of an unsafe archive is used.
        failed_row = _failed_row(source, uri, "#refused", "bad_archive", str(error))
    except DAMAGED as error:
        message = f"{error}: found {len(samples):,} samples"
        failed_row = _failed_row(source, uri, "#broken", "broken_tar", message)
    except MISSING as error:
        type_ = explain_missing(uri, error)["type"]
        failed_row = _failed_row(source, uri, "#missing", type_, "the tar cannot be opened")

    for key, fields in samples.items():
        yield from _sample_rows(source, uri, key, fields, size_bytes)
    if failed_row:
        yield failed_row


def _read_tar_sidecar(source: Source, tar: tarfile.TarFile, member: tarfile.TarInfo) -> Note:
    """Read and parse a tar member with a caption or metadata."""
    reader = tar.extractfile(member) if member.isfile() else None
    if reader is None:
        return Note(problem=f"{member.name} is a link to a file outside the tar")
    if member.size > MAX_ROW_BYTES:
        return Note(problem=f"{member.name} has {member.size:,} bytes")
    return read_sidecar(source, member.name, reader.read())


def _sample_rows(
    source: Source, uri: str, key: str, fields: dict[str, _Field], size_bytes: int
) -> Iterator[dict[str, Any]]:
    """Yield the rows of `samples` for all tar members with the same key. This is usually one row.

    ``fields`` groups the members by the NAME in ``key.NAME.jpg``, which is "" for ``key.jpg``.
    """
    media_names = [name for name, members in fields.items() if members.media]
    selected = _select_field(source, media_names)
    if selected is not None:
        values = _combine_sidecars(source, fields, selected)
        yield from _media_rows(source, uri, key, fields[selected].media, values, size_bytes)
    elif len(media_names) < 2 or not _uses_default_field(source):
        # The sample has no media file, or none with the name that the recipe selects.
        name = "" if _uses_default_field(source) else f" `{_configured_field(source)}`"
        message = f"{key} has no {source.media}{name}"
        yield _failed_row(source, uri, key, f"no_{source.media}", message)
    else:
        # Several media files have this key, such as a.x.jpg and a.y.jpg. They count as separate
        # samples, unless they share a sidecar such as a.txt.
        has_shared_sidecar = bool(fields.get("", _Field()).notes)
        for name in media_names:
            values = combine(fields[name].notes.values())
            if has_shared_sidecar:
                fix = f"set `{source.modality.file_option}` to one of {', '.join(media_names)}"
                message = f"{key} has several {source.media}s: {fix}"
                values["error"] = failure("index", "several_files", message)
            members = fields[name].media
            yield from _media_rows(source, uri, f"{key}.{name}", members, values, size_bytes)


def _combine_sidecars(source: Source, fields: dict[str, _Field], selected: str) -> dict[str, Any]:
    """Merge the text and JSON members of a WebDataset sample into its caption and metadata.

    A caption field such as ``1.caption.txt`` has precedence. Next are the sidecars of the
    ``selected`` image, unnamed ones such as ``1.txt``, and other JSON files. Any other text file
    becomes a metadata field.
    """
    other_sidecars = {}
    for name, members in fields.items():
        if name not in ("", selected):
            for sidecar in members.notes.values():
                other_sidecars[name] = sidecar

    caption_field = caption_column(source, other_sidecars)
    sidecars = [other_sidecars.pop(caption_field)] if caption_field else []
    if selected:
        sidecars += fields[selected].notes.values()
    if "" in fields:
        sidecars += fields[""].notes.values()

    texts = {}
    for name, sidecar in other_sidecars.items():
        if sidecar.metadata is not None:  # It is JSON. Its problems must not fail the sample.
            sidecars.append(sidecar._replace(problem=None))
        elif sidecar.caption:
            texts[name] = sidecar.caption
    sidecars.append(Note(metadata=to_json(texts)))
    return combine(sidecars)


def _configured_field(source: Source) -> str:
    """Return the source's ``image_column`` or ``video_column``, depending on its modality."""
    return str(getattr(source, source.modality.file_option))


def _uses_default_field(source: Source) -> bool:
    """Return whether the recipe leaves ``image_column`` or ``video_column`` at its default."""
    return _configured_field(source) == getattr(Source, source.modality.file_option)


def _select_field(source: Source, names: list[str]) -> str | None:
    """Choose which of a sample's media files to use, or return None if none clearly fits.

    ``names`` has the NAME of each ``0001.NAME.jpg``, and "" for ``0001.jpg``.
    """
    configured = _configured_field(source)
    if not _uses_default_field(source):
        return configured if configured in names else None
    if len(names) == 1:
        return names[0]
    candidates = ("", configured)
    return next((name for name in candidates if name in names), None)


def _media_rows(
    source: Source,
    uri: str,
    key: str,
    members: list[tarfile.TarInfo],
    values: dict[str, Any],
    size_bytes: int,
) -> Iterator[dict[str, Any]]:
    """Yield one sample for tar members with the same key, and a failed row per unused member.

    The first file name is used. If it appears several times, its last member wins, because `tar
    --update` appends newer files.
    """
    used = next(member for member in reversed(members) if member.name == members[0].name)
    yield _media_row(source, uri, key, used, values, size_bytes)

    # Several links to one file have the same offset, and must give only one failed row.
    others = {member.offset_data: member for member in members if member is not used}
    for offset, member in others.items():
        message = f"{member.name} is not used, but {used.name} at byte {used.offset_data:,}"
        yield _failed_row(source, uri, f"{key}#{offset}", "duplicate_key", message)


def _media_row(
    source: Source,
    uri: str,
    key: str,
    member: tarfile.TarInfo,
    values: dict[str, Any],
    size_bytes: int,
) -> dict[str, Any]:
    """Create the row of `samples` for an image or video in a tar. An unusable member fails.

    ``values`` has its caption and metadata, and ``size_bytes`` is the size of the tar.
    """
    full_key = clip_key(f"{uri}/{key}", source.video_stream)
    byte_range: dict[str, int | None] = {"offset": member.offset_data, "length": member.size}
    is_loaded_into_memory = not source.modality.is_streamed  # Videos are streamed instead.
    max_bytes = source.modality.max_file_bytes
    problem = None
    if not member.isfile():
        problem = "missing", "is a link to a file outside the tar: use `tar --dereference`"
    elif member.offset_data + member.size > size_bytes and not member.issparse():
        problem = "truncated", "extends past the end of the tar"
    elif is_loaded_into_memory and member.size > max_bytes:
        problem = "too_large", f"has {member.size:,} bytes, the limit is {max_bytes:,}"
    elif member.issparse() and is_loaded_into_memory:
        # A sparse file is not contiguous. Without a length, it is read through its tar header.
        byte_range = {"offset": member.offset, "length": None}
    elif member.issparse():
        problem = "sparse", "is sparse: create the tar without `--sparse`"

    if problem:
        type_, message = problem
        error = failure("index", type_, f"{uri}: {member.name} {message}")
        failed_values = values | {"error": error}
        return sample_row(source, full_key, uri, **failed_values)
    return sample_row(source, full_key, uri, **byte_range, **values)


def _failed_row(source: Source, uri: str, key: str, type_: str, message: str) -> dict[str, Any]:
    """Create a failed row of `samples` for the entry ``key`` of the tar ``uri``."""
    full_key = clip_key(f"{uri}/{key}", source.video_stream)
    return sample_row(source, full_key, uri, error=failure("index", type_, f"{uri}: {message}"))


def split_member(name: str) -> tuple[str, str, str]:
    """Split a tar member's path into the sample's key, the field name and the extension.

    For example, ``dir/22.05.seg.png`` gives (``dir/22.05``, ``seg``, ``png``). The `webdataset`
    library splits at the first dot instead, which merges files named after versions or dates.
    """
    folder, slash, base = name.rpartition("/")
    stem, *parts = base.split(".")
    suffix = parts.pop() if parts else ""
    # A field name consists of identifiers, so everything up to a part such as `05` is the key.
    while not all(part.isidentifier() for part in parts):
        stem += f".{parts.pop(0)}"
    return f"{folder}{slash}{stem}", ".".join(parts).lower(), suffix.lower()
