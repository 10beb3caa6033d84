"""Group the files of a source into parts and units. A file always stays in its part."""

import math

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.sources.records import SourceEntry
from nextscale.pipelines.sources.source import Source

# Small files are grouped into parts of at least this size, because each part has a fixed cost.
MIN_PART_BYTES = {"webdataset": 256 << 20, "parquet": 16 << 20, "jsonl": 16 << 20}
# New files join the last part of a source until it has this size, so that small updates share it.
# Streamed media always form a new part, because their tables contain large frames.
MIN_PART_ROWS = 256
MAX_UNIT_BYTES = 16 << 20  # Small tars or tables are indexed together up to this total size.
MAX_UNIT_FILES = 64  # At most this many tars or tables are indexed together.


def assign_parts(
    storage: Storage, source: Source, entries: list[SourceEntry], record: TableRecord
) -> list[list[SourceEntry]]:
    """Group files into parts incrementally: a file that ``record`` already has keeps its part."""
    part_by_file: dict[tuple[str, int], int] = {}
    for number, path in enumerate(record.metadata["files"]):
        files = storage.read_table(path, ["uri", "start"])
        keys = zip(files["uri"].to_pylist(), files["start"].to_pylist(), strict=True)
        part_by_file |= dict.fromkeys(keys, number)

    parts: list[list[SourceEntry]] = [[] for _ in record.parts]
    unassigned: list[SourceEntry] = []
    for entry in entries:
        part = part_by_file.get((entry.uri, entry.start))
        if part is None:
            unassigned.append(entry)
        else:
            parts[part].append(entry)

    # New files join a small last part, so that frequent updates do not create many tiny parts.
    is_last_part_small = bool(parts) and record.parts[-1].num_rows < MIN_PART_ROWS
    has_videos = source.modality.is_streamed
    if unassigned and is_last_part_small and not has_videos:
        unassigned = parts.pop() + unassigned
    # Sort each part as the next run will list it. Another order would look like a changed part.
    return parts + [sorted(part) for part in parts_of(source, unassigned)]


def parts_of(source: Source, entries: list[SourceEntry]) -> list[list[SourceEntry]]:
    """Group consecutive input files into the parts of the table `samples`.

    A part is full once it has both the source's ``files_per_part`` and a minimum size. It ends
    earlier if it would exceed the maximum size. A file flagged as large gets its own part.
    """
    # The minimum size does not apply if the recipe sets the number of files per part.
    min_bytes = MIN_PART_BYTES.get(source.kind, 0) if source.part_files is None else 0
    max_bytes = source.modality.max_parquet_bytes if source.kind == "parquet" else math.inf

    parts: list[list[SourceEntry]] = []
    size = 0
    for entry in entries:
        is_full = bool(parts) and len(parts[-1]) >= source.files_per_part and size >= min_bytes
        size += entry.size_bytes
        # A table with millions of URLs has several entries (pieces), and each starts a new part.
        # The pieces of a JSONL file are byte ranges, which may share a part.
        is_later_piece = entry.start > 0 and source.kind != "jsonl"
        follows_large = bool(parts) and parts[-1][-1].is_large
        needs_own_part = is_later_piece or entry.is_large or follows_large
        if not parts or is_full or size > max_bytes or needs_own_part:
            parts.append([])
            size = entry.size_bytes
        parts[-1].append(entry)
    return parts


def files_per_unit(entries: list[SourceEntry]) -> int:
    """Return how many tars or tables are indexed together: one, or several small ones."""
    mean_bytes = sum(entry.size_bytes for entry in entries) // max(len(entries), 1)
    if not mean_bytes:  # The sizes are unknown.
        return 1
    return min(MAX_UNIT_FILES, max(1, MAX_UNIT_BYTES // mean_bytes))
