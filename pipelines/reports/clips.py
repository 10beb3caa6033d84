"""Clips on report pages: which ones are shown, by their motion classes."""

import heapq
from collections import Counter, defaultdict
from typing import NamedTuple

import pyarrow as pa

from nextscale.infra.schema import uniform
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.phases.summary.motion_classes import CLASS

MAX_PARTS = 16  # parts of a table that are searched for clips, evenly spread


class Clip(NamedTuple):
    """A clip to show, with its location in the table of frames."""

    u: float  # `uniform` of its id, which orders the clips
    sample_id: str
    part: int
    row: int


def choose_clips(storage: Storage, record: TableRecord, limit: int) -> list[Clip]:
    """Return at most ``limit`` clips that represent every mix of classes and every failure.

    A mix is the set of classes of a clip's candidates. The mixes take turns, the most frequent
    first. Within a mix, the ids decide. Failures come last.
    """
    clips: dict[str, list[Clip]] = defaultdict(list)
    counts: Counter[str] = Counter()
    for part in range(0, len(record.parts), max(1, -(-len(record.parts) // MAX_PARTS))):
        table = storage.read_table(record.path(part), ["sample_id", CLASS, "error"])
        for mix, some in _by_mix(table, part).items():
            counts[mix] += len(some)
            clips[mix] = heapq.nsmallest(limit, clips[mix] + some)
    turns = [
        (turn, -counts[mix], mix, clip) for mix in clips for turn, clip in enumerate(clips[mix])
    ]
    chosen = sorted(turns)[:limit]
    return [clip for *_, clip in sorted(chosen, key=lambda c: (":" in c[2], c[1], c[2], c[0]))]


def _by_mix(table: pa.Table, part: int) -> dict[str, list[Clip]]:
    """Group the rows by their classes in alphabetical order, or by ``<stage>:<type>``."""
    clips: dict[str, list[Clip]] = defaultdict(list)
    columns = (table[name].to_pylist() for name in ("sample_id", "candidates", "error"))
    for row, (sample_id, candidates, error) in enumerate(zip(*columns, strict=True)):
        mix = " ".join(sorted({candidate["class"] or "" for candidate in candidates or ()}))
        if error is not None:
            mix = f"{error['stage']}:{error['type']}"
        clips[mix].append(Clip(uniform(sample_id, 0), sample_id, part, row))
    return clips
