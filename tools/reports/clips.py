"""Choose example clips for the filmstrip page, so that all kinds of motion are represented."""

import heapq
from collections import Counter, defaultdict
from typing import NamedTuple

import pyarrow as pa

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.draws import Purpose, uniform
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.summary.motion_classes import CLASS

MAX_PARTS = 16  # At most this many evenly spaced parts of a table are searched for clips.


class Clip(NamedTuple):
    """A clip to show, with its location in the table of frames."""

    random_key: float  # A hash of the sample id in [0, 1), by which clips sort.
    sample_id: str
    part: int
    row: int


class _Pick(NamedTuple):
    """A clip's position in the round robin over mixes. Picks sort in the order they are taken."""

    turn: int
    negated_mix_size: int
    mix: str
    clip: Clip


def choose_clips(storage: Storage, record: TableRecord, limit: int) -> list[Clip]:
    """Choose at most ``limit`` varied example clips from a table of frames.

    Clips are grouped by their *mix*: the set of motion classes among their candidate frames, or
    their type of failure. The mixes take turns to contribute a random clip, the most frequent mix
    first. The result is ordered by mix, with the failures last.
    """
    clips_by_mix: dict[str, list[Clip]] = defaultdict(list)
    mix_sizes: Counter[str] = Counter()
    stride = max(1, ceil_div(len(record.parts), MAX_PARTS))
    for part in range(0, len(record.parts), stride):
        table = storage.read_table(record.path(part), ["sample_id", CLASS, "error"])
        for mix, clips in _group_by_mix(table, part).items():
            mix_sizes[mix] += len(clips)
            # Clips sort by a random number, so the smallest ones are a random sample.
            clips_by_mix[mix] = heapq.nsmallest(limit, clips_by_mix[mix] + clips)

    picks = []
    for mix, clips in clips_by_mix.items():
        for turn, clip in enumerate(clips):
            picks.append(_Pick(turn, -mix_sizes[mix], mix, clip))
    chosen = sorted(picks)[:limit]

    def page_order(pick: _Pick) -> tuple[bool, int, str, int]:
        # Failures are named "stage:type".
        is_failure = ":" in pick.mix
        return is_failure, pick.negated_mix_size, pick.mix, pick.turn

    return [pick.clip for pick in sorted(chosen, key=page_order)]


def _group_by_mix(table: pa.Table, part: int) -> dict[str, list[Clip]]:
    """Group clips by their mix: the distinct motion classes of their candidate frames.

    A clip with the classes "camera" and "static" has the key "camera static". A failed clip has the
    key "<error stage>:<error type>".
    """
    clips: dict[str, list[Clip]] = defaultdict(list)
    rows = zip(
        table["sample_id"].to_pylist(),
        table["candidates"].to_pylist(),
        table["error"].to_pylist(),
        strict=True,
    )
    for row, (sample_id, candidates, error) in enumerate(rows):
        mix = " ".join(sorted({candidate["class"] or "" for candidate in candidates or ()}))
        if error is not None:
            mix = f"{error['stage']}:{error['type']}"
        clips[mix].append(Clip(uniform(Purpose.EXAMPLES, sample_id), sample_id, part, row))
    return clips
