"""Find and read the images of pairs: files, members of tars, and cells of Parquet tables."""

import io
import posixpath
from collections.abc import Sequence
from typing import Any

import pyarrow as pa

from nextscale.infra.image.pixels import DecodeError, decode
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.text.text_probe import TextError
from nextscale.pipelines.sources.archives import find_members
from nextscale.pipelines.sources.formats import parquet
from nextscale.pipelines.sources.media_files import read_files
from nextscale.pipelines.sources.source import Errors, Source, failure

Place = dict[str, Any]  # `schema.PAIR_FILE`


def locate_images(
    storage: Storage, source: Source, archives: TableRecord | None, rows: Sequence[dict[str, Any]]
) -> None:
    """Replace the paths of images in ``files`` by their places in the source.

    They are relative to the source, to the folder of their table, or to one of its ``roots``.
    ``archives`` contains the images in tars.
    """
    named = [
        (file, row["uri"], ("", posixpath.dirname(row["uri"]), *source.pair_columns.roots))
        for row in rows
        for file in row.get("files") or ()
        if file["uri"] and file["offset"] is None
        if not file["uri"].startswith("/") and "://" not in file["uri"]
    ]
    options = [
        [posixpath.normpath(posixpath.join(root, file["uri"])) for root in roots]
        for file, _, roots in named
    ]
    members = find_members(storage, archives, {p for paths in options for p in paths})
    numbers: dict[str, int] = {}  # by table: the root of its first file, as of all others
    for (file, table, _), paths in zip(named, options, strict=True):
        member = next((members[path] for path in paths if path in members), None)
        if member is not None:
            file |= member
            continue
        if table not in numbers:
            exists = (i for i, path in enumerate(paths) if source.storage.exists(path))
            numbers[table] = next(exists, 0)
        file["uri"] = paths[numbers[table]]


def read_pairs(source: Source, rows: pa.Table, errors: Errors) -> list[list[bytes] | None]:
    """Return the images of each row, the output last, or None if ``errors[i]`` is set.

    If the source has a column with masks, the mask follows the output, and may be empty.
    """
    storage, mask = source.storage, source.pair_columns.mask
    files: list[list[Place]] = [places or [] for places in rows["files"].to_pylist()]
    cells: list[Any] = [None] * len(rows)
    in_tables = [
        (i, places[0]["uri"], places[0]["offset"])
        for i, places in enumerate(files)
        if errors[i] is None and places[0]["column"] is not None
    ]
    parquet.read_rows(source, storage, in_tables, cells, errors)
    images: list[tuple[int, Any]] = []  # the row and the content or the place of each image
    for i, places in enumerate(files):
        try:
            if errors[i] is None:
                images += [(i, image) for image in images_of(places, cells[i], mask)]
        except TextError as error:
            errors[i] = failure("load", error.type, f"{rows['key'][i]}: {error}")
    data = [image if isinstance(image, bytes) else None for _, image in images]
    problems: Errors = [None] * len(images)
    ranged = [
        (n, place["uri"], place["offset"] or 0, place["length"])
        for n, (_, place) in enumerate(images)
        if not isinstance(place, bytes)
    ]
    read_files(source, ranged, data, problems)
    pairs: list[list[bytes]] = [[] for _ in files]
    for (i, _), image, problem in zip(images, data, problems, strict=True):
        errors[i] = errors[i] or problem
        pairs[i] += [image] if image is not None else []
    for i, pair in enumerate(pairs):
        try:
            if errors[i] is None and source.pair_columns.halves:
                pairs[i] = _split_halves(pair[0])
            elif errors[i] is None and len(pair) - bool(mask) < 2:
                errors[i] = failure("load", "no_pair", f"{rows['key'][i]} lacks an image")
        except DecodeError as error:
            errors[i] = failure("load", error.type, f"{rows['key'][i]}: {error}")
    return [None if error else pair for error, pair in zip(errors, pairs, strict=True)]


def images_of(places: Sequence[Place], cells: Any, mask: str) -> list[bytes | Place]:
    """Return the content or the place of each image. Raises TextError for an empty cell.

    Only the cell in the column ``mask`` may be empty.
    """
    images: list[bytes | Place] = []
    for place in places:
        if cells is None or place["column"] is None:
            images.append(place if place["uri"] else b"")
            continue
        cell = cells[place["column"]]
        if cell is None and place["column"] == mask:
            cell = b""
        for value in cell if isinstance(cell, list) else [cell]:
            image = parquet.image_of(value)
            if isinstance(image, str):
                images.append({"uri": image, "offset": None, "length": None})
            else:
                images.append(image)
    return images


def _split_halves(data: bytes) -> list[bytes]:
    """Return the left and the right square of an image, without the border around both."""
    from PIL import Image  # commands that only read tables import this module

    rgb = decode(data).rgb
    height, width = rgb.shape[:2]
    border = max(0, 2 * height - width)  # height = side + 2 borders, width = 2 sides + 3 borders
    side = height - 2 * border
    halves = []
    for left in (border, width - border - side):
        file = io.BytesIO()  # uncompressed, because the images are only needed once
        Image.fromarray(rgb[border : border + side, left : left + side]).save(file, "BMP")
        halves.append(file.getvalue())
    return halves
