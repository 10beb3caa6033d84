"""Input batches for the operators that read images."""

import pyarrow as pa

from nextscale.infra.image.pixels import Pixels, to_struct
from nextscale.infra.schema import ERROR, ERROR_TYPE
from nextscale.operators.image.similarity import CaptionSimilarity

SCHEMA = pa.schema(
    [
        ("doc_id", pa.string()),
        ("sample_id", pa.string()),
        ("source", pa.string()),
        ("task", pa.string()),
        ("text", pa.string()),
        ("ocr_text", pa.string()),
        ("bytes", pa.large_binary()),
        ("error", ERROR_TYPE),
    ]
)


def document_batch(files, task="t2i", **columns):
    rows = len(files)
    values = {
        "doc_id": [f"d{i}" for i in range(rows)],
        "sample_id": [f"s{i}" for i in range(rows)],
        "source": ["photos"] * rows,
        "task": [task] * rows,
        "text": ["a caption"] * rows,
        "ocr_text": [None] * rows,
        "bytes": files,
        "error": [None] * rows,
    }
    return pa.table(values | columns, schema=SCHEMA)


def similarity_batch(
    operator: CaptionSimilarity, images: list[Pixels | None], captions: list[str | None]
) -> pa.Table:
    """The rows with the features that the operator reads."""
    columns = {
        "image": to_struct(images),
        "caption": pa.array(captions, pa.string()),
        "error": pa.nulls(len(images), ERROR.type),
    }
    return operator.encoder(pa.table(columns))
