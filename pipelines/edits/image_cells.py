"""Find and read the images of edits, which are files, archive members or Parquet cells."""

import io
import posixpath
import re
from collections.abc import Sequence
from typing import Any

import pyarrow as pa

from nextscale.infra.image.pixels import DecodeError, decode
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.text.text_probe import TextError
from nextscale.pipelines.edits.columns import Step
from nextscale.pipelines.edits.layout import edit_columns
from nextscale.pipelines.sources.archives import find_members
from nextscale.pipelines.sources.file_paths import FileFinder, candidate_paths
from nextscale.pipelines.sources.formats import parquet
from nextscale.pipelines.sources.media_files import read_files
from nextscale.pipelines.sources.records import Errors, failure
from nextscale.pipelines.sources.source import Source

MAX_BORDER_STD = 16  # The grey levels of a plain border vary this much after JPEG compression.
# A column such as images[1/2] stands for a `Step` in the list that its cell holds.
_STEP = re.compile(r"(?P<column>.+)\[(?P<turn>\d+)/(?P<num_turns>\d+)\]")
Place = dict[str, Any]  # The location of an image, with the fields of `schema.IMAGE_LOCATION`.


def locate_images(
    storage: Storage, source: Source, archives: TableRecord | None, rows: Sequence[dict[str, Any]]
) -> None:
    """Resolve the image paths of edits to files or archive members, in place.

    Args:
        storage: The workspace.
        source: The source of the edits.
        archives: The index of the images in the source's archives, if it has any.
        rows: Rows of `samples`, whose column ``files`` is updated.
    """
    unresolved = []
    all_candidates = set()
    for row in rows:
        table = row["uri"]
        for file in row.get("files") or ():
            is_path = file["uri"] and file["offset"] is None
            if is_path:
                candidates = candidate_paths(source, posixpath.dirname(table), file["uri"])
                unresolved.append((file, table, candidates))
                all_candidates.update(candidates)
    members = find_members(storage, archives, all_candidates)

    finder = FileFinder(source)
    for file, table, candidates in unresolved:
        member = next((members[path] for path in candidates if path in members), None)
        file.update(member or {"uri": finder.find(table, file["uri"])})


def read_edits(source: Source, rows: pa.Table, errors: Errors) -> list[list[bytes] | None]:
    """Read the encoded images of edits.

    Args:
        source: The source of the edits.
        rows: Rows of the table `samples`.
        errors: One entry per row. Rows with an error are skipped, and new errors are stored.

    Returns:
        For each row, its input images followed by its output image, or None if it has failed. If
        the source has a mask column, the mask comes last, and may be empty.
    """
    images = _read_table_cells(source, rows, errors)

    # Images that were not embedded in a table are read in one batch.
    data = [image if isinstance(image, bytes) else None for _, image in images]
    image_errors: Errors = [None] * len(images)
    ranges = [
        (number, place["uri"], place["offset"] or 0, place["length"])
        for number, (_, place) in enumerate(images)
        if not isinstance(place, bytes)
    ]
    # This call fills `data` and `image_errors` in place.
    read_files(source, ranges, data, image_errors)

    edits: list[list[bytes]] = [[] for _ in range(len(rows))]
    for (i, _), image, image_error in zip(images, data, image_errors, strict=True):
        errors[i] = errors[i] or image_error
        if image is not None:
            edits[i].append(image)

    # An edit needs an input, an output and any mask. With `halves`, one image holds both sides.
    min_images = 3 if edit_columns(source).mask else 2
    for i, edit in enumerate(edits):
        if errors[i] is not None:
            continue
        if edit_columns(source).halves:
            try:
                masks = edit[-1:] if edit_columns(source).mask else []
                edits[i] = _split_halves(edit[0]) + masks
            except DecodeError as error:
                errors[i] = failure("load", error.type, f"{rows['key'][i]}: {error}")
        elif len(edit) < min_images:
            errors[i] = failure("load", "no_pair", f"{rows['key'][i]} lacks an image")
    return [None if error else edit for error, edit in zip(errors, edits, strict=True)]


