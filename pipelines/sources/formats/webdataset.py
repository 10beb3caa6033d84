"""WebDataset tars (the layout that img2dataset writes): members with one basename are one sample.

Only headers are read. A row has the tar and the byte offset of its image or video. A damaged tar
gives all samples with valid headers, and one failed row with the damaged positions.

A sample may have several images with names, such as ``0001.input.jpg`` and ``0001.output.jpg``. The
recipe's ``image_column`` selects one of them.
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
from nextscale.pipelines.sources.formats.file_types import find_tables, is_hidden
from nextscale.pipelines.sources.formats.metadata import (
    MAX_SIDECAR_BYTES,
    SIDECARS,
    Note,
    caption_column,
    combine,
    read_sidecar,
    to_json,
)
from nextscale.pipelines.sources.formats.tar_members import DAMAGED, header_file, iterate_members
from nextscale.pipelines.sources.formats.video_rows import clip_key
from nextscale.pipelines.sources.media_files import MAX_FILE_BYTES, MISSING, explain_missing
from nextscale.pipelines.sources.source import File, Source, SourceEntry, failure, sample_row


@dataclass(frozen=True)
class _Field:
    """The members of a sample that have the same name before their extension."""

    media: list[tarfile.TarInfo] = field(default_factory=list)
    notes: dict[str, Note] = field(default_factory=dict)  # by path: `tar --update` appends files


def list_entries(source: Source, files: list[File]) -> list[SourceEntry]:
    """Return the tars. Raises ValueError for compressed tars of videos."""
    tars = find_tables(source, files, "tar")
    for tar in tars if source.modality.is_streamed else ():
        if compression_of(tar.uri):
            raise ValueError(f"{tar.uri} is compressed, and decoders must seek: unpack it to .tar")
    return tars


def index(source: Source, storage: Storage, entries: pa.Table) -> Iterator[dict[str, Any]]:
    """Yield the rows of `samples` for all samples of these tars."""
    for entry in entries.to_pylist():
        yield from _index_tar(source, storage, entry["uri"], entry["size_bytes"])


def _index_tar(
    source: Source, storage: Storage, uri: str, size_bytes: int
) -> Iterator[dict[str, Any]]:
    samples: dict[str, dict[str, _Field]] = {}
    broken = None
    try:
        with storage.open(uri) as file:
            if compression_of(uri):
                size_bytes = file.seek(0, os.SEEK_END)
            for start, tar, member in iterate_members(header_file(storage, file)):
                if compression_of(uri):
                    check_member(member.name)
                path = posixpath.normpath(member.name)  # `tar` may write a.jpg and ./a.txt
                if is_hidden(path):
                    continue
                key, name, suffix = split_member(path)
                name = "" if name in source.modality.suffixes else name  # 0001.jpg.txt
                # Archives that were concatenated may use the same names.
                fields = samples.setdefault(f"{start}/{key}" if start else key, {})
                if suffix in source.modality.suffixes:
                    fields.setdefault(name, _Field()).media.append(member)
                elif suffix in SIDECARS:
                    note = _read_note(source, tar, member)
                    fields.setdefault(name, _Field()).notes[path] = note
    except RefusedError as error:
        samples, broken = {}, ("#refused", "bad_archive", str(error))
    except DAMAGED as error:
        broken = "#broken", "broken_tar", f"{error}: found {len(samples):,} samples"
    except MISSING as error:
        broken = "#missing", explain_missing(uri, error)["type"], "the tar cannot be opened"
    for key, fields in samples.items():
        yield from _rows(source, uri, key, fields, size_bytes)
    if broken:
        yield _failed_row(source, uri, *broken)


def _read_note(source: Source, tar: tarfile.TarFile, member: tarfile.TarInfo) -> Note:
    reader = tar.extractfile(member) if member.isfile() else None
    if reader is None:
        return Note(problem=f"{member.name} is a link to a file outside the tar")
    if member.size > MAX_SIDECAR_BYTES:
        return Note(problem=f"{member.name} has {member.size:,} bytes")
    return read_sidecar(source, member.name, reader.read())


def _rows(
    source: Source, uri: str, key: str, fields: dict[str, _Field], size_bytes: int
) -> Iterator[dict[str, Any]]:
    """Yield the samples and errors of the members with one key."""
    names = [name for name, members in fields.items() if members.media]
    shared = fields.get("", _Field()).notes.values()
    selected = _select(source, names)
    if selected is not None:
        own = fields[selected].notes.values() if selected else ()
        others = {name: fields[name].notes for name in fields if name not in ("", selected)}
        named = {name: note for name, notes in others.items() for note in notes.values()}
        caption = named.pop(caption_column(source, named) or "", Note())
        texts = {k: n.caption for k, n in named.items() if n.caption and n.metadata is None}
        more = (n._replace(problem=None) for n in named.values() if n.metadata is not None)
        values = combine([caption, *own, *shared, *more, Note(metadata=to_json(texts))])
        yield from _media_rows(source, uri, key, fields[selected].media, values, size_bytes)
    elif len(names) < 2 or not _is_default(source):
        name = "" if _is_default(source) else f" `{_column(source)}`"
        message = f"{key} has no {source.media}{name}"
        yield _failed_row(source, uri, key, f"no_{source.media}", message)
    else:  # the names of the files have dots, or the images share a caption
        for name in names:
            values = combine(fields[name].notes.values())
            if shared:
                fix = f"set `{source.modality.file_option}` to one of {', '.join(names)}"
                message = f"{key} has several {source.media}s: {fix}"
                values["error"] = failure("index", "several_files", message)
            members = fields[name].media
            yield from _media_rows(source, uri, f"{key}.{name}", members, values, size_bytes)


def _column(source: Source) -> str:
    return str(getattr(source, source.modality.file_option))


def _is_default(source: Source) -> bool:
    return _column(source) == getattr(Source, source.modality.file_option)


def _select(source: Source, names: list[str]) -> str | None:
    """Return which of a sample's images is used, or None. ``0001.jpg`` has the name ""."""
    if not _is_default(source):
        return _column(source) if _column(source) in names else None
    candidates = ["", _column(source), *(names if len(names) == 1 else [])]
    return next((name for name in candidates if name in names), None)


