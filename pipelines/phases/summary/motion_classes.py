"""Count the candidate frames of clips by their motion class."""

from collections import Counter
from typing import NamedTuple

import pyarrow.compute as pc

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord

CLASS = "candidates.list.element.class"
KEPT = "candidates.list.element.kept"


class ClassCount(NamedTuple):
    """Candidates of a motion class ("" if they have none), and how many of them are kept."""

    class_: str
    candidates: int
    kept: int


def class_counts(storage: Storage, record: TableRecord) -> list[ClassCount]:
    """Count the candidates of each class, the most frequent first, without reading images."""
    # DuckDB would read the images, too: it always reads complete structs.
    candidates: Counter[str] = Counter()
    kept: Counter[str] = Counter()
    for part in range(len(record.parts)):
        lists = storage.read_table(record.path(part), [CLASS, KEPT])["candidates"]
        frames = lists.combine_chunks().flatten()
        for counts, rows in ((candidates, frames), (kept, frames.filter(frames.field("kept")))):
            for entry in pc.value_counts(rows.field("class")).to_pylist():
                counts[entry["values"] or ""] += entry["counts"]
    order = sorted(candidates, key=lambda name: (-candidates[name], name))
    return [ClassCount(name, candidates[name], kept[name]) for name in order]
