"""The report's examples of interleaved documents: texts and images in the model's order."""

from collections.abc import Iterator
from itertools import islice
from typing import Any, NamedTuple

import numpy as np

from nextscale.infra.image.pixels import decode
from nextscale.infra.store.part_files import without_media
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.tools.reports.contact_sheets import (
    THUMBNAIL,
    Choice,
    Preview,
    image_uri,
    shrink,
)
from nextscale.tools.reports.sections import Show

MAX_DOCUMENTS = 4
MAX_SEGMENTS = 12


class ShownDocument(NamedTuple):
    """A document with the previews of its first segments."""

    key: str
    credit: str
    segments: list[Preview]
    num_hidden: int  # The number of segments after these.


def show_documents(storage: Storage, documents: TableRecord, show: Show) -> list[ShownDocument]:
    """Return the first few documents of a table, as they are stored.

    ``show`` creates the previews of their samples. A sample without a thumbnail may be on a
    blocklist, so its document is left out.
    """
    rows = list(islice(_read_documents(storage, documents), MAX_DOCUMENTS))
    samples = show([Choice(row["sample_ids"][0]) for row in rows]) if rows else []
    return [
        ShownDocument(
            sample.key,
            sample.credit,
            [_preview_segment(segment) for segment in row["segments"][:MAX_SEGMENTS]],
            num_hidden=len(row["segments"][MAX_SEGMENTS:]),
        )
        for row, sample in zip(rows, samples, strict=True)
        if sample.uri
    ]


def _read_documents(storage: Storage, documents: TableRecord) -> Iterator[dict[str, Any]]:
    """Yield up to `MAX_DOCUMENTS` evenly spaced documents of each part, without the failed ones."""
    for number, part in enumerate(documents.parts):
        if part.num_rows == part.num_failed:
            continue
        path = documents.path(number)
        errors = storage.read_table(without_media(path), ["error"])["error"]
        valid_rows = np.flatnonzero(errors.is_null())
        step = max(1, len(valid_rows) // MAX_DOCUMENTS)
        yield from storage.read_rows(path, valid_rows[::step][:MAX_DOCUMENTS].tolist()).to_pylist()


def _preview_segment(segment: dict[str, Any]) -> Preview:
    if segment["kind"] == "text":
        return Preview("", excerpt=segment["text"])
    return Preview("", uri=image_uri(shrink(decode(segment["image"]).rgb, THUMBNAIL)))
