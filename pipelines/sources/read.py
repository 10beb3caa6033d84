"""Read the media of samples by byte range. Videos are located, and decoded where they are."""

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import ERROR_TYPE, FILE_TYPE, WORKSPACE
from nextscale.pipelines.sources.dropped_orientation import restore_orientation
from nextscale.pipelines.sources.formats import custom, jsonl, parquet
from nextscale.pipelines.sources.formats.tar_members import read_sparse
from nextscale.pipelines.sources.media import locate, read_files
from nextscale.pipelines.sources.pairs.pair_images import read_pairs
from nextscale.pipelines.sources.source import Source


def read_media(source: Source, rows: pa.Table) -> pa.Table:
    """Append ``bytes`` to rows of `samples`. A file that cannot be read becomes the row's error.

    The bytes of texts and web documents are one JSON object, whatever the source (see
    `operators.text.text_probe`). Videos are too large for tables and get ``file``
    (`schema.FILE_TYPE`). The bytes of a pair are its output image. ``input_bytes`` is the list of
    its inputs, and ``mask_bytes`` is the image of the region to edit, if the source has one.

    A missing or forbidden file is bad data. Other faults of the store are raised, because running
    the phase again is the remedy.
    """
    errors = rows["error"].to_pylist()
    if source.media == "video":
        rows = rows.append_column("file", pa.array(locate(source, rows, errors), FILE_TYPE))
    elif source.media == "pair":
        pairs = read_pairs(source, rows, errors)
        has_mask = bool(source.pair_columns.mask)
        masks = [pair.pop() or None if pair and has_mask else None for pair in pairs]
        outputs = pa.array([pair and pair[-1] for pair in pairs], pa.large_binary())
        inputs = pa.array([pair and pair[:-1] for pair in pairs], pa.list_(pa.large_binary()))
        rows = rows.append_column("bytes", outputs).append_column("input_bytes", inputs)
        rows = rows.append_column("mask_bytes", pa.array(masks, pa.large_binary()))
    else:
        data = _bytes(source, rows, errors)
        if source.media == "image" and "metadata" in rows.column_names:
            for i, metadata in enumerate(rows["metadata"].to_pylist()):
                if (image := data[i]) is not None:
                    data[i] = restore_orientation(image, metadata)
        rows = rows.append_column("bytes", pa.array(data, pa.large_binary()))
    column = rows.column_names.index("error")
    return rows.set_column(column, "error", pa.array(errors, ERROR_TYPE))


def media_columns(source: Source) -> tuple[str, ...]:
    """Return the columns that `read_media` appends."""
    if source.media == "pair":
        return ("bytes", "input_bytes", "mask_bytes")
    return ("file",) if source.media == "video" else ("bytes",)


def _bytes(
    source: Source, rows: pa.Table, errors: list[dict[str, str] | None]
) -> list[bytes | None]:
    if source.is_custom:
        return custom.read_samples(source, rows, errors)
    storage = source.storage
    data: list[bytes | None] = [None] * len(rows)
    ranged = []
    in_parquet = []
    in_lines = []
    columns = (rows[name].to_pylist() for name in ("uri", "offset", "length"))
    for i, (uri, offset, length) in enumerate(zip(*columns, strict=True)):
        if errors[i] is not None:
            continue
        if uri.startswith(WORKSPACE) and length is not None:
            ranged.append((i, uri, offset, length))
        elif source.kind == "parquet" and offset is not None:
            in_parquet.append((i, uri, offset))
        elif source.kind == "jsonl":
            in_lines.append((i, uri, offset, length))
        elif source.kind == "webdataset" and length is None:
            data[i], errors[i] = read_sparse(storage, uri, offset)
        elif length == 0:
            data[i] = b""
        else:
            ranged.append((i, uri, offset or 0, length))
    if in_parquet:
        parquet.read_rows(source, storage, in_parquet, data, errors)
    if in_lines:
        jsonl.read_rows(source, storage, in_lines, data, errors)
    read_files(source, ranged, data, errors)
    return data


def load_order(rows: pa.Table) -> pa.Table:
    """Sort rows by the position of their bytes, so that units read sequentially."""
    keys = [("uri", "ascending"), ("offset", "ascending"), ("sample_id", "ascending")]
    return rows.take(pc.sort_indices(rows, sort_keys=keys))
