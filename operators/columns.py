"""Read and write columns that several operators share."""

import json
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.image.pixels import DecodeError, decode
from nextscale.infra.schema import ALL_IMAGES, DOCUMENTS
from nextscale.infra.video.frames import Frame, to_frames

Value = TypeVar("Value")
Result = TypeVar("Result")

DOCUMENT = pa.schema([DOCUMENTS.field(name) for name in ("sample_ids", "segments")])
"""The columns that operators for documents write."""


def compute_rows(
    errors: list[Any], stage: str, values: Iterable[Value], compute: Callable[[Value], Result]
) -> list[Result | None]:
    """Return ``compute(value)`` for each row. Rows with an error are skipped and get None.

    If it raises a DecodeError, the row's item of ``errors`` is set, with this ``stage``.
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
    """Return ``batch`` with the columns of ``schema`` and the errors {stage, type, message}.

    ``columns`` contains the values of each column of ``schema``, one per row.
    """
    index = batch.column_names.index("error")
    error = batch.schema.field(index)
    batch = batch.set_column(index, error, pa.array(errors, error.type))
    for field in schema:
        batch = batch.append_column(field, pa.array(columns[field.name], field.type))
    return batch


def append_rows(
    batch: pa.Table,
    schema: pa.Schema,
    rows: Sequence[Mapping[str, Any] | None],
    errors: Sequence[Mapping[str, str] | None] | None = None,
) -> pa.Table:
    """Do the same as `append_results`, given the values of each row. Missing ones become null."""
    errors = batch["error"].to_pylist() if errors is None else errors
    columns = {name: [row.get(name) if row else None for row in rows] for name in schema.names}
    return append_results(batch, schema, columns, errors)


def append_documents(
    batch: pa.Table,
    documents: Sequence[Sequence[Mapping[str, Any]] | None],
    errors: Sequence[Mapping[str, str] | None],
) -> pa.Table:
    """Do the same as `append_results` for the segments of documents with one sample each."""
    samples = [[sample] for sample in batch["sample_id"].to_pylist()]
    return append_results(batch, DOCUMENT, {"sample_ids": samples, "segments": documents}, errors)


def append_all_images(
    batch: pa.Table, files_of_row: Callable[[int], Iterable[bytes]], short_side: int
) -> pa.Table:
    """Decode the image files of each row into ``all_images``. A DecodeError fails its row."""

    def decode_row(row: int) -> list[Frame]:
        return [Frame(None, decode(data, short_side).rgb) for data in files_of_row(row)]

    errors = batch["error"].to_pylist()
    images = to_frames(compute_rows(errors, "probe", range(len(batch)), decode_row))
    return append_results(batch, pa.schema([]), {}, errors).append_column(ALL_IMAGES, images)


def given_numbers(batch: pa.Table, key: str) -> list[float | None]:
    """Read the number under ``key`` in ``metadata``; CSV sources store numbers as text.

    None for rows that failed and for values that are missing, not numbers, or not finite.
    """
    failed = batch["error"].is_valid().to_pylist()
    texts = batch["metadata"].to_pylist()
    return [None if bad else _number(text, key) for bad, text in zip(failed, texts, strict=True)]


def _number(metadata: str | None, key: str) -> float | None:
    values = json.loads(metadata) if metadata else {}
    value = values.get(key) if isinstance(values, dict) else None
    if isinstance(value, bool) or not isinstance(value, int | float | str):
        return None
    try:
        number = float(value)
    except (ValueError, OverflowError):
        return None
    return number if math.isfinite(number) else None


@dataclass(frozen=True)
class KeptFrame:
    """A frame that `frame_selection` kept."""

    timestamp_s: float  # seconds in the file
    image: bytes  # JPEG
    width: int  # pixels
    height: int  # pixels
    cropped: float  # share of the frame that was cropped away


_KEPT_FIELDS = tuple(KeptFrame.__dataclass_fields__)


def kept_frames(batch: pa.Table) -> list[list[KeptFrame] | None]:
    """Return the kept frames of each row in time order; None for rows with an ``error``.

    Flow and statistics are not read, because long clips have many of them.
    """
    failed = batch["error"].is_valid().to_pylist()
    clips: list[list[KeptFrame] | None] = [None if fails else [] for fails in failed]
    first = 0
    for chunk in batch["candidates"].chunks:
        candidates = chunk.flatten()  # skips null lists
        kept = pc.indices_nonzero(pc.fill_null(pc.struct_field(candidates, "kept"), False))
        rows = pc.list_parent_indices(chunk).take(kept).to_pylist()
        columns = [
            pc.struct_field(candidates, name).take(kept).to_pylist() for name in _KEPT_FIELDS
        ]
        for row, *values in zip(rows, *columns, strict=True):
            frames = clips[first + row]
            if frames is not None:
                frames.append(KeptFrame(*values))
        first += len(chunk)
    return clips
