"""List the files of a source, and turn them into `samples`: the phase that starts every pipeline.

A source is listed once per run. Its files are grouped into parts, and each part becomes rows that
state where a sample's bytes are, its given caption, or why it cannot be read. Media are not copied.

A file stays in its part, and new files form new parts or join a small one. The files of a part are
in ``samples/<source>/_files``, so that a growing source only changes the parts of changed files.
"""

import itertools
import logging
import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Protocol

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import SAMPLES, sample_id
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten, records
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord, load_record, save_record
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.phase_spec import InputPart, PhaseSpec
from nextscale.pipelines.engine.pool import Pool, Retry
from nextscale.pipelines.engine.row_inputs import FILE_VERSION, INPUT_DIGEST, text_digests
from nextscale.pipelines.sources.archives import contains_images, index_images, list_archives
from nextscale.pipelines.sources.formats import csv, custom, folder, jsonl, parquet, webdataset
from nextscale.pipelines.sources.formats.file_types import (
    describe_files,
    find_fix,
    find_tables,
    table_suffix,
)
from nextscale.pipelines.sources.formats.video_rows import clip_key
from nextscale.pipelines.sources.keys import identify_by_column
from nextscale.pipelines.sources.media_files import video_hashes, video_versions, zip_problem
from nextscale.pipelines.sources.occurrences import assign_ids
from nextscale.pipelines.sources.pairs import pairs
from nextscale.pipelines.sources.pairs.pair_images import locate_images
from nextscale.pipelines.sources.selection import select_files, warn_once
from nextscale.pipelines.sources.source import (
    File,
    Row,
    Source,
    SourceEntry,
    listing_paths,
    sample_row,
)

logger = logging.getLogger(__name__)
# Files with less data share a part, because each part has a fixed cost.
MIN_PART_BYTES = {"webdataset": 256 << 20, "parquet": 16 << 20, "jsonl": 16 << 20}
# New files join the last part of a source until it has this size, so that small updates share it.
# Streamed media always form a new part, because their tables contain large frames.
MIN_PART_ROWS = 256
MAX_UNIT_BYTES = 16 << 20  # of small tars or tables that are indexed together
MIN_REMOTE_UNITS = 256


class Format(Protocol):
    """What the module of each built-in kind of source defines."""

    def list_entries(self, source: Source, files: list[File], /) -> list[SourceEntry]:
        """Return the files that contain media. Raises ValueError if they cannot be read."""

    def index(
        self, source: Source, storage: Storage, entries: pa.Table, /
    ) -> Iterable[dict[str, Any]]:
        """Yield the rows of `samples` for these files."""


FORMATS: Mapping[str, Format] = {
    "folder": folder,
    "webdataset": webdataset,
    "parquet": parquet,
    "jsonl": jsonl,
    "csv": csv,
    "pairs": pairs,
}
Listings = Mapping[str, list[SourceEntry]]  # the files of each source, by its name
LISTING = pa.schema(
    [
        ("entry", pa.string()),  # uri and start, which are unique together
        ("uri", pa.string()),
        ("sidecars", pa.list_(pa.string())),
        ("size_bytes", pa.int64()),
        ("version", pa.string()),
        ("start", pa.int64()),
    ]
)
BARE_SAMPLES = pa.schema([field.remove_metadata() for field in SAMPLES])
_MEDIA_VERSION = "_media_version"
_UNKNOWN = 0  # version of a file to which a table only refers
INDEX_ROWS = 8_192  # rows of `samples` that are Python objects at the same time
MANY_PARTS = 64  # from which `compact` is recommended


