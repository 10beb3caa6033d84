"""Identify edits by their images, so that correcting an instruction keeps the sample id."""

import posixpath
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from nextscale.infra.schema import digest, hash_file
from nextscale.operators.text.text_probe import TextError
from nextscale.pipelines.edits.image_cells import Place, extract_images
from nextscale.pipelines.edits.layout import edit_columns
from nextscale.pipelines.sources.file_paths import candidate_paths, path_key
from nextscale.pipelines.sources.formats.parquet import iterate_contents
from nextscale.pipelines.sources.keys import identify_by_content
from nextscale.pipelines.sources.records import Row
from nextscale.pipelines.sources.source import Source


def identify_edits(source: Source, rows: Sequence[Row]) -> None:
    """Derive the keys of edits from their images, in place. Call this before `locate_images`.

    The key is ``input.png -> output.png``, or a hash if the table contains an image or the output
    is generated.
    """
    # Edits in tars have no offset, and keep their members' name as the key.
    in_tables = [row for row in rows if row.get("files") and row.get("offset") is not None]
    with_cells = []
    for row in in_tables:
        # Paths are known already, but images in a Parquet column must be read to be hashed.
        if row["files"][0]["column"] is None:
            _identify_edit(source, row, cells=None)
        else:
            with_cells.append(row)

    for row, cells in iterate_contents(source, with_cells):
        with suppress(TextError):  # The row fails when its images are read.
            _identify_edit(source, row, cells)


def _identify_edit(source: Source, row: Row, cells: Any) -> None:
    """Set one edit's key from its input and output images, ignoring any mask.

    ``cells`` has the image cells of its Parquet row, or is None if the images are files.
    """
    # The order is: inputs, output, and then the mask if the source has a mask column.
    places = row["files"][:-1] if edit_columns(source).mask else row["files"]
    images = extract_images(source, places, cells)
    if not images:
        return

    names = [_name_image(source, row["uri"], image) for image in images]
    is_generated = edit_columns(source).generated
    if is_generated:  # The output does not exist yet, and one input may have several instructions.
        names[-1] = row["caption"] or ""
    has_bytes = any(isinstance(image, bytes) for image in images)
    key = digest(*names) if has_bytes else " -> ".join(names)
    if all(isinstance(image, bytes) for image in images) and not is_generated:
        row["content_hash"] = key  # `Edits.hash_contents` gives the whole edit the same hash.
    # This changes `row` in place.
    identify_by_content(source, row, key)


def _name_image(source: Source, table: str, image: bytes | Place) -> str:
    """Return a stable name for an image: the hash of its bytes, or else its URL or path.

    A relative path gets its folder as a prefix, because other folders may use it too.
    """
    if isinstance(image, bytes):
        return hash_file(image)
    name: str = image["uri"]
    folder = posixpath.dirname(table)
    if name.startswith(f"{folder}/") and not source.image_folder:
        return name
    return path_key(source, candidate_paths(source, folder, name)[0])
