"""A log of the parts between which samples have moved, so that their results can follow them.

A sample keeps its id when its table is renamed or divided differently, but it may then belong to
another part. Each update of a source with such samples appends an entry to the log in its record.
Later tables copy the logs of their inputs, which shows the moves that they have already followed.
They look for reusable rows in the logged parts. Any code that stores something by part must allow
for such moves.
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
    """Merge the tables' logs of samples that have moved from one part (partition) to another.

    Each entry describes one update of a source. The entries of a source are ordered oldest first.
    """
    entries_by_id = {}
    for record in records:
        for entry in record.metadata.get("moves", ()):
            entries_by_id[entry["id"]] = entry
    return list(entries_by_id.values())


def with_moves(record: TableRecord, log: list[Moves]) -> TableRecord:
    """Return the record with a log of moved samples in its metadata, unless the log is empty."""
    return replace(record, metadata=record.metadata | {"moves": log}) if log else record


def add_moves(
    record: TableRecord, previous: TableRecord, origins: Iterable[tuple[str, str]]
) -> TableRecord:
    """Log which parts (partitions) have received rows from other parts, and return the new record.

    The log of ``previous`` is copied to ``record``. It gets a new entry if any row has moved.

    Args:
        record: The new version of a source's table.
        previous: The version that it replaces.
        origins: The names ``(new_part, old_part)`` for the rows that are in both versions.
    """
    log = moves_of(previous)
    old_parts_by_new: dict[str, list[str]] = {}
    for new_part, old_part in sorted(origins):
        if new_part != old_part:
            old_parts_by_new.setdefault(new_part, []).append(old_part)
    if old_parts_by_new:
        # If a move is undone and repeated, the table has the same fingerprint again. Hashing the
        # previous entry's id with it keeps the new id unique.
        last_id = log[-1]["id"] if log else ""
        log.append({"id": digest(last_id, record.fingerprint), "origins": old_parts_by_new})
    return with_moves(record, log[-MAX_ENTRIES:])


def earlier_origins(log: Sequence[Moves], origin: str) -> list[str]:
    """Return the names of the other parts from which rows may have moved into the part ``origin``.

    Each entry of the ``log`` maps a part to the parts from which it received rows in one update.
    The log is followed backwards, so that rows that moved several times are found too.
    """
    origins = {origin}
    for entry in reversed(log):
        for new_origin in list(origins):
            origins.update(entry["origins"].get(new_origin, ()))
    return sorted(origins - {origin})


def origin_prefixes(origin: str) -> tuple[str, str, str]:
    """Return the prefixes of a part's origin that name its source part, layout and source.

    For ``photos/c1-00003/1of4``, they are ``photos/c1-00003``, ``photos/c1-`` and ``photos``. The
    layout counts how often `nextscale workspace compact` has divided the source into new parts.
    """
    source, _, rest = origin.partition("/")
    part = rest.partition("/")[0]
    layout = part.rpartition("-")[0]
    return f"{source}/{part}", f"{source}/{layout}-", source
