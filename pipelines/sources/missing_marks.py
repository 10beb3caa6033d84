"""Remove captions such as `NA` from samples that were indexed before these marks were known.

Indexing all files again would read the images of every table and tar. Instead, the few rows are
amended, and only their later results are computed again.
"""

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import SOURCE_TEXTS
from nextscale.pipelines.sources.formats.metadata import MISSING_MARKS
from nextscale.pipelines.sources.records import Row
from nextscale.pipelines.sources.source import Source


def find_marked(rows: pa.Table) -> list[int]:
    """Return the numbers of the samples that have one of the `MISSING_MARKS` among their texts."""

    def find(texts: pa.Array) -> pa.Array:
        marks = pa.array(sorted(MISSING_MARKS))
        return pc.indices_nonzero(pc.is_in(pc.utf8_trim_whitespace(texts), marks))

    lists = rows[SOURCE_TEXTS].combine_chunks()
    in_lists = pc.list_parent_indices(lists).take(find(lists.flatten().field("text")))
    return sorted({*find(rows["caption"].combine_chunks()).to_pylist(), *in_lists.to_pylist()})


def remove_marks(source: Source, rows: pa.Table) -> pa.Table:
    """Return the samples in the same order, with the captions that are not marks."""
    numbers = find_marked(rows)
    cleaned = [_without_marks(source, row) for row in rows.take(numbers).to_pylist()]
    order = np.arange(len(rows))
    order[numbers] = len(rows) + np.arange(len(numbers))
    return pa.concat_tables([rows, pa.Table.from_pylist(cleaned, rows.schema)]).take(order)


def _without_marks(source: Source, row: Row) -> Row:
    texts = [text for text in row[SOURCE_TEXTS] or () if text["text"] not in MISSING_MARKS]
    given = row["caption"] or ""
    caption = row["caption"]
    error = row["error"]
    if given.strip() in MISSING_MARKS:
        caption = next((text["text"] for text in texts if text["weight"] > 0), None)
        if caption is None:
            error = error or source.modality.empty_caption_error(source, row, given)
    needs_list = [text["text"] for text in texts] not in ([], [caption])
    return row | {"caption": caption, SOURCE_TEXTS: texts if needs_list else None, "error": error}
