"""Documents that refer to their image in the source, instead of storing its pixels.

A JPEG at level 256 has ten times the bytes of its codes, and only the tokenizer needs it, once. The
document of a plain image therefore stores a reference (`schema.SOURCE_FILE_TYPE`), from which
`with_pixels` computes the same JPEG. Everything that reads a document's pixels calls this function.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import StorageError
from nextscale.infra.image.pixels import DecodeError
from nextscale.infra.schema import (
    DOCUMENTS,
    ERROR_TYPE,
    SOURCE_FILE,
    SOURCE_FILE_TYPE,
    WORKSPACE,
    hash_file,
)
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.image.level_image import LevelImage
from nextscale.pipelines.engine.unit_reader import MAX_BATCH_BYTES, set_column
from nextscale.pipelines.sources.compressed import SourceStorage, compression_of
from nextscale.pipelines.sources.dropped_orientation import (
    orientation_in_metadata,
    restore_orientation,
)
from nextscale.pipelines.sources.media_files import path_of, read_ranges
from nextscale.pipelines.sources.records import Errors, Row, failure
from nextscale.pipelines.sources.source import Source

ROOTS = "path"
"""The key in the metadata of documents with the root of each source that they may refer to.

Documents without this key store their pixels, and keep them until `workspace compact`.
"""
SCORES = ("sha256", "height", "width")
"""The scores that a reference needs."""
SCORED = "_scored_"
_SEGMENTS = DOCUMENTS.field("segments").type
_PLACE = ("source", "uri", "offset", "length")


def describe_files(
    source: Source, samples: pa.Table, scores: Mapping[str, pa.ChunkedArray]
) -> pa.StructArray:
    """Return a reference for each sample whose file can be read on its own, and null for others.

    Args:
        source: The source of the samples.
        samples: Rows of the table `samples`.
        scores: The `SCORES` of these rows.
    """
    orientations = list(map(orientation_in_metadata, samples["metadata"].to_pylist()))
    values = {name: samples[name] for name in _PLACE} | dict(scores)
    values["orientation"] = pa.chunked_array([orientations], pa.int8())
    unset = pa.chunked_array([pa.nulls(len(samples))])
    fields = [values.get(item.name, unset).cast(item.type) for item in SOURCE_FILE_TYPE]
    can_refer = pc.and_(_has_random_access(source, samples), scores["sha256"].is_valid())
    return pa.StructArray.from_arrays(
        [column.combine_chunks() for column in fields],
        fields=list(SOURCE_FILE_TYPE),
        mask=pc.invert(can_refer.fill_null(False)).combine_chunks(),
    )


def _has_random_access(source: Source, samples: pa.Table) -> pa.ChunkedArray:
    """Return for each sample whether it is a plain range of bytes, as `read.read_bytes` decides."""
    uris = samples["uri"]
    has_length = samples["length"].is_valid()
    if source.lists_media:
        is_range = has_length  # A sparse member of a tar has none.
    else:
        # With an offset, the image is a cell of the table, unless it was downloaded.
        is_downloaded = pc.and_(pc.starts_with(uris, WORKSPACE), has_length)
        is_range = pc.or_(samples["offset"].is_null(), is_downloaded)
    compressed = [uri for uri in pc.unique(uris).drop_null().to_pylist() if compression_of(uri)]
    return pc.and_(is_range, pc.invert(pc.is_in(uris, pa.array(compressed, pa.string()))))


def order_by_source(storage: Storage, documents: TableRecord, part: int) -> pa.Array | None:
    """Return a part's row numbers in the order of their files, or None if it stores any pixels."""
    if not documents.metadata.get(ROOTS):
        return None
    leaves = [f"segments.list.element.{SOURCE_FILE}.{name}" for name in ("uri", "offset")]
    rows = storage.read_table(documents.path(part), leaves)
    if not rows.num_columns:  # The field is optional in a file that stores its pixels.
        return None
    segments = rows["segments"].combine_chunks()
    references = segments.flatten().field(SOURCE_FILE)
    has_reference = references.is_valid()
    numbers = pc.list_parent_indices(segments).filter(has_reference)
    if len(numbers) < len(rows) - segments.null_count:
        return None
    places = pa.table(references.filter(has_reference))
    order = pc.sort_indices(places, [("uri", "ascending"), ("offset", "ascending")])
    failed = np.flatnonzero(segments.is_null())
    return pa.concat_arrays([numbers.take(order), pa.array(failed, numbers.type)])


def with_pixels(storage: Storage, documents: TableRecord, rows: pa.Table) -> pa.Table:
    """Return rows of documents in which each reference is replaced by its JPEG.

    The rows then equal those of a table that stores its pixels. A document whose file has changed
    or is missing gets an ``error`` instead of its segments. Other errors of a store are raised.

    Args:
        storage: The workspace.
        documents: The record of the rows' table.
        rows: Rows with the columns ``segments`` and ``error``.
    """
    rows = set_column(rows, "segments", rows["segments"].cast(_SEGMENTS))
    references = pc.struct_field(pc.list_flatten(rows["segments"]), SOURCE_FILE)
    if references.null_count == len(references):
        return rows

    all_segments = rows["segments"].to_pylist()
    errors = rows["error"].to_pylist()
    referring = [
        (number, segment)
        for number, segments in enumerate(all_segments)
        for segment in segments or ()
        if segment[SOURCE_FILE] and not errors[number]
    ]
    files = _read_in_turn(storage, documents, [segment[SOURCE_FILE] for _, segment in referring])
    for (number, segment), (data, problem) in zip(referring, files, strict=True):
        error = problem or _replace_reference(segment, data or b"")
        if error:
            errors[number] = error
            all_segments[number] = None
    rows = set_column(rows, "segments", pa.array(all_segments, _SEGMENTS))
    return set_column(rows, "error", pa.array(errors, ERROR_TYPE))


