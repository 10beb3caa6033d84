"""Count the candidate frames of clips by their motion class."""

from collections import Counter
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord

CLASS = "candidates.list.element.class"
KEPT = "candidates.list.element.kept"


class ClassCount(NamedTuple):
    """The number of candidate and kept frames in a motion class. The class "" means none."""

    class_: str
    candidates: int
    kept: int


def class_counts(storage: Storage, record: TableRecord) -> list[ClassCount]:
    """Count the candidate and kept frames of each motion class, the most frequent class first."""
    # This uses PyArrow, because DuckDB always reads complete structs, including their images.
    candidates: Counter[str] = Counter()
    kept: Counter[str] = Counter()
    for path in record.paths():
        clips = storage.read_table(path, [CLASS, KEPT, "error"])
        candidates += _count_classes(clips["candidates"].combine_chunks().flatten())
        # A clip with an error, such as too few frames, keeps none of its frames.
        frames = clips.filter(clips["error"].is_null())["candidates"].combine_chunks().flatten()
        kept += _count_classes(frames.filter(frames.field("kept")))

    order = sorted(candidates, key=lambda name: (-candidates[name], name))
    return [ClassCount(name, candidates[name], kept[name]) for name in order]


def _count_classes(frames: pa.StructArray) -> Counter[str]:
    """Count frames by motion class, with "" for the frames that have none."""
    counts: Counter[str] = Counter()
    for entry in pc.value_counts(frames.field("class")).to_pylist():
        counts[entry["values"] or ""] += entry["counts"]
    return counts
