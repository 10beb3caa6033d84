"""Give every sample its content hashes, and reject the content that a takedown has removed.

This is the only place that decides what a sample contains. It runs once for each sample, when the
first table of scores loads it. The view `contents` shows the result.

A removed image is gone, so another file can only be an uncertain copy of it. Its sample is held
before any operator sees it, unless the override `keep` admits it.
"""

from collections.abc import Iterable
from itertools import compress

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import (
    CONTENT_HASHES,
    OVERRIDE,
    PATH_HASH_PREFIX,
    hash_file,
)
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten
from nextscale.operators.same_image import (
    Evidence,
    Verdict,
    are_candidates,
    compare_images,
    hash_views,
    read_pixels,
)
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.sources.stored_sources import load_samples

VERSION = 1  # Increase it when `Modality.hash_contents` changes, so that samples are read again.


def identify_contents(storage: Storage, source: Source, rows: pa.Table) -> pa.Table:
    """Append `CONTENT_HASHES` to loaded samples. A forgotten or held sample gets an error.

    Args:
        storage: The workspace, which has the takedown list.
        source: The source that contains the samples.
        rows: The result of `read_media`.
    """
    contents = source.modality.hash_contents(source, rows)
    rows = rows.append_column(CONTENT_HASHES.name, pa.array(contents, CONTENT_HASHES.type))
    is_forgotten = forgotten.are_listed(storage, contents)
    errors = [forgotten.ERROR if is_listed else None for is_listed in is_forgotten]

    removed = forgotten.list_images(storage)
    if source.modality.image_names_in and removed.images:
        overrides = rows[OVERRIDE].to_pylist() if OVERRIDE in rows.column_names else None
        for row, files in enumerate(source.modality.list_shown_images(source, rows)):
            if not errors[row] and not (overrides and overrides[row] == "keep"):
                errors[row] = hold_uncertain(storage, removed, files)
    if not any(errors):
        return rows

    for name in (*source.modality.loaded.names, CONTENT_HASHES.name, "error"):
        values = rows[name].to_pylist()
        for row, error in enumerate(errors):
            # A held sample keeps its hashes, by which overrides and takedowns find it.
            if error and (name != CONTENT_HASHES.name or is_forgotten[row]):
                values[row] = error if name == "error" else None
        column = pa.array(values, rows[name].type)
        rows = rows.set_column(rows.column_names.index(name), name, column)
    return rows


def find_returned(storage: Storage, source: Source, samples: pa.Table) -> list[int]:
    """Return the numbers of the new rows of `samples` that have a removed file under a new name.

    Indexing does not read media, so this only reads the files whose size is listed or unknown.
    """
    if source.modality.is_streamed or not forgotten.exist(storage):
        return []
    # The size of a page or of an edit is not that of its images.
    sizes = [None] * len(samples) if source.names_images else samples["length"].to_pylist()
    is_hashed = pc.invert(pc.starts_with(samples["content_hash"], PATH_HASH_PREFIX))
    is_skipped = pc.or_(samples["error"].is_valid(), pc.match_substring(samples["uri"], "://"))
    if not source.names_images:
        is_skipped = pc.or_kleene(is_skipped, is_hashed)
    is_read = np.logical_and(
        forgotten.may_be_listed(storage, sizes), pc.invert(is_skipped.fill_null(False))
    )
    numbers = np.flatnonzero(is_read)
    is_listed = []
    for loaded in load_samples(source, samples.take(numbers)):
        is_listed += forgotten.are_listed(storage, source.modality.hash_contents(source, loaded))
    return list(compress(numbers.tolist(), is_listed))


def hold_uncertain(
    storage: Storage, removed: forgotten.RemovedImages, files: Iterable[bytes | None]
) -> dict[str, str] | None:
    """Return the error of a sample if one of its files may show a removed image, or else None."""
    takedowns = (_find_takedown(storage, removed, data) for data in files if data)
    takedown = next(filter(None, takedowns), None)
    return forgotten.hold_error(f"the takedown {takedown}") if takedown else None


def _find_takedown(storage: Storage, removed: forgotten.RemovedImages, data: bytes) -> str | None:
    """Return the name of a takedown that may have removed the image of a file."""
    rgb = None
    for phash, thumbnail in hash_views(data):
        for index in np.flatnonzero(are_candidates(phash, removed.hashes)):
            takedown, image = removed.images[index]
            if forgotten.is_other_image(storage, takedown, hash_file(data)):
                continue
            if image.marks and rgb is None:
                rgb = read_pixels(data)
            original = Evidence(image.colours, marks=image.marks)
            if compare_images(original, Evidence(thumbnail, rgb)) != Verdict.OTHER:
                return takedown
    return None
