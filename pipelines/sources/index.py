"""Index a source: list its files and turn them into the table `samples`.

This phase starts every pipeline. A source is listed once per run, and its files are grouped into
parts. Each sample becomes a row with the location of its bytes and its given caption, or with the
reason why it cannot be read. Media are not copied.

Indexing is incremental. The file list of each part is stored in ``samples/<source>/_files``, and a
file always stays in its part. New files form new parts, or join the last part if it has fewer than
`file_groups.MIN_PART_ROWS` rows. Adding data therefore changes at most one existing part.
"""

import itertools
import logging
import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import SAMPLES, sample_id
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten, records
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord, load_record, save_record
from nextscale.pipelines.engine.execution import run_phase
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.phase_spec import InputPart, PhaseSpec
from nextscale.pipelines.engine.pool import Pool, Retry, RunCosts
from nextscale.pipelines.engine.row_inputs import FILE_VERSION, INPUT_DIGEST, path_of
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.sources.contents import find_returned
from nextscale.pipelines.sources.file_groups import (
    assign_parts,
    files_per_unit,
    parts_of,
)
from nextscale.pipelines.sources.formats.video_rows import clip_key
from nextscale.pipelines.sources.keys import sample_row
from nextscale.pipelines.sources.media_files import video_hashes, video_versions
from nextscale.pipelines.sources.occurrences import assign_ids
from nextscale.pipelines.sources.records import Row, SourceEntry, listing_paths
from nextscale.pipelines.sources.samples import (
    BARE_SAMPLES,
    LISTING,
    MEDIA_VERSION,
    index_files,
    listing_table,
    with_versions,
)
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.sources.stored_sources import READING, describe_reading

logger = logging.getLogger(__name__)
FOLDER_UNIT_FILES = 4096  # This many files of a folder are indexed together.
MIN_REMOTE_UNITS = 256  # Remote files are spread over about this many units of work, or more.


INDEX_ROWS = 8_192  # At most this many samples are held as Python objects at a time.
# Compaction is recommended if a table has at least `MANY_PARTS` parts, and if it would reduce their
# number by more than `COMPACTION_FACTOR`.
MANY_PARTS = 64
COMPACTION_FACTOR = 4


@dataclass(frozen=True)
class IndexInput:
    """The input of the indexing phase. Its rows are files, and loading them yields samples."""

    source: Source
    listings: tuple[str, ...] = ()  # The workspace path of each part's file list.
    layout: int = 0  # How often compaction has regrouped the files into parts.
    archives: TableRecord | None = None  # The index of the images in the source's archives.
    # Whether `load` calls `identify`. If not, the caller must call it for the rows that it uses.
    reads_cells: bool = True
    columns: tuple[str, ...] = tuple(SAMPLES.names)

    @property
    def is_remote(self) -> bool:
        return self.source.is_remote

    def part(self, number: int) -> InputPart:
        """Return a part's stable name, and the versions of its file list and the archive index."""
        # `layout` counts the compactions. Each regroups the files, so the parts get new names.
        layout = f"c{self.layout}-" if self.layout else ""
        origin = f"{self.source.name}/{layout}{number:05d}"
        versions = (self.archives.version,) if self.archives else ()
        return InputPart(origin, (self.listings[number], *versions))

    def rows(self, storage: Storage, part: int) -> pa.Table:
        """Return one row for each input file of a part, with the file's version."""
        # A changed archive may provide images that were missing, so all files are reindexed.
        version_suffix = f"|{self.archives.version}" if self.archives else ""
        return with_versions(storage.read_table(self.listings[part]), version_suffix)

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        """Index the files in ``rows``, and return their samples.

        The result also has the columns INPUT_DIGEST and FILE_VERSION, which let later runs reuse
        rows. Samples that were taken down are replaced by tombstones.
        """
        samples = self._iterate_samples(rows)
        chunks = [_samples_table([], rows)]
        # Millions of rows as dicts would need ten times the memory of an Arrow table.
        while batch := list(itertools.islice(samples, INDEX_ROWS)):
            if self.reads_cells:
                # Fill in, in place, the keys that are derived from the samples' content.
                self.identify(storage, [sample for sample, _ in batch])
            chunks.append(_samples_table(batch, rows))

        table = pa.concat_tables(chunks)
        if self.source.modality.is_streamed:
            table = _hash_videos(self.source, table)
        return forgotten.replace_by_tombstones(
            storage, table, find_returned(storage, self.source, table)
        )

    def _iterate_samples(self, files: pa.Table) -> Iterator[tuple[Row, int]]:
        """Yield each sample in the files, together with its file's row number in ``files``."""
        if "error" in files.column_names:
            # The engine has found that this file crashes the worker, so it becomes one failed row.
            [file] = files.select(["uri", "error"]).to_pylist()
            yield sample_row(self.source, f"{file['uri']}#crashed", **file), 0
        elif self.source.kind == "folder":
            # Each file is one sample. Indexing them in one call batches the reads of sidecars.
            yield from zip(index_files(self.source, files), range(len(files)), strict=True)
        else:
            for number in range(len(files)):
                for sample in index_files(self.source, files.slice(number, 1)):
                    yield sample, number

    def identify(self, storage: Storage, rows: list[Row]) -> None:
        """Fill in content-based keys and the locations of files. This may read media."""
        self.source.modality.identify(self.source, rows)
        self.source.modality.locate_files(storage, self.source, self.archives, rows)


