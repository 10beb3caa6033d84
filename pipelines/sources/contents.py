"""Give every sample its content hashes, and reject the content that a takedown has removed.

This is the only place that decides what a sample contains. It runs once for each sample, when the
first table of scores loads it. The view `contents` shows the result.
"""

import pyarrow as pa
from numpy.typing import ArrayLike

from nextscale.infra.image.pixels import DecodeError, decode
from nextscale.infra.schema import CONTENT_HASHES, hash_file
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten
from nextscale.operators.image.borders import find_bars
from nextscale.operators.image.perceptual_hash import perceptual_hash
from nextscale.operators.same_image import show_same_image
from nextscale.pipelines.sources.source import Source

VERSION = 1  # Increase it when `Modality.hash_contents` changes, so that samples are read again.
_HASHED_SIDE = 128  # A JPEG is decoded at a fraction of its size, which hardly changes its hash.


def identify_contents(storage: Storage, source: Source, rows: pa.Table) -> pa.Table:
    """Append `CONTENT_HASHES` to loaded samples. A forgotten sample gets an error instead.

    Args:
        storage: The workspace, which has the takedown list.
        source: The source that contains the samples.
        rows: The result of `read_media`.
    """
    contents = source.modality.hash_contents(source, rows)
    rows = rows.append_column(CONTENT_HASHES.name, pa.array(contents, CONTENT_HASHES.type))
    is_forgotten = forgotten.are_listed(storage, contents)
    hashes = forgotten.list_image_hashes(storage) if source.modality.image_names_in else ()
    files_by_row = source.modality.list_image_files(source, rows) if len(hashes) else []
    for row, files in enumerate(files_by_row):
        is_forgotten[row] |= any(is_removed_image(storage, file, hashes) for file in files if file)
    if not any(is_forgotten):
        return rows

    for name in (*source.modality.loaded.names, CONTENT_HASHES.name, "error"):
        replacement = forgotten.ERROR if name == "error" else None
        pairs = zip(rows[name].to_pylist(), is_forgotten, strict=True)
        values = [replacement if is_listed else value for value, is_listed in pairs]
        column = pa.array(values, rows[name].type)
        rows = rows.set_column(rows.column_names.index(name), name, column)
    return rows


def is_removed_image(storage: Storage, data: bytes, hashes: ArrayLike) -> bool:
    """Return whether a file shows an image with one of the ``hashes`` of the takedown list."""
    if not any(show_same_image(phash, hashes).any() for phash in hash_views(data)):
        return False
    return not forgotten.find(storage, [forgotten.entry_to_allow(hash_file(data))])


def hash_views(data: bytes) -> list[int]:
    """Return the perceptual hash of a file, and another one without its bars if it has any."""
    try:
        rgb = decode(data, _HASHED_SIDE, exact=False).rgb
    except DecodeError:  # The scores report it.
        return []
    bars = find_bars(rgb)
    return [perceptual_hash(view) for view in ((rgb, bars.crop(rgb)) if any(bars) else (rgb,))]
