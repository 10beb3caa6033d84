"""Identify pairs by their images, so that a corrected instruction leaves the same sample."""

import hashlib
import posixpath
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from nextscale.infra.schema import digest
from nextscale.operators.text.text_probe import TextError
from nextscale.pipelines.sources.formats.parquet import iterate_contents
from nextscale.pipelines.sources.keys import identify_by_content
from nextscale.pipelines.sources.pairs.pair_images import Place, images_of
from nextscale.pipelines.sources.source import Row, Source


def identify_pairs(source: Source, rows: Sequence[Row]) -> None:
    """Identify rows of `samples` by their images. Call this before `locate_images`.

    The key is ``input.png -> output.png``, or a hash if the table contains an image.
    """
    in_tables = [row for row in rows if row.get("files") and row.get("offset") is not None]
    with_cells = []
    for row in in_tables:
        if row["files"][0]["column"] is None:
            _identify_pair(source, row, cells=None)
        else:
            with_cells.append(row)
    for row, cells in iterate_contents(source, with_cells):
        with suppress(TextError):  # The row fails when its images are read.
            _identify_pair(source, row, cells)


def _identify_pair(source: Source, row: Row, cells: Any) -> None:
    places = row["files"][:-1] if source.pair_columns.mask else row["files"]
    images = images_of(places, cells, mask="")
    if not images:
        return
    names = [_name_image(row["uri"], image) for image in images]
    if isinstance(images[-1], bytes):
        row["content_hash"] = names[-1]
    has_bytes = any(isinstance(image, bytes) for image in images)
    identify_by_content(source, row, digest(*names) if has_bytes else " -> ".join(names))


def _name_image(table: str, image: bytes | Place) -> str:
    """Return the hash of an image, or a name that differs from those in other folders."""
    if isinstance(image, bytes):
        return hashlib.sha256(image).hexdigest()
    name: str = image["uri"]
    folder = posixpath.dirname(table)
    is_complete = "://" in name or name.startswith(f"{folder}/")
    return name if is_complete else posixpath.join(folder, name)
