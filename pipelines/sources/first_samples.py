"""Look at the first samples of a source before any work starts."""

import itertools
import json
from collections.abc import Iterable, Iterator
from typing import Any

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.image.blurred_boxes import FACES
from nextscale.operators.web.download_images import is_url
from nextscale.pipelines.sources.archives import split_archives
from nextscale.pipelines.sources.index import (
    BARE_SAMPLES,
    files_table,
    index_files,
    index_spec,
    stored_index,
)
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.sources.selection import warn_once
from nextscale.pipelines.sources.source import Source, SourceEntry

CHECKED_SAMPLES = 1_000
READ_SAMPLES = 8  # that are read at once, until one is readable
NOTED_SAMPLES = 64  # in which unknown fields are searched
_EXPLAINED = (
    "no_key",
    "no_text",
    "has_images",
    "unsupported",
    "chat_template",
    "bad_archive",
)  # by their messages


def first_media(source: Source, entries: Iterable[SourceEntry]) -> bytes | None:
    """Return the bytes of the first readable sample, or None."""
    for entry in entries:
        for sample in index_files(source, files_table([entry])):
            row = pa.Table.from_pylist([sample], schema=BARE_SAMPLES)
            data = read_media(source, row)["bytes"][0].as_py()
            if data is not None:
                return bytes(data)
    return None


def samples_to_check(source: Source, entries: list[SourceEntry]) -> Iterator[dict[str, Any]]:
    """Yield the first `CHECKED_SAMPLES` samples."""
    entries, _ = split_archives(source, entries)
    samples = index_files(source, files_table(entries[:CHECKED_SAMPLES]))
    return itertools.islice(samples, CHECKED_SAMPLES)


def check_samples(
    storage: Storage,
    source: Source,
    entries: list[SourceEntry],
    needs_captions: bool,
    shows_faces: bool = False,
) -> None:
    """Check the first `CHECKED_SAMPLES` samples, unless their settings were used before.

    Raises ConfigError if none of them can be read, or if none has a caption.
    """
    record = stored_index(storage, source, Tables.SAMPLES.of(source.name))
    if record is not None and not source.is_custom:
        _check_root(storage, source, entries, record)
    if record is not None and record.row_spec == index_spec(source):
        return
    checked = [*samples_to_check(source, entries)]
    errors = _find_errors(source, checked)
    error = next(errors, None)
    # Only a few files of a large table may have been downloaded.
    is_part = len(checked) == CHECKED_SAMPLES and "missing" in str(error)
    if error and all(errors) and not is_part:
        is_text = error["type"] == "bad_sidecar"
        fix = "save captions as UTF-8" if is_text else "check `path` and the names of the columns"
        raise ConfigError(
            f"source `{source.name}`: none of the first {len(checked):,} samples can be read: "
            f"{error['message'][:300]}{'' if error['type'] in _EXPLAINED else f': {fix}'}"
        )
    if note := source.modality.describe_unused(source, checked[:NOTED_SAMPLES]):
        warn_once(f"  source `{source.name}`: {note}")
    if shows_faces and has_faces(checked):
        fix = f"to blur them, set `documents.blur_boxes: {FACES}`"
        warn_once(f"  source `{source.name}`: the faces in `{FACES}` stay visible: {fix}")
    first = [sample for sample in checked if not sample.get("error")]
    if not first or not needs_captions or any((s.get("caption") or "").strip() for s in first):
        return
    values = [item for s in first for item in json.loads(s.get("metadata") or "{}").items()]
    names = {name for name, value in values if isinstance(value, str | list)}
    columns = f"set `caption_column` to one of {', '.join(sorted(names))}"
    advice = columns if names else "add a column `caption`, or a.txt next to a.jpg"
    advice = "yield their `caption`" if source.is_custom else advice
    raise ConfigError(
        f"source `{source.name}`: the first {len(first):,} samples have no caption: "
        f"{advice}, or {source.modality.without_captions}"
    )


def has_faces(samples: Iterable[dict[str, Any]]) -> bool:
    """Return whether the metadata of any sample has the field for boxes of faces."""
    return any(FACES in json.loads(sample.get("metadata") or "{}") for sample in samples)


def _check_root(
    storage: Storage, source: Source, entries: list[SourceEntry], old: TableRecord
) -> None:
    """Raise ConfigError if files that have not moved would get other ids."""
    before, root = old.metadata.get("path", ""), source.storage.root
    if before == root or not (f"{before}/".startswith(f"{root}/") or root.startswith(f"{before}/")):
        return
    paths = {source.storage.path(entry.uri) for entry in entries}
    for listing in old.metadata.get("files", ()):
        if any(
            f"{before}/{uri}" in paths
            for uri in storage.read_table(listing, ["uri"])[0].to_pylist()
        ):
            raise ConfigError(
                f"source `{source.name}`: its folder was {before} and is {root} now, so all "
                "samples would get new ids, also forgotten ones: restore `path`, and use `exclude` "
                "or another source"
            )


def _find_errors(source: Source, samples: list[dict[str, Any]]) -> Iterator[dict[str, str] | None]:
    """Yield the error of each sample. Files are not read if they were listed or have a URL."""
    is_listed = source.kind in ("folder", "webdataset", "pairs")
    has_media = bool(source.modality.columns(source))
    is_read = has_media and not is_listed and not any(is_url(s["uri"]) for s in samples)
    for start in range(0, len(samples), READ_SAMPLES):
        rows = pa.Table.from_pylist(samples[start : start + READ_SAMPLES], BARE_SAMPLES)
        yield from (read_media(source, rows) if is_read else rows)["error"].to_pylist()


def first_samples(source: Source, entries: Iterable[SourceEntry], count: int) -> pa.Table:
    """Return rows of `samples` from the first file of a source."""
    files = files_table(itertools.islice(entries, 1))
    return pa.Table.from_pylist(
        [*itertools.islice(index_files(source, files), count)], BARE_SAMPLES
    )
