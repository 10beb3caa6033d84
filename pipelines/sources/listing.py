"""List the files of a source that contain samples. This is the first step of `sources`."""

import itertools
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.infra.wording import count_of
from nextscale.pipelines.sources.annotations import check_annotations
from nextscale.pipelines.sources.archives import contains_images, list_archives
from nextscale.pipelines.sources.formats.choice import format_of
from nextscale.pipelines.sources.formats.file_types import (
    IMAGES,
    VIDEOS,
    describe_files,
    find_fix,
    find_tables,
    is_table,
)
from nextscale.pipelines.sources.formats.folder import METADATA_TABLES, check_metadata_table
from nextscale.pipelines.sources.media_files import (
    LFS_POINTER,
    LFS_POINTER_BYTES,
    MISSING,
    lfs_error,
)
from nextscale.pipelines.sources.records import File, SourceEntry
from nextscale.pipelines.sources.registry import TABLE_KINDS
from nextscale.pipelines.sources.samples import NOT_READ
from nextscale.pipelines.sources.selection import select_files, warn_once
from nextscale.pipelines.sources.source import Source

_MAX_POINTERS = 16  # At most this many files are checked for being pointers of Git LFS.


class Listing(list[SourceEntry]):
    """The files of a source that contain samples."""

    split_lists: Sequence[File] = ()  # Other files, which may list the samples of a split.
    # The files of other splits. They are not read, but get a row (see `samples.NOT_READ`).
    other_splits: Sequence[SourceEntry] = ()


Listings = Mapping[str, Listing]  # Maps each source's name to its files.


def list_sources(sources: Iterable[Source]) -> Listings:
    """List the files of all sources. Raises ConfigError for a source without usable files."""
    return {source.name: list_source(source) for source in sources}


def list_source(source: Source) -> Listing:
    """Return the files of a source that contain samples or their images, sorted by path.

    Raises:
        ConfigError: If the source has no usable files, or if they have the wrong format.
    """
    message_prefix = f"source `{source.name}`: {source.storage.root}"
    # Auxiliary files, such as captions and image archives, only support the selected files.
    files, auxiliary, split_lists, other_splits = select_files(source)
    selected = {file.uri for file in files}
    try:
        refuse_lfs_pointers(source, [file for file in files if _is_needed(source, file.uri)])
        entries = format_of(source).list_entries(source, sorted(files + auxiliary))
        entries = [entry for entry in entries if entry.uri in selected]
        if entries:
            check_annotations(source, entries)
            check_metadata_table(source, entries[0])
    except ValueError as error:
        raise ConfigError(f"{message_prefix}: {error}") from None

    if source.names_images and entries:
        # The samples refer to images by name, and these may be in archives beside the tables.
        archives = list_archives(files + auxiliary)
        entries += [archive for archive in archives if contains_images(source, archive.uri)]
    elif source.kind in TABLE_KINDS and source.reads_zips:
        # Only unreadable ZIP archives are still among the files. Each becomes a failed row.
        unreadable_zips = [file for file in files if file.uri.endswith(".zip")]
        entries += find_tables(source, unreadable_zips, "zip")

    if not entries:
        content = source.media if source.kind == "folder" else source.kind
        raise ConfigError(
            f"{message_prefix} does not contain any {content} files "
            f"({count_of(len(files), 'other files')}{describe_files(files)}): "
            f"{find_fix(source.modality, files)}"
        )
    _warn_about_ignored_files(source, files, entries)
    listing = Listing(sorted(entries))
    listing.other_splits = _list_other_splits(source, other_splits)
    if split_lists:  # The caption of test.jpg is no list.
        used = {uri for entry in entries for uri in (entry.uri, *(entry.sidecars or ()))}
        listing.split_lists = [file for file in split_lists if file.uri not in used]
    return listing


def _is_needed(source: Source, uri: str) -> bool:
    """Return whether a file is a table or an archive that the source reads."""
    if uri.endswith(".zip"):
        return source.reads_zips
    if source.kind == "folder":
        return uri.endswith(METADATA_TABLES)
    return is_table(source, uri)


def refuse_lfs_pointers(source: Source, files: Iterable[File]) -> None:
    """Raise ConfigError if any of the first files with the size of a pointer of Git LFS is one."""
    small = (file.uri for file in files if file.size_bytes in LFS_POINTER_BYTES)
    for uri in itertools.islice(small, _MAX_POINTERS):
        # The name of a pointer may end in .gz, so it must be read without decompression.
        with suppress(*MISSING):
            if Storage(source.storage.root).read(uri, 0, len(LFS_POINTER)) == LFS_POINTER:
                raise ConfigError(lfs_error(uri)["message"])


def _list_other_splits(source: Source, files: list[File]) -> list[SourceEntry]:
    """Return an entry for each sample of a folder, and for each table or tar, of other splits."""
    entries = [SourceEntry(uri, (), size, f"{size}|{version}") for uri, size, version in files]
    if source.kind == "folder" and files:
        try:
            entries = format_of(source).list_entries(source, files)
        except ValueError:  # The layout of edits may only describe the training split.
            entries = []
    return [entry._replace(version=entry.version + NOT_READ) for entry in entries]


def _warn_about_ignored_files(
    source: Source, files: list[File], entries: list[SourceEntry]
) -> None:
    """Warn about the ``files`` that no entry uses, with advice if they hold most of the bytes."""
    used_uris = {source.file_layout.table_list}
    for entry in entries:
        used_uris.add(entry.uri)
        used_uris.update(entry.sidecars or ())
    ignored = [file for file in files if file.uri not in used_uris]
    for settings in source.annotations:
        ignored = [file for file in ignored if not settings.covers(file.uri)]
    if not source.lists_media:
        # The source consists of tables, whose rows may use any image or video. Do not report these.
        media_suffixes = IMAGES | VIDEOS
        ignored = [
            file for file in ignored if file.uri.rpartition(".")[2].lower() not in media_suffixes
        ]
    if not ignored:
        return

    amount = "1 file is" if len(ignored) == 1 else f"{len(ignored):,} files are"
    note = f"  {source.storage.root}: {amount} ignored{describe_files(ignored)}"
    total_bytes = sum(file.size_bytes for file in files)
    fraction = sum(file.size_bytes for file in ignored) / max(total_bytes, 1)
    if fraction > 0.5:
        fix = find_fix(source.modality, ignored)
        note += f". They are {fraction:.0%} of the bytes. To read them in another source, {fix}"
    warn_once(note)
