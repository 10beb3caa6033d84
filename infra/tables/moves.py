"""A log of the parts between which samples have moved, so that their results can follow them.

A sample keeps its id when its table is renamed or divided differently, but it may then belong to
another part. Each update of a source with such samples appends an entry to the log in its record.
Later tables copy the logs of their inputs, which shows the moves that they have already followed.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import TypedDict

from nextscale.infra.schema import digest
from nextscale.infra.tables.records import TableRecord

MAX_ENTRIES = 32  # A table that has missed more updates of a source recomputes the moved rows.


class Moves(TypedDict):
    """The moves of one update of a source."""

    id: str
    origins: dict[str, list[str]]  # For each part, these are the parts that its new rows were in.


def moves_of(*records: TableRecord) -> list[Moves]:
    """Return the log entries of these tables, with the oldest of each source first."""
    entries = (entry for record in records for entry in record.metadata.get("moves", ()))
    return list({entry["id"]: entry for entry in entries}.values())


def with_moves(record: TableRecord, log: list[Moves]) -> TableRecord:
    """Return the record with this log."""
    return replace(record, metadata=record.metadata | {"moves": log}) if log else record


def add_moves(
    record: TableRecord, previous: TableRecord, origins: Iterable[tuple[str, str]]
) -> TableRecord:
    """Return a new version with its log, given the new and the old origin of the rows."""
    log = moves_of(previous)
    moved: dict[str, list[str]] = {}
    for new, old in sorted(origins):
        if new != old:
            moved.setdefault(new, []).append(old)
    if moved:
        # The ids form a chain, because the same move may be undone and repeated.
        last_id = log[-1]["id"] if log else ""
        log.append({"id": digest(last_id, record.fingerprint), "origins": moved})
    return with_moves(record, log[-MAX_ENTRIES:])


def earlier_origins(log: Sequence[Moves], origin: str) -> list[str]:
    """Return the other parts that may have contained the rows of a part before these moves."""
    origins = {origin}
    for entry in reversed(log):
        origins |= {old for new in origins for old in entry["origins"].get(new, ())}
    return sorted(origins - {origin})