@dataclass(frozen=True)
class IndexPhase(Phase):
    """The phase that indexes a source. It first takes over an index that is in another table."""

    moved: TableRecord | None = None

    def reuse(self, storage: Storage, old: TableRecord) -> TableRecord:
        record = super().reuse(storage, old)
        return replace(record, metadata=record.metadata | {READING: self.metadata[READING]})

    def update(self, storage: Storage, retry: Retry | None, costs: RunCosts | None) -> TableRecord:
        if self.moved is not None:
            _copy_index(storage, self.moved, self.table)
        return run_phase(storage, replace(self, moved=None), retry, costs)


def _copy_index(storage: Storage, index: TableRecord, table: str) -> None:
    """Make an index the outdated previous version of another table."""

    def moved(path: str) -> str:
        return table + path.removeprefix(index.table)

    listings = index.metadata["files"]
    paths = [*listings, *index.paths(), *map(path_of, index.paths())]
    list(parallel_map(_copy_file, ((storage, path, moved(path)) for path in paths)))
    metadata = index.metadata | {"files": list(map(moved, listings))}
    save_record(storage, replace(index, table=table, fingerprint="", metadata=metadata))


def _copy_file(storage: Storage, source: str, target: str) -> None:
    if not storage.exists(target):
        storage.write(target, storage.read(source))


def _hash_videos(source: Source, samples: pa.Table) -> pa.Table:
    """Derive FILE_VERSION and ``content_hash`` of video samples from a few blocks of each file.

    Other content is hashed when it is loaded, but videos are never loaded as a whole.
    """
    versions = samples[FILE_VERSION].combine_chunks()
    # Only videos in folders and tars are hashed here. Their size in bytes (`length`) is known,
    # unlike the size of a video whose path comes from a table.
    has_length = pc.greater(samples["length"], 0).fill_null(False).combine_chunks()
    content_versions = video_versions(source.storage, samples.filter(has_length))

    hashes = samples["content_hash"].combine_chunks()
    columns = {
        FILE_VERSION: pc.replace_with_mask(versions, has_length, content_versions),
        "content_hash": pc.replace_with_mask(hashes, has_length, video_hashes(content_versions)),
    }
    for name, values in columns.items():
        samples = samples.set_column(samples.column_names.index(name), name, values)
    return samples