@dataclass(frozen=True)
class IndexInput:
    """The files of a source, part by part, turned into rows of `samples`."""

    source: Source
    listings: tuple[str, ...] = ()  # path of each part's files in the workspace
    layout: int = 0  # how often the files were divided into parts again
    archives: TableRecord | None = None  # tars that contain the images of pairs
    reads_cells: bool = True  # Without it, the caller must `identify` the rows that it uses.
    columns: tuple[str, ...] = tuple(SAMPLES.names)

    @property
    def is_remote(self) -> bool:
        return self.source.is_remote

    def part(self, number: int) -> InputPart:
        layout = f"c{self.layout}-" if self.layout else ""
        origin = f"{self.source.name}/{layout}{number:05d}"
        versions = (self.archives.version,) if self.archives else ()
        return InputPart(origin, (self.listings[number], *versions))

    def rows(self, storage: Storage, part: int) -> pa.Table:
        tars = f"|{self.archives.version}" if self.archives else ""  # may contain missing images
        return _with_versions(storage.read_table(self.listings[part]), tars)

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        """Return the samples in these files, with INPUT_DIGEST and FILE_VERSION of their files."""
        samples: Iterator[tuple[dict[str, Any], int]]
        if "error" in rows.column_names:  # reading the file ends the process
            [file] = rows.select(["uri", "error"]).to_pylist()
            samples = iter([(sample_row(self.source, f"{file['uri']}#crashed", **file), 0)])
        elif self.source.kind == "folder":  # one sample per file, whose sidecars are read together
            samples = zip(index_files(self.source, rows), range(len(rows)), strict=True)
        else:
            files = (rows.slice(i, 1) for i in range(len(rows)))
            samples = (
                (s, i) for i, file in enumerate(files) for s in index_files(self.source, file)
            )
        tables = [_table([], rows)]
        # Millions of rows as dicts would need ten times the memory of a table.
        while some := list(itertools.islice(samples, INDEX_ROWS)):
            if self.reads_cells:
                self.identify(storage, [row for row, _ in some])
            tables.append(_table(some, rows))
        table = pa.concat_tables(tables)
        if self.source.modality.is_streamed:
            table = _hash_videos(self.source, table)
        return forgotten.replace_by_tombstones(storage, table)

    def identify(self, storage: Storage, rows: list[Row]) -> None:
        """Complete the keys and the locations of samples, which may read media in tables."""
        self.source.modality.identify(self.source, rows)
        if self.source.kind == "pairs":
            locate_images(storage, self.source, self.archives, rows)


def _hash_videos(source: Source, samples: pa.Table) -> pa.Table:
    """Return samples whose FILE_VERSION and ``content_hash`` come from blocks of their videos.

    Other media are compared when they are read again, but videos are never read as a whole.
    """
    versions = samples[FILE_VERSION].combine_chunks()
    # A video has no length if a table only refers to it.
    is_listed = pc.greater(samples["length"], 0).fill_null(False).combine_chunks()
    of_content = video_versions(source.storage, samples.filter(is_listed))
    hashes = samples["content_hash"].combine_chunks()
    columns = {
        FILE_VERSION: pc.replace_with_mask(versions, is_listed, of_content),
        "content_hash": pc.replace_with_mask(hashes, is_listed, video_hashes(of_content)),
    }
    for name, values in columns.items():
        samples = samples.set_column(samples.column_names.index(name), name, values)
    return samples


def _hide_forgotten_files(
    storage: Storage, source: Source, entries: list[SourceEntry]
) -> list[SourceEntry]:
    """Return the files of a folder, with tombstones instead of the names of forgotten ones."""
    ids = [sample_id(source.name, clip_key(entry.uri, source.video_stream)) for entry in entries]
    keys = forgotten.tombstone_keys(storage, ids)
    return sorted(
        SourceEntry(keys[id_], sidecars=(), size_bytes=0, version="") if id_ in keys else entry
        for id_, entry in zip(ids, entries, strict=True)
    )


def files_table(entries: Iterable[SourceEntry]) -> pa.Table:
    """Return files as `IndexInput.load` expects them."""
    return _with_versions(_listing(entries))


def _listing(entries: Iterable[SourceEntry]) -> pa.Table:
    rows = [entry._asdict() | {"entry": f"{entry.uri}#{entry.start:015d}"} for entry in entries]
    return pa.Table.from_pylist(rows, LISTING)


def _with_versions(files: pa.Table, suffix: str = "") -> pa.Table:
    """Append FILE_VERSION, and _MEDIA_VERSION, which new captions in a sidecar do not change."""
    names = (files[name].to_pylist() for name in ("uri", "start"))
    places = [f"{uri}|{start}" for uri, start in zip(*names, strict=True)]
    versions = [f"{version}{suffix}" for version in files["version"].to_pylist()]
    media = ("|".join(version.split("|")[:2]) for version in versions)  # size and date
    for name, values in ((FILE_VERSION, versions), (_MEDIA_VERSION, media)):
        texts = (f"{place}|{value}" for place, value in zip(places, values, strict=True))
        files = files.append_column(name, text_digests(texts))
    return files


def compact(storage: Storage, source: Source, table: str) -> None:
    """Let the next run divide the files of ``table`` into parts again.

    All rows are reused, and the parts are those of a source that is indexed for the first time.
    """
    record = stored_index(storage, source, table)
    if record is not None:
        save_record(storage, replace(record, metadata=record.metadata | {"compact": True}))


def stored_index(storage: Storage, source: Source, table: str) -> TableRecord | None:
    """Return the stored files of a source, if possible those that this recipe has indexed."""
    spec = index_spec(source)
    return load_record(storage, table, TableRecord(table, "", spec, "", ()).settings)


def index_spec(source: Source) -> str:
    """Return the `row_spec` of a source's samples."""
    return records.row_spec({"operators": (), "source": source.identity})


