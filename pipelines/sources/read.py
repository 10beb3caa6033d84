"""Read the media of samples by byte range. Videos are located, and decoded where they are."""

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import ERROR_TYPE, WORKSPACE
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten
from nextscale.pipelines.sources.formats import custom, jsonl, parquet
from nextscale.pipelines.sources.formats.tar_members import read_sparse
from nextscale.pipelines.sources.media_files import read_files
from nextscale.pipelines.sources.source import Errors, Source


def read_media(source: Source, rows: pa.Table) -> pa.Table:
    """Append the columns `Modality.loaded` to rows of `samples`, or set their errors.

    A missing or forbidden file is bad data. Other faults of the store are raised, because running
    the phase again is the remedy.
    """
    errors = rows["error"].to_pylist()
    modality = source.modality
    for field, values in zip(modality.loaded, modality.read(source, rows, errors), strict=True):
        rows = rows.append_column(field, pa.array(values, field.type))
    column = rows.column_names.index("error")
    return rows.set_column(column, "error", pa.array(errors, ERROR_TYPE))


def reject_forgotten(storage: Storage, source: Source, rows: pa.Table) -> pa.Table:
    """Return the result of `read_media`, with an error instead of any forgotten content."""
    names = [*source.modality.loaded.names, "error"]
    loaded = rows.select(names).to_pylist()
    hashes = [None if row["error"] else source.modality.sha256(row) for row in loaded]
    listed = forgotten.find(storage, hashes)
    if not listed:
        return rows
    rejected = {"error": forgotten.ERROR}
    loaded = [rejected if h in listed else row for row, h in zip(loaded, hashes, strict=True)]
    for name in names:
        values = pa.array([row.get(name) for row in loaded], rows[name].type)
        rows = rows.set_column(rows.column_names.index(name), name, values)
    return rows


def read_bytes(source: Source, rows: pa.Table, errors: Errors) -> list[bytes | None]:
    """Return the file of each row, or its `Modality.content` if it is in a table."""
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