def _hide_forgotten_files(
    storage: Storage, source: Source, entries: list[SourceEntry], previous: TableRecord | None
) -> list[SourceEntry]:
    """Replace the entries of taken-down files by tombstones, so that their names are not stored."""
    ids = [sample_id(source.name, clip_key(entry.uri, source.video_stream)) for entry in entries]
    tombstones = forgotten.tombstone_keys(storage, ids)
    is_likely = forgotten.may_be_listed(storage, (entry.size_bytes for entry in entries))
    likely = [
        entry
        for entry, id_ in itertools.compress(zip(entries, ids, strict=True), is_likely)
        if id_ not in tombstones
    ]
    for id_ in _find_returned_files(storage, source, likely, previous):
        tombstones[id_] = forgotten.hide_name(storage, id_)
    safe_entries = []
    for id_, entry in zip(ids, entries, strict=True):
        if id_ in tombstones:
            entry = SourceEntry(tombstones[id_], sidecars=(), size_bytes=0, version="")
        safe_entries.append(entry)
    return sorted(safe_entries)


def _find_returned_files(
    storage: Storage, source: Source, entries: list[SourceEntry], previous: TableRecord | None
) -> list[str]:
    """Return the ids of those files of a folder that are removed files under new names."""
    if not entries or source.modality.is_streamed:
        return []
    # The files that a previous run has listed with their names were read then.
    unlisted = {(entry.uri, entry.version): entry for entry in entries}
    for path in previous.metadata["files"] if previous else ():
        listed = storage.read_table(path, ["uri", "version"]).to_pydict()
        for file in zip(listed["uri"], listed["version"], strict=True):
            unlisted.pop(file, None)
    files = with_versions(listing_table(list(unlisted.values())), "")
    rows = index_files(source, files) if unlisted else []
    samples = pa.Table.from_pylist(list(rows), schema=BARE_SAMPLES)
    return [samples["sample_id"][row].as_py() for row in find_returned(storage, source, samples)]


def compact(storage: Storage, source: Source, table: str) -> None:
    """Flag a source's index ``table``, so that the next run merges its small parts.

    That run groups the files as if the source were indexed for the first time, but reuses all rows.
    """
    record = latest_index(storage, source, table)
    if record is not None:
        save_record(storage, replace(record, metadata=record.metadata | {"compact": True}))


def stored_index(storage: Storage, source: Source, table: str) -> TableRecord | None:
    """Return the record of a source's index ``table``, or None if it has not been written.

    If several recipes index the source differently, the record with matching settings is preferred.
    """
    # An empty record is enough to compute the hash of the settings.
    settings = TableRecord(table, "", index_spec(source), "", ()).settings
    return load_record(storage, table, settings)


def latest_index(storage: Storage, source: Source, table: str) -> TableRecord | None:
    """Return the index from which a source's samples in ``table`` were last written."""
    unjoined = Tables.UNJOINED.of(source.name)
    samples = load_record(storage, table)
    has_joins = samples is not None and unjoined in samples.inputs
    return stored_index(storage, source, unjoined if has_joins else table)


def index_spec(source: Source) -> str:
    """Return the hash of the settings that determine a source's samples (their `row_spec`)."""
    return records.row_spec({"operators": (), "source": source.identity})


def _samples_table(samples: list[tuple[Row, int]], files: pa.Table) -> pa.Table:
    """Convert samples to an Arrow table, and append the versions of the files they came from.

    Args:
        samples: Each sample with the row number of its input file in ``files``.
        files: The file list, with the columns of `with_versions`.
    """
    table = pa.Table.from_pylist([sample for sample, _ in samples], schema=BARE_SAMPLES)
    input_files = files.take(pa.array([number for _, number in samples], pa.int64()))
    table = table.append_column(INPUT_DIGEST, input_files[FILE_VERSION])

    # Media inside the input file have its version. Files that it only refers to can change without
    # it, so they get their versions in each run (see `stages.index_sources.source_state`).
    is_in_input_file = pc.equal(table["uri"], input_files["uri"])
    zero = pa.scalar(0, pa.uint64())
    media_versions = pc.if_else(is_in_input_file, input_files[MEDIA_VERSION], zero)
    return table.append_column(FILE_VERSION, media_versions)


