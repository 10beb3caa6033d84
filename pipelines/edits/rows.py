"""Map the records of image-editing datasets to samples. Images are cells, files or tar members.

`PairColumns` describes the layout of the records. Each edit (turn) in a record becomes a sample.
`keys` identifies it by its images, except in a tar, where the members' common name is the key.
"""

import posixpath
from collections.abc import Iterable, Iterator
from typing import Any

from nextscale.infra.schema import sample_id
from nextscale.operators.text.text_probe import TextError
from nextscale.pipelines.edits.columns import EditTurn, Step
from nextscale.pipelines.edits.image_cells import images_of_step
from nextscale.pipelines.edits.layout import edit_columns
from nextscale.pipelines.sources.formats.file_types import split_name
from nextscale.pipelines.sources.formats.metadata import sanitize_text, to_json
from nextscale.pipelines.sources.formats.tar_records import ImageLocation
from nextscale.pipelines.sources.keys import set_key, table_sample
from nextscale.pipelines.sources.records import Record, failure
from nextscale.pipelines.sources.source import Source


def edit_rows(source: Source, record: Record) -> Iterator[dict[str, Any]]:
    """Yield a row of `samples` for each edit in a record. An incomplete edit gives a failed row."""
    uri = record.table
    position = record.position
    columns = edit_columns(source)
    # An empty cell of a CSV file is a missing value.
    values = {name: None if value == "" else value for name, value in record.values.items()}
    for name in record.columns.media if record.columns else ():
        values[name] = ImageLocation(uri, offset=int(position), column=name)

    # The columns may refer to the file's name as if it were a column `_file`.
    file_stem, _ = split_name(posixpath.basename(uri))
    edits = list(columns.edits({"_file": file_stem, **values}))
    metadata = {
        name: value
        for name, value in values.items()
        if columns.is_metadata(name, value) and not isinstance(value, ImageLocation)
    }

    # Successive edits (turns) of one image form a session, which `group` identifies. Without a
    # group column, a record with several edits is a session, identified by its content.
    group = None
    if columns.group:
        group = values.get(columns.group)
    elif len(edits) > 1:
        steps = [(edit.images, edit.instruction) for edit in edits]
        group = [posixpath.dirname(uri), *steps]

    for number, edit in enumerate(edits, start=1):
        turn = values.get(columns.turn) if columns.turn else number
        row = table_sample(
            source,
            uri,
            position,
            number_in_record=number,
            offset=position if isinstance(position, int) else None,  # Rows are read in this order.
            group=None if group is None else sample_id(source.name, ascii(group)),
            turn=turn if group is not None and isinstance(turn, int) else None,
        )
        if number > 1:
            set_key(row, f"{uri}#{position}.{number}")

        try:
            given = {"edit_type": edit.edit_type, "given_score": edit.score}
            added = {name: value for name, value in given.items() if value is not None}
            row["metadata"] = to_json(metadata | added)
            row["caption"] = _require_instruction(edit) if columns.instruction else None
            row["files"] = _image_locations(edit.images, record.folder)
            if columns.generated:  # `GenerateEdits` replaces this empty path by the output.
                row["files"] += _image_locations([ImageLocation("")], record.folder)
            # A single Parquet cell may hold several images, so it is only checked on loading.
            is_single_file = len(row["files"]) < 2 and row["files"][0]["column"] is None
            if is_single_file and not columns.halves:
                raise TextError("no_pair", "there is one image, expected an input and an output")
            if columns.mask:  # The mask is the last file. An empty path means that it is missing.
                row["files"] += _image_locations([edit.mask or ImageLocation("")], record.folder)
        except ValueError as error:
            type_ = error.type if isinstance(error, TextError) else "bad_text"
            names = ", ".join(values)[:200]
            message = f"{row['key']}: {error}. The record has the columns {names}"
            row["error"] = failure("index", type_, message)
        yield row


def _require_instruction(edit: EditTurn) -> str:
    """Return an edit's instruction. Raises TextError if it is empty or not a string."""
    if not isinstance(edit.instruction, str) or not edit.instruction:
        raise TextError("no_instruction", f"the instruction is {edit.instruction!r:.100}")
    return sanitize_text(edit.instruction) or ""


def _image_locations(images: Iterable[Any], root: str) -> list[dict[str, Any]]:
    """Convert image paths, `ImageLocation` objects and lists of them to a flat list of locations.

    ``root`` is prepended to relative paths. Raises TextError if an image is missing.
    """
    files = []
    for value in images:
        if isinstance(value, Step):
            value = _select_step(value)
        items = value if isinstance(value, list) else [value]
        for image in items:
            if isinstance(image, str) and image:
                image = ImageLocation(posixpath.join(root, sanitize_text(image) or ""))
            if not isinstance(image, ImageLocation):
                raise TextError("no_pair", f"an image is {image!r:.100}")
            files.append(image._asdict())
    return files


def _select_step(step: Step) -> Any:
    """Return the two images of a step. For a Parquet cell, they are selected when it is read."""
    if isinstance(step.versions, ImageLocation):
        column = f"{step.versions.column}[{step.turn}/{step.num_turns}]"
        return step.versions._replace(column=column)
    return images_of_step(step)