def index_files(source: Source, entries: pa.Table) -> Iterator[dict[str, Any]]:
    """Yield the samples of these files as rows of `samples`."""
    if source.is_custom:
        yield from custom.index(source, entries)
    elif source.kind == "folder":  # its sidecars are read together
        yield from folder.index(source, source.storage, entries)
    else:
        for number, uri in enumerate(entries["uri"].to_pylist()):
            if contains_images(source, uri):
                yield from index_images(source, (uri, *entries["sidecars"][number].as_py()))
            elif table_suffix(uri) == "zip":  # it was refused
                yield sample_row(source, f"{uri}#broken", uri, error=zip_problem(source, uri))
            else:
                file = entries.slice(number, 1)
                for row in FORMATS[source.kind].index(source, source.storage, file):
                    if source.key_column:
                        identify_by_column(source, row)
                    yield row


def _table(samples: list[tuple[dict[str, Any], int]], files: pa.Table) -> pa.Table:
    """Return samples as a table, given the index of each sample's file in ``files``."""
    table = pa.Table.from_pylist([sample for sample, _ in samples], schema=BARE_SAMPLES)
    file = files.take(pa.array([i for _, i in samples], pa.int64()))
    is_in_file = pc.equal(table["uri"], file["uri"])
    table = table.append_column(INPUT_DIGEST, file[FILE_VERSION])
    unknown = pa.scalar(_UNKNOWN, pa.uint64())
    return table.append_column(FILE_VERSION, pc.if_else(is_in_file, file[_MEDIA_VERSION], unknown))


def index_phase(
    storage: Storage,
    source: Source,
    entries: list[SourceEntry],
    table: str | None = None,
    archives: TableRecord | None = None,
) -> Phase:
    """Return the phase that creates the samples of a source from its files.

    ``table`` is ``samples/<source>`` by default. Other phases create the samples from
    ``videos/<source>`` (`clip_samples.clip_phase`) and ``links/<source>`` (`downloads`).
    ``archives`` contains the images of pairs that are in tars.
    """
    table = table or Tables.SAMPLES.of(source.name)
    if source.kind == "folder" and forgotten.exist(storage):
        entries = _hide_forgotten_files(storage, source, entries)
    record = stored_index(storage, source, table)
    if record is not None and record.metadata["kind"] != source.kind:
        record = None
    layout = 0 if record is None else record.metadata["layout"]
    parts = parts_of(source, entries)
    listings = listing_paths(table, parts)
    if record is not None and record.metadata.get("compact"):
        layout += 1
    elif record is not None and record.metadata["files"] != listings:
        parts = _assign_parts(storage, source, entries, record)
        listings = listing_paths(table, parts)
    unit_rows = 4096 if source.kind == "folder" else files_per_unit(entries)
    if source.is_remote and source.kind != "folder":  # each file waits for several requests
        unit_rows = min(unit_rows, math.ceil(len(entries) / MIN_REMOTE_UNITS) or 1)
    may_repeat_keys = source.may_repeat_keys and not Tables.ARCHIVES.includes(table)
    return Phase(
        table=table,
        key="sample_id",
        schema=SAMPLES,
        input=IndexInput(source, tuple(listings), layout, archives),
        num_parts=len(parts),
        operators=(),
        pool=Pool(batch_rows=1024, unit_rows=unit_rows),
        inputs=(archives,) if archives else (),
        spec={"source": source.identity},
        metadata={
            "path": source.storage.root,
            "kind": source.kind,
            "key_column": source.key_column,
            "files": listings,
            "num_files": len(entries),
            "layout": layout,
        },
        prepare=partial(_write_listings, source, listings, parts),
        assign_ids=partial(assign_ids, key_column=source.key_column) if may_repeat_keys else None,
    )


def _assign_parts(
    storage: Storage, source: Source, entries: list[SourceEntry], record: TableRecord
) -> list[list[SourceEntry]]:
    """Return the files of each part. Files that the table contains stay in their parts."""
    part_of: dict[tuple[str, int], int] = {}
    for number, path in enumerate(record.metadata["files"]):
        files = storage.read_table(path, ["uri", "start"])
        keys = zip(files["uri"].to_pylist(), files["start"].to_pylist(), strict=True)
        part_of |= dict.fromkeys(keys, number)
    parts: list[list[SourceEntry]] = [[] for _ in record.parts]
    new: list[SourceEntry] = []
    for entry in entries:
        part = part_of.get((entry.uri, entry.start))
        (new if part is None else parts[part]).append(entry)
    is_small = parts and record.parts[-1].num_rows < MIN_PART_ROWS
    if new and is_small and not source.modality.is_streamed:
        new = parts.pop() + new
    # In the order that the next run finds, which would otherwise see a change.
    return parts + [sorted(part) for part in parts_of(source, new)]