def index_phase(
    storage: Storage,
    source: Source,
    entries: list[SourceEntry],
    table: str | None = None,
    archives: TableRecord | None = None,
    previous: TableRecord | None = None,
) -> Phase:
    """Return the phase that creates the samples of a source from its files.

    Args:
        storage: The workspace.
        source: The source to index.
        entries: The source's files, from `list_source`.
        table: The table to write, by default ``samples/<source>``. It is ``videos/<source>`` if
            `clip_samples` cuts the videos afterwards, ``links/<source>`` if `downloads` fetches
            the images afterwards, ``unjoined/<source>`` if the source has ``annotations``, and
            ``archives/<source>`` for image archives.
        archives: The index of the archived images to which the samples may refer.
        previous: The source's latest index, if it may be in another table. Adding or removing
            ``annotations`` then moves no sample to another part or id.
    """
    table = table or Tables.SAMPLES.of(source.name)
    previous = previous or stored_index(storage, source, table)
    if previous is not None and previous.metadata["kind"] != source.kind:
        previous = None
    if source.kind == "folder" and forgotten.exist(storage):
        entries = _hide_forgotten_files(storage, source, entries, previous)

    # `layout` counts how often `nextscale workspace compact` has regrouped the files into parts.
    layout = 0 if previous is None else previous.metadata["layout"]
    # `listings` are the paths of the parts' file lists. A path changes if the part's files change.
    parts = parts_of(source, entries)
    listings = listing_paths(table, parts)
    if previous is not None and previous.metadata.get("compact"):
        # A compaction was requested, so keep the fresh grouping.
        layout += 1
    elif previous is not None and previous.metadata["files"] != listings:
        # Otherwise, files that are already indexed must stay in their earlier parts.
        parts = assign_parts(storage, source, entries, previous)
        listings = listing_paths(table, parts)

    # A unit is one worker task, and its rows are input files.
    unit_rows = FOLDER_UNIT_FILES if source.kind == "folder" else files_per_unit(entries)
    if source.is_remote and source.kind != "folder":
        # Each remote file waits for several requests, so smaller units allow more parallelism.
        unit_rows = min(unit_rows, math.ceil(len(entries) / MIN_REMOTE_UNITS) or 1)

    may_repeat_keys = source.may_repeat_keys and not Tables.ARCHIVES.includes(table)
    return IndexPhase(
        moved=previous if previous and previous.table != table else None,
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
            READING: describe_reading(source),
            "key_column": source.key_column,
            "files": listings,
            "num_files": len(entries),
            "layout": layout,
        },
        prepare=partial(_write_listings, source, listings, parts),
        assign_ids=partial(assign_ids, key_column=source.key_column) if may_repeat_keys else None,
    )


def _write_listings(
    source: Source,
    listings: list[str],
    parts: list[list[SourceEntry]],
    storage: Storage,
    phase: PhaseSpec,
    retry: Retry | None,
) -> None:
    """Store the file list of each new or changed part, from which the workers will read it.

    This is the phase's ``prepare`` hook. It also warns about small parts.
    """
    if len(parts) >= MANY_PARTS:
        files = list(itertools.chain.from_iterable(parts))
        num_needed = len(parts_of(source, files))
        if files and len(parts) > COMPACTION_FACTOR * num_needed:
            logger.warning(
                f"  {phase.table:<28} has {len(parts)} small parts, which slow down new scores. "
                f"`nextscale workspace compact` merges them into {num_needed}"
            )

    previous = load_record(storage, phase.table)
    # After a change of settings, all lists are rewritten, because their columns may differ.
    has_same_settings = previous is not None and previous.row_spec == phase.row_spec
    reusable_names = set(storage.names(f"{phase.table}/_files")) if has_same_settings else set()
    for path, entries in zip(listings, parts, strict=True):
        if path.rpartition("/")[2] not in reusable_names:
            storage.write_part(path, listing_table(entries), LISTING, "entry")
