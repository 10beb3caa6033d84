"""Load the content of samples. Videos are only located, because decoders stream them."""

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import ERROR_TYPE, WORKSPACE
from nextscale.pipelines.sources.formats import csv, jsonl, parquet
from nextscale.pipelines.sources.formats.tar_members import read_sparse
from nextscale.pipelines.sources.media_files import read_files
from nextscale.pipelines.sources.records import Errors
from nextscale.pipelines.sources.source import Source


def read_media(source: Source, rows: pa.Table) -> pa.Table:
    """Load the content of rows of `samples`, and append it as the columns `Modality.loaded`.

    A missing or forbidden file only sets the ``error`` of its row. Other storage errors are
    raised, because running the phase again can fix them.
    """
    errors = rows["error"].to_pylist()  # `modality.read` writes new errors into this list.
    modality = source.modality
    for field, values in zip(modality.loaded, modality.read(source, rows, errors), strict=True):
        rows = rows.append_column(field, pa.array(values, field.type))
    column = rows.column_names.index("error")
    return rows.set_column(column, "error", pa.array(errors, ERROR_TYPE))


def read_bytes(source: Source, rows: pa.Table, errors: Errors) -> list[bytes | None]:
    """Read each sample's file, or its `Modality.content` if the sample is stored in a table.

    Args:
        source: The source that contains the samples.
        rows: Rows of the table `samples`.
        errors: One entry per row. Rows with an error are skipped, and new errors are stored.

    Returns:
        The bytes of each row, or None if the row has failed.
    """
    storage = source.storage
    data: list[bytes | None] = [None] * len(rows)

    # Rows are grouped by how they are stored, so that each group is read in one batch.
    in_files = []
    in_parquet = []
    in_csv = []
    in_lines = []
    uris = rows["uri"].to_pylist()
    offsets = rows["offset"].to_pylist()
    lengths = rows["length"].to_pylist()
    for i, (uri, offset, length) in enumerate(zip(uris, offsets, lengths, strict=True)):
        if errors[i] is not None:
            continue
        if uri.startswith(WORKSPACE) and length is not None:  # The image was downloaded.
            in_files.append((i, uri, offset, length))
        elif source.kind == "parquet" and offset is not None:  # The offset is a row number.
            in_parquet.append((i, uri, offset))
        elif source.kind in ("csv", "list") and offset is not None:
            in_csv.append((i, uri, offset))
        elif source.kind == "jsonl" and offset is not None:
            in_lines.append((i, uri, offset, length))
        elif source.kind == "webdataset" and length is None:  # The tar member is sparse.
            data[i], errors[i] = read_sparse(storage, uri, offset)
        elif length == 0:
            data[i] = b""
        else:
            in_files.append((i, uri, offset or 0, length))

    # Each reader stores its results in `data[i]` or `errors[i]`.
    if in_parquet:
        parquet.read_rows(source, storage, in_parquet, data, errors)
    if in_lines:
        jsonl.read_rows(source, storage, in_lines, data, errors)
    csv.read_rows(source, in_csv, data, errors)
    read_files(source, in_files, data, errors)
    return data


def load_order(rows: pa.Table) -> pa.Table:
    """Sort samples by file and offset, so that workers read each file sequentially."""
    keys = [("uri", "ascending"), ("offset", "ascending"), ("sample_id", "ascending")]
    return rows.take(pc.sort_indices(rows, sort_keys=keys))