def _read_table_cells(
    source: Source, rows: pa.Table, errors: Errors
) -> list[tuple[int, bytes | Place]]:
    """Return (row index, image) for all images of the edits, and set ``errors`` for failed rows.

    An image in a Parquet cell is returned as bytes, and any other image as its location.
    """
    places_by_row: list[list[Place]] = [places or [] for places in rows["files"].to_pylist()]
    cells: list[Any] = [None] * len(rows)
    # A location with a `column` is a Parquet cell, and its `offset` is the row number.
    in_tables = [
        (i, places[0]["uri"], places[0]["offset"])
        for i, places in enumerate(places_by_row)
        if errors[i] is None and places[0]["column"] is not None
    ]
    # This call fills `cells` and `errors` in place.
    parquet.read_rows(source, source.storage, in_tables, cells, errors)

    images = []
    for i, places in enumerate(places_by_row):
        if errors[i] is not None:
            continue
        try:
            images += [(i, image) for image in extract_images(source, places, cells[i])]
        except TextError as error:
            errors[i] = failure("load", error.type, f"{rows['key'][i]}: {error}")
    return images


def extract_images(source: Source, places: Sequence[Place], cells: Any) -> list[bytes | Place]:
    """Return each image of an edit as bytes if it is in a table cell, or else as its location.

    Args:
        source: The source of the edit. A missing mask is returned as empty bytes.
        places: The locations of the edit's images.
        cells: The image cells of its Parquet row by column name, or None.

    Raises:
        TextError: If a cell other than the mask is empty, or if a cell is invalid.
    """
    images: list[bytes | Place] = []
    for place in places:
        if cells is None or place["column"] is None:
            images.append(place if place["uri"] else b"")
            continue
        step = _STEP.fullmatch(place["column"])
        cell = cells[step["column"] if step else place["column"]]
        if step:
            cell = images_of_step(Step(cell, int(step["turn"]), int(step["num_turns"])))
        if cell is None and place["column"] == edit_columns(source).mask:
            cell = b""
        values = cell if isinstance(cell, list) else [cell]
        for value in values:
            image = parquet.image_of(value)
            # A string is the path of an image file.
            if isinstance(image, str):
                path = candidate_paths(source, "", image)[-1]
                images.append({"uri": path, "offset": None, "length": None})
            else:
                images.append(image)
    return images


def images_of_step(step: Step) -> list[Any]:
    """Return the input and the output of a step. Raises TextError if the list does not fit."""
    num_images = len(step.versions) if isinstance(step.versions, list) else 1
    if num_images != step.num_turns + 1:
        counts = f"{step.num_turns} instructions need {step.num_turns + 1} images"
        raise TextError("no_pair", f"{counts}, but there are {num_images}")
    return list(step.versions[step.turn - 1 : step.turn + 1])


def _split_halves(data: bytes) -> list[bytes]:
    """Split a side-by-side image into its halves. A plain border around two squares is removed."""
    # Pillow is imported late, because commands that only read tables also import this module.
    from PIL import Image

    rgb = decode(data).rgb
    height, width = rgb.shape[:2]
    # This solves height = side + 2 * border and width = 2 * side + 3 * border.
    border = max(0, 2 * height - width)
    has_border = 0 < border < height / 3 and rgb[:border].std() < MAX_BORDER_STD
    border = border if has_border else 0
    half_width = (width - 3 * border) // 2
    if not half_width:
        raise DecodeError("no_pair", "the image is too narrow to have two halves")

    halves = []
    for left in (border, width - border - half_width):
        half = rgb[border : height - border, left : left + half_width]
        file = io.BytesIO()
        Image.fromarray(half).save(file, "BMP")  # Compression would not pay for a single use.
        halves.append(file.getvalue())
    return halves
