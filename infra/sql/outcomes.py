"""The view `outcomes`: the final status of every sample, without the joins of `results`.

A run stores the outcomes of each source part in ``outcomes/<dataset>``. A part's fingerprint covers
the parts of all tables that it was joined from. The view only scans the stored parts whose
fingerprint still matches, and joins the tables for the others, so it always agrees with `results`.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from nextscale.infra.schema import digest
from nextscale.infra.sql.queries import literal, scan
from nextscale.infra.sql.results import FindTable, dataset_sql, joined_tables
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.moves import earlier_origins, moves_of, origin_prefixes
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import Part, TableRecord

VERSION = "1"  # Increase it whenever the same tables give other outcomes.


@dataclass(frozen=True, eq=False)
class OutcomePart:
    """The outcomes of the samples in one part of a dataset's decisions."""

    origin: str
    # The decisions, and then all tables that are joined with them. Each record only lists the parts
    # that may have these samples.
    tables: tuple[TableRecord, ...]

    @cached_property
    def fingerprint(self) -> str:
        return digest(VERSION, *(f"{record.table} {record.version}" for record in self.tables))

    def sql(self, storage: Storage) -> str:
        """Return the query that computes the rows, with the columns of `schema.OUTCOMES`."""
        return join_outcomes_sql(storage, self.tables)


def join_outcomes_sql(storage: Storage, tables: Sequence[TableRecord]) -> str:
    """Return the query for the outcomes of the decisions that come first in `joined_tables`."""
    return dataset_sql(storage, tables, only_outcomes=True)


def split_outcomes(tables: Sequence[TableRecord]) -> list[OutcomePart]:
    """Divide a dataset's `joined_tables` by the parts of its decisions."""
    decisions, *others = tables
    samples = [record for record in others if Tables.SAMPLES.includes(record.table)]
    indexes = [_PartIndex(record, samples) for record in others]
    parts = []
    for part in decisions.parts:
        own_decisions = replace(decisions, parts=(part,), metadata={}, inputs={})
        selections = (index.select(part.origin) for index in indexes)
        joined = (record for record in selections if record.parts)
        parts.append(OutcomePart(part.origin, (own_decisions, *joined)))
    return parts


class _PartIndex:
    """Finds the parts of a table that may have the samples of a source part."""

    def __init__(self, record: TableRecord, samples: Sequence[TableRecord]) -> None:
        # The lists of a source's files would make each task large.
        metadata = {name: value for name, value in record.metadata.items() if name == "columns"}
        self.record = replace(record, metadata=metadata, inputs={})
        # A table of another level may be older than the last moves of samples between parts.
        applied = {entry["id"] for entry in moves_of(record)}
        is_logged = record.key == "doc_id" or Tables.FRAMES.includes(record.table)
        self.moves = [e for e in moves_of(*samples) if is_logged and e["id"] not in applied]
        self.parts: dict[str, list[Part]] = defaultdict(list)
        for part in record.parts:
            for prefix in dict.fromkeys(origin_prefixes(part.origin) if part.origin else ("",)):
                self.parts[prefix].append(part)

    def select(self, origin: str) -> TableRecord:
        """Return the table's record with only these parts."""
        source_part, layout, source = origin_prefixes(origin)
        names = [source]  # After a compaction, the samples may be in any part of their source.
        if layout in self.parts:
            names = [source_part, *earlier_origins(self.moves, source_part)]
        parts = (part for name in dict.fromkeys([*names, ""]) for part in self.parts.get(name, ()))
        return replace(self.record, parts=tuple(parts))


def find_stored(stored: TableRecord | None, parts: Sequence[OutcomePart]) -> list[Part | None]:
    """Return the part of the table ``stored`` for each of the parts, or None if it is outdated."""
    by_fingerprint = {part.fingerprint: part for part in stored.parts} if stored else {}
    return [by_fingerprint.get(part.fingerprint) for part in parts]


def outcomes_sql(storage: Storage, tables: Mapping[str, TableRecord], find: FindTable) -> str:
    """Return the query of the view, or "" without decisions. See `results_sql` for arguments."""
    selects = []
    for decisions in tables.values():
        if not Tables.DECISIONS.includes(decisions.table):
            continue
        dataset = parse_table(decisions.table).name
        joined = joined_tables(decisions, tables, find, only_outcomes=True)
        if not joined:
            continue

        stored = tables.get(Tables.OUTCOMES.of(dataset))
        found = find_stored(stored, split_outcomes(joined))
        current = tuple(part for part in found if part is not None)
        outdated = tuple(part for part, old in zip(decisions.parts, found, strict=True) if not old)
        queries = []
        if stored and current:
            queries.append(scan(storage, replace(stored, parts=current)))
        if outdated:
            missing = (replace(decisions, parts=outdated), *joined[1:])
            queries.append(f"({join_outcomes_sql(storage, missing)})")
        selects += [f"SELECT {literal(dataset)} AS dataset, * FROM {rows}" for rows in queries]
    return "\nUNION ALL\n".join(selects)