def _write_listings(
    source: Source,
    listings: list[str],
    parts: list[list[SourceEntry]],
    storage: Storage,
    phase: PhaseSpec,
    retry: Retry | None,
) -> None:
    """Write the files of each part, unless they are unchanged."""
    files = list(itertools.chain(*parts)) if len(parts) >= MANY_PARTS else []
    if files and len(parts) > 4 * (num_needed := len(parts_of(source, files))):
        logger.warning(
            f"  {phase.table:<28} has {len(parts)} small parts, which slow down new scores. "
            f"`nextscale workspace compact` merges them into {num_needed}"
        )
    old, num_files = load_record(storage, phase.table), sum(map(len, parts))
    if old is not None and (num_gone := old.metadata.get("num_files", 0) - num_files) > 0:
        logger.warning(
            f"  {phase.table:<28} {num_gone:,} files fewer than before: their samples are removed. "
            "If a disk is missing, mount it and run the command again"
        )
    is_current = old is not None and old.row_spec == phase.row_spec  # else, columns may differ
    written = set(storage.names(f"{phase.table}/_files")) if is_current else set()
    for path, entries in zip(listings, parts, strict=True):
        if path.rpartition("/")[2] not in written:
            storage.write_part(path, _listing(entries), LISTING, "entry")


def list_sources(sources: Iterable[Source]) -> Listings:
    """List the files of all sources. Raises ConfigError for a source without usable files."""
    return {source.name: list_source(source) for source in sources}


def list_source(source: Source) -> list[SourceEntry]:
    """Return the files of a source that contain media, sorted by uri. Raises ConfigError."""
    if source.is_custom:
        entries = custom.list_entries(source)
        if not entries:
            raise ConfigError(f"source `{source.name}`: {source.kind} did not list any file")
        return sorted(entries)
    place = f"source `{source.name}`: {source.storage.root}"
    files, beside = select_files(source)
    try:
        entries = FORMATS[source.kind].list_entries(source, sorted(files + beside))
    except ValueError as error:
        raise ConfigError(f"{place}: {error}") from None
    selected = {file.uri for file in files}
    entries = [entry for entry in entries if entry.uri in selected]
    if source.names_images and entries:
        archives = list_archives(files + beside)
        entries += [archive for archive in archives if contains_images(source, archive.uri)]
    elif source.kind in ("jsonl", "parquet", "csv") and source.reads_zips:
        entries += find_tables(source, [f for f in files if f.uri.endswith(".zip")], "zip")
    if not entries:
        content = source.media if source.kind == "folder" else source.kind
        raise ConfigError(
            f"{place} does not contain any {content} files ({len(files)} other files"
            f"{describe_files(files)}): {find_fix(source.modality, files)}"
        )
    _note_ignored(source, place, files, entries)
    return sorted(entries)


def _note_ignored(
    source: Source, place: str, files: list[File], entries: list[SourceEntry]
) -> None:
    """Name the files that are not read, and how to read them if they are most of the data."""
    used = {uri for entry in entries for uri in (entry.uri, *(entry.sidecars or ()))}
    ignored = [file for file in files if file.uri not in used]
    if not source.lists_media:  # tables may refer to media
        media = folder.IMAGES | folder.VIDEOS
        ignored = [f for f in ignored if f.uri.rpartition(".")[2].lower() not in media]
    if not ignored:
        return
    note = f"  {place}: {len(ignored):,} files are ignored{describe_files(ignored)}"
    share = sum(file.size_bytes for file in ignored) / max(sum(f.size_bytes for f in files), 1)
    if share > 0.5:
        fix = find_fix(source.modality, ignored)
        note += f". They are {share:.0%} of the bytes. To read them in another source, {fix}"
    warn_once(note)


def parts_of(source: Source, entries: list[SourceEntry]) -> list[list[SourceEntry]]:
    """Group the files into parts of limited number and size."""
    min_bytes = MIN_PART_BYTES.get(source.kind, 0) if source.part_files is None else 0
    max_bytes = source.modality.max_parquet_bytes if source.kind == "parquet" else math.inf
    parts: list[list[SourceEntry]] = []
    size = 0
    for entry in entries:
        is_full = bool(parts) and len(parts[-1]) >= source.files_per_part and size >= min_bytes
        size += entry.size_bytes
        is_piece = entry.start > 0 and source.kind != "jsonl"  # of a table with millions of URLs
        if (
            not parts
            or is_full
            or size > max_bytes
            or is_piece
            or entry.is_large
            or parts[-1][-1].is_large
        ):
            parts.append([])
            size = entry.size_bytes
        parts[-1].append(entry)
    return parts


def files_per_unit(entries: list[SourceEntry]) -> int:
    """Return how many tars or tables are indexed together: one, or several small ones."""
    mean_bytes = sum(entry.size_bytes for entry in entries) // max(len(entries), 1)
    return min(64, max(1, MAX_UNIT_BYTES // mean_bytes)) if mean_bytes else 1  # 0: not known
