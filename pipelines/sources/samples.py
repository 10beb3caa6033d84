"""Read the listed files of a source, and map their records to rows of `samples`."""

import itertools
from collections.abc import Iterable, Iterator
from typing import Any

import pyarrow as pa

from nextscale.infra.schema import OTHER_SPLIT, SAMPLES
from nextscale.pipelines.engine.row_inputs import FILE_VERSION, text_digests
from nextscale.pipelines.sources.archives import contains_images, index_images
from nextscale.pipelines.sources.formats.choice import format_of
from nextscale.pipelines.sources.formats.file_types import (
    table_suffix,
)
from nextscale.pipelines.sources.formats.metadata import clean_sample
from nextscale.pipelines.sources.keys import identify_by_column, sample_row
from nextscale.pipelines.sources.licences import with_licence
from nextscale.pipelines.sources.media_files import zip_problem
from nextscale.pipelines.sources.records import SourceEntry, failure
from nextscale.pipelines.sources.source import Source

LISTING = pa.schema(
    [
        ("entry", pa.string()),  # A unique key that combines `uri` and `start`.
        ("uri", pa.string()),
        ("sidecars", pa.list_(pa.string())),
        ("size_bytes", pa.int64()),
        ("version", pa.string()),
        ("start", pa.int64()),
    ]
)
BARE_SAMPLES = pa.schema([field.remove_metadata() for field in SAMPLES])
MEDIA_VERSION = "_media_version"
NOT_READ = "|other split"  # The version of a file ends with this if `split` leaves it out.
OTHER_SPLIT_ERROR = failure(
    "index", OTHER_SPLIT, "it belongs to a validation or test split: set `split: all` to read it"
)


def files_table(entries: Iterable[SourceEntry]) -> pa.Table:
    """Convert file entries to the table that `index_files` and `IndexInput.load` expect."""
    return with_versions(listing_table(entries))


def listing_table(entries: Iterable[SourceEntry]) -> pa.Table:
    """Convert file entries to an Arrow table, with a unique key of path and start offset."""
    rows = [entry._asdict() | {"entry": f"{entry.uri}#{entry.start:015d}"} for entry in entries]
    return pa.Table.from_pylist(rows, LISTING)


def with_versions(files: pa.Table, suffix: str = "") -> pa.Table:
    """Append two hash columns to a file list, by which later runs detect changed files.

    FILE_VERSION covers a file, its sidecars and ``suffix``. MEDIA_VERSION covers only the file
    itself, so that editing a caption in a sidecar does not invalidate the image's scores.
    """
    uris = files["uri"].to_pylist()
    starts = files["start"].to_pylist()
    entry_keys = [f"{uri}|{start}" for uri, start in zip(uris, starts, strict=True)]
    versions = [f"{version}{suffix}" for version in files["version"].to_pylist()]
    # A version starts with the file's own "size|date". The rest, such as its sidecars, is dropped.
    media_versions = ("|".join(version.split("|")[:2]) for version in versions)

    for name, values in ((FILE_VERSION, versions), (MEDIA_VERSION, media_versions)):
        texts = (f"{key}|{value}" for key, value in zip(entry_keys, values, strict=True))
        files = files.append_column(name, text_digests(texts))
    return files


def index_files(source: Source, entries: pa.Table) -> Iterator[dict[str, Any]]:
    """Yield a row of `samples` for each sample in ``entries``, a file list from `files_table`."""
    start = 0
    versions = entries["version"].to_pylist()
    for is_left_out, group in itertools.groupby(text.endswith(NOT_READ) for text in versions):
        files = entries.slice(start, len(list(group)))
        start += len(files)
        for row in (_leave_out if is_left_out else _read_files)(source, files):
            sample = clean_sample(source, row)
            yield with_licence(sample, source.licence) if source.licence else sample


def _leave_out(source: Source, entries: pa.Table) -> Iterator[dict[str, Any]]:
    """Yield a rejected row for each file of another split. A table or tar is not opened."""
    if source.kind == "folder":
        yield from (row | {"error": OTHER_SPLIT_ERROR} for row in _read_files(source, entries))
        return
    for uri in entries["uri"].to_pylist():
        yield sample_row(source, uri, uri, length=0, error=OTHER_SPLIT_ERROR)


def _read_files(source: Source, entries: pa.Table) -> Iterator[dict[str, Any]]:
    """Yield the samples in ``entries`` with their captions as the files contain them."""
    if source.kind == "folder":  # One call for all files batches the reads of their sidecars.
        yield from format_of(source).index(source, source.storage, entries)
        return

    for number, uri in enumerate(entries["uri"].to_pylist()):
        if contains_images(source, uri):
            # This is an image archive. If a tar is split into several files, the entry is the first
            # file, and `sidecars` names the remaining files.
            remaining_files = entries["sidecars"][number].as_py()
            yield from index_images(source, (uri, *remaining_files))
        elif table_suffix(uri) == "zip":
            # The file list has the members of each readable ZIP instead, so this ZIP is unreadable.
            yield sample_row(source, f"{uri}#broken", uri, error=zip_problem(source, uri))
        else:
            file = entries.slice(number, 1)
            for row in format_of(source).index(source, source.storage, file):
                if source.key_column:
                    identify_by_column(source, row)
                yield row