def require_pixels(storage: Storage, documents: TableRecord, rows: pa.Table) -> pa.Table:
    """Return `with_pixels`, but raise StorageError if a file has changed or is missing."""
    loaded = with_pixels(storage, documents, rows)
    new_errors = loaded["error"].filter(rows["error"].is_null()).drop_null()
    if len(new_errors):
        raise StorageError(f"{documents.table}: {new_errors[0]['message']}")
    return loaded


def _read_in_turn(
    storage: Storage, documents: TableRecord, references: Sequence[Row]
) -> Iterator[tuple[bytes | None, dict[str, str] | None]]:
    """Yield the results of `_read_files`, and hold about `MAX_BATCH_BYTES` of files at a time."""
    # A table does not know the sizes of its files, and a photograph has up to a byte per pixel.
    sizes = [item["length"] or item["height"] * item["width"] for item in references]
    starts = np.cumsum([0, *sizes])[:-1]
    for _, indices in groupby(range(len(sizes)), lambda index: starts[index] // MAX_BATCH_BYTES):
        files, errors = _read_files(storage, documents, [references[index] for index in indices])
        yield from zip(files, errors, strict=True)


def _read_files(
    storage: Storage, documents: TableRecord, references: Sequence[Row]
) -> tuple[list[bytes | None], Errors]:
    """Return the file of each reference as it was scored, or else its error."""
    ranges_by_root = defaultdict(list)
    for index, reference in enumerate(references):
        uri = reference["uri"]
        is_downloaded = uri.startswith(WORKSPACE)
        root = storage.root if is_downloaded else documents.metadata[ROOTS][reference["source"]]
        place = uri.removeprefix(WORKSPACE), reference["offset"] or 0, reference["length"]
        ranges_by_root[root].append((index, *place))

    files: list[bytes | None] = [None] * len(references)
    errors: Errors = [None] * len(references)
    for root, ranges in ranges_by_root.items():
        # The scores have checked the limits for untrusted files, and the hash identifies them.
        read_ranges(SourceStorage(root, max_expansion=np.inf), ranges, files, errors)
        for index, *_ in ranges:
            reference = references[index]
            data = restore_orientation(files[index] or b"", reference["orientation"])
            files[index] = data
            if hash_file(data) != reference["sha256"]:
                errors[index] = _explain_other_file(root, reference, errors[index])
    return files, errors


def fail_unscored(source: Source, loaded: pa.Table) -> pa.Table:
    """Give an error to each loaded sample whose images are not those that were scored.

    The rows have the scores ``sha256`` and, for edits, ``input_hashes``, with the prefix `SCORED`.
    """
    names = ["uri", "offset", "bytes", "input_bytes", f"{SCORED}sha256", f"{SCORED}input_hashes"]
    samples = loaded.select([name for name in names if name in loaded.column_names])
    errors = loaded["error"].to_pylist()
    for number in range(len(samples)):
        [row] = samples.slice(number, 1).to_pylist()
        files = [*(row.get("input_bytes") or ()), row["bytes"]]
        hashes = [*(row.get(f"{SCORED}input_hashes") or ()), row[f"{SCORED}sha256"]]
        # A row of a table may have become empty, which is no error of reading.
        found_hashes = [hash_file(file or b"") for file in files]
        if not errors[number] and all(hashes) and found_hashes != hashes:
            errors[number] = _explain_other_file(source.storage.root, row)
    return set_column(loaded, "error", pa.array(errors, ERROR_TYPE))


def _explain_other_file(
    root: str, place: Row, error: Mapping[str, str] | None = None
) -> dict[str, str]:
    """Return the error for a file that is not the scored one.

    Args:
        root: The folder of the source.
        place: The ``uri`` and the ``offset`` of the image.
        error: The error from reading the file, if there was one.
    """
    uri = place["uri"].removeprefix(WORKSPACE)
    path = path_of(Storage(root), uri) or uri
    image = f"the image at {place['offset']:,} in {path}" if place["offset"] else path
    restore = "restore it and run the command again"
    if error:
        problem = f"{image} cannot be read ({error['type']})"
        other_fix = "correct the source's `path` or table, and run `nextscale curate`"
        return failure("load", error["type"], f"{problem}: {restore}, or {other_fix}")
    # A run does not notice a new file that has the old size and date.
    other_fix = "`touch` the new file and run `nextscale curate`"
    problem = f"{image} has changed since it was scored"
    return failure("load", "changed", f"{problem}: {restore}, or {other_fix}")


def _replace_reference(segment: dict[str, Any], data: bytes) -> dict[str, str] | None:
    """Give a segment its JPEG in place, or return the error if the file cannot be decoded."""
    reference = segment[SOURCE_FILE]
    size = segment["height"], segment["width"]
    cropper = LevelImage(
        reference["level"], reference["jpeg_quality"], max_cropped=1, sizes=(size,)
    )
    try:
        segment.update(cropper.of_file(data, reference["crop"]), **{SOURCE_FILE: None})
    except DecodeError as error:
        return failure("load", error.type, f"{reference['uri']}: {error}")
    return None
