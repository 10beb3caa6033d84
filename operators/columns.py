"""Read and write columns that several operators share."""

import json
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.image.pixels import DecodeError, decode
from nextscale.infra.schema import ALL_IMAGES, DOCUMENTS, PACK_LIMITS
from nextscale.infra.video.frames import Frame, to_frames

DOCUMENT = pa.schema([DOCUMENTS.field(name) for name in ("sample_ids", "segments")])
"""The columns that every document-building operator writes."""


def compute_rows[Value, Result](
    errors: list[Any], stage: str, values: Iterable[Value], compute: Callable[[Value], Result]
) -> list[Result | None]:
    """Return ``compute(value)`` for each row, or None for a failed row.

    Args:
        errors: The error of each row, or None. Rows that already have an error are skipped. New
            errors are written into this list.
        stage: The ``stage`` to report in new errors, such as "probe".
        values: The input of ``compute`` for each row.
        compute: Computes one row's result. If it raises a DecodeError, only this row fails.
    """
    results: list[Result | None] = []
    for row, value in enumerate(values):
        result = None
        if errors[row] is None:
            try:
                result = compute(value)
            except DecodeError as error:
                errors[row] = {"stage": stage, "type": error.type, "message": str(error)}
        results.append(result)
    return results


def append_results(
    batch: pa.Table,
    schema: pa.Schema,
    columns: Mapping[str, Sequence[Any]],
    errors: Sequence[Mapping[str, str] | None],
) -> pa.Table:
    """Return ``batch`` with an operator's new columns and an updated ``error`` column.

    Args:
        batch: The operator's input.
        schema: The columns to append.
        columns: Maps each name in ``schema`` to the column's values, one per row.
        errors: The error {stage, type, message} of each row, or None. It replaces the old error.
    """
    error_index = batch.column_names.index("error")
    error_field = batch.schema.field(error_index)
    batch = batch.set_column(error_index, error_field, pa.array(errors, error_field.type))

    for field in schema:
        batch = batch.append_column(field, pa.array(columns[field.name], field.type))
    return batch


def append_rows(
    batch: pa.Table,
    schema: pa.Schema,
    rows: Sequence[Mapping[str, Any] | None],
    errors: Sequence[Mapping[str, str] | None] | None = None,
) -> pa.Table:
    """Return ``batch`` with an operator's new columns, given one dictionary per row.

    Args:
        batch: The operator's input.
        schema: The columns to append.
        rows: The values of each row by column name. Missing values and None rows become null.
        errors: The error of each row. By default, the batch keeps its errors.
    """
    if errors is None:
        errors = batch["error"].to_pylist()

    columns = {}
    for name in schema.names:
        columns[name] = [row.get(name) if row else None for row in rows]
    return append_results(batch, schema, columns, errors)


def append_documents(
    batch: pa.Table,
    documents: Sequence[Sequence[Mapping[str, Any]] | None],
    errors: Sequence[Mapping[str, str] | None],
) -> pa.Table:
    """Append ``sample_ids`` and ``segments`` to a batch in which each sample is one document.

    ``documents`` has the segments of each row, or None if the row failed. ``errors`` replaces the
    batch's ``error`` column.
    """
    sample_ids = [[sample_id] for sample_id in batch["sample_id"].to_pylist()]
    columns: dict[str, Sequence[Any]] = {"sample_ids": sample_ids, "segments": documents}
    return append_results(batch, DOCUMENT, columns, errors)


def without_pack_limits(errors: pa.ChunkedArray) -> pa.ChunkedArray:
    """Return a column of errors with null in place of the errors that only concern packs."""
    is_limit = pc.is_in(pc.struct_field(errors, "type"), pa.array(PACK_LIMITS))
    return pc.if_else(is_limit, None, errors)


def append_all_images(
    batch: pa.Table, files_of_row: Callable[[int], Iterable[bytes]], short_side: int
) -> pa.Table:
    """Decode the image files of each row, and append the pixels as the column ``all_images``.

    Args:
        batch: Samples with several images each.
        files_of_row: Returns the encoded images for a row index. A DecodeError from this function
            or from decoding fails the row.
        short_side: Larger images are downscaled to this short side, in pixels.
    """

    def decode_row(row: int) -> list[Frame]:
        return [Frame(None, decode(data, short_side).rgb) for data in files_of_row(row)]

    errors = batch["error"].to_pylist()
    images = to_frames(compute_rows(errors, "probe", range(len(batch)), decode_row))
    # `compute_rows` has added the decoding errors to `errors`. Store them in the `error` column.
    batch = append_results(batch, schema=pa.schema([]), columns={}, errors=errors)
    return batch.append_column(ALL_IMAGES, images)


def given_numbers(batch: pa.Table, key: str) -> list[float | None]:
    """Return the number that each row's ``metadata`` stores under ``key``.

    Numeric strings are accepted, because CSV sources store numbers as text. The result is None for
    failed rows, and for values that are missing, not numbers, or not finite.
    """
    failed = batch["error"].is_valid().to_pylist()
    texts = batch["metadata"].to_pylist()
    return [
        None if has_failed else _parse_number(text, key)
        for has_failed, text in zip(failed, texts, strict=True)
    ]


def _parse_number(metadata: str | None, key: str) -> float | None:
    """Return the finite number under ``key`` in a JSON object, or None if there is none."""
    values = json.loads(metadata) if metadata else {}
    value = values.get(key) if isinstance(values, dict) else None
    if isinstance(value, bool) or not isinstance(value, int | float | str):
        return None

    try:
        number = float(value)
    except ValueError, OverflowError:
        return None
    return number if math.isfinite(number) else None


@dataclass(frozen=True)
class KeptFrame:
    """A frame that `frame_selection` kept."""

    timestamp_s: float  # Seconds from the start of the video file.
    image: bytes  # The frame, encoded as JPEG.
    width: int  # Width in pixels.
    height: int  # Height in pixels.
    cropped: float  # Fraction of the frame that was cropped away.


_KEPT_FIELDS = tuple(KeptFrame.__dataclass_fields__)


def kept_frames(batch: pa.Table) -> list[list[KeptFrame] | None]:
    """Return each clip's kept frames in time order, or None for a failed row.

    The column ``candidates`` lists all decoded frames of a clip, and flags the selected ones as
    ``kept``. Only the fields of `KeptFrame` are read, because the flow and statistics of long clips
    are large.
    """
    failed = batch["error"].is_valid().to_pylist()
    clips: list[list[KeptFrame] | None] = [None if has_failed else [] for has_failed in failed]

    chunk_start = 0
    for chunk in batch["candidates"].chunks:
        candidates = chunk.flatten()  # Null lists are skipped.
        is_kept = pc.fill_null(pc.struct_field(candidates, "kept"), fill_value=False)
        kept = pc.indices_nonzero(is_kept)
        rows = pc.list_parent_indices(chunk).take(kept).to_pylist()
        columns = [
            pc.struct_field(candidates, name).take(kept).to_pylist() for name in _KEPT_FIELDS
        ]
        for row, *values in zip(rows, *columns, strict=True):
            frames = clips[chunk_start + row]
            if frames is not None:
                frames.append(KeptFrame(*values))
        chunk_start += len(chunk)
    return clips