def _media_rows(
    source: Source,
    uri: str,
    key: str,
    members: list[tarfile.TarInfo],
    values: dict[str, Any],
    size_bytes: int,
) -> Iterator[dict[str, Any]]:
    """Yield the sample of the first member, and an error for each of the others.

    If its name is repeated, the last member is used, because `tar --update` appends newer files.
    """
    used = next(member for member in reversed(members) if member.name == members[0].name)
    yield _media_row(source, uri, key, used, values, size_bytes)
    others = {member.offset_data: member for member in members if member is not used}  # or links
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
    full_key = clip_key(f"{uri}/{key}", source.video_stream)
    place: dict[str, int | None] = {"offset": member.offset_data, "length": member.size}
    problem = None
    if not member.isfile():
        problem = "missing", "is a link to a file outside the tar: use `tar --dereference`"
    elif member.offset_data + member.size > size_bytes and not member.issparse():
        problem = "truncated", "extends past the end of the tar"
    elif not source.modality.is_streamed and member.size > MAX_FILE_BYTES:
        problem = "too_large", f"has {member.size:,} bytes"
    elif member.issparse() and not source.modality.is_streamed:
        place = {"offset": member.offset, "length": None}  # `read_sparse` reads it
    elif member.issparse():
        problem = "sparse", "is sparse: create the tar without `--sparse`"
    if problem:
        type_, message = problem
        error = failure("index", type_, f"{uri}: {member.name} {message}")
        return sample_row(source, full_key, uri, **values | {"error": error})
    return sample_row(source, full_key, uri, **place, **values)


def _failed_row(source: Source, uri: str, key: str, type_: str, message: str) -> dict[str, Any]:
    full_key = clip_key(f"{uri}/{key}", source.video_stream)
    return sample_row(source, full_key, uri, error=failure("index", type_, f"{uri}: {message}"))


def split_member(name: str) -> tuple[str, str, str]:
    """``dir/22.05.seg.png`` -> (``dir/22.05``, ``seg``, ``png``).

    WebDataset splits at the first dot, which merges files named after numbers, versions and dates.
    """
    folder, slash, base = name.rpartition("/")
    stem, *parts = base.split(".")
    while len(parts) > 1 and not all(part.isidentifier() for part in parts[:-1]):
        stem += f".{parts.pop(0)}"
    return f"{folder}{slash}{stem}", ".".join(parts[:-1]).lower(), "".join(parts[-1:]).lower()
