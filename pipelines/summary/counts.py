"""Count exactly how many samples of a dataset were kept, were rejected or failed, and why.

A run ends by storing the table ``outcomes/<dataset>`` (see `infra.sql.outcomes`), whose record has
the counts of each part. Only the parts whose tables have changed are joined and counted again.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from nextscale.infra.schema import digest
from nextscale.infra.sql import databases
from nextscale.infra.sql.outcomes import OutcomePart, find_stored, split_outcomes
from nextscale.infra.sql.queries import scan, scan_files
from nextscale.infra.sql.results import ERROR_REASON, is_loss, is_rejection, joined_tables
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.decision_schemas import OUTCOMES
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import Part, TableRecord, load_record, save_record
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.engine.whole_table import WholeTable

MAX_EXACT_ROWS = 100_000
"""Datasets with more samples are large: commands read their counts and a subset."""
REASON = "if(starts_with(reason, 'balance:'), 'balance:', reason)"
"""SQL for the reason of a decision without its topic, of which there may be thousands."""
END_REASON = f"if(status = 'kept', no_tokens, {REASON})"
"""SQL for the `End.reason` of a row of the outcomes."""
NOT_PACKED = "not packed"
"""The prefix of the funnel steps that count kept samples without a document or tokens."""
# The SQL that is summed up for each kind of table.
_TOTALS = {"frames": "if(error IS NULL, num_kept, 0)", "tokens": "if(error IS NULL, num_tokens, 0)"}


class End(NamedTuple):
    """The samples of a part that have the same outcome."""

    ended_in: str | None  # See `schema.OUTCOMES`.
    status: str
    reason: str | None  # For a kept sample, it is why it gets no tokens.
    num_samples: int


class CountedPart(NamedTuple):
    """A part of a dataset with its counts."""

    origin: str
    rows: str  # An SQL query for its outcomes.
    ends: list[End]


class Counts(NamedTuple):
    """What has happened to the samples of a dataset."""

    parts: list[CountedPart]
    totals: dict[str, Counter[str]]  # The kept frames or the tokens of each table, by source.


def outcome_tables(storage: Storage, dataset: str) -> list[TableRecord]:
    """Return the decisions of a dataset, and its later tables up to the tokens, in order."""
    tables = [
        load_record(storage, Tables.DECISIONS.of(dataset)),
        *frames_of(storage, dataset),
        load_record(storage, Tables.CAPTIONS.of(dataset)),
        load_record(storage, Tables.CAPTION_DECISIONS.of(dataset)),
        load_record(storage, Tables.DOCUMENTS.of(dataset)),
        *tokens_of(storage, dataset),
    ]
    return [record for record in tables if record is not None]


def frames_of(storage: Storage, dataset: str) -> list[TableRecord]:
    """Return the tables ``frames/<dataset>-<level>``, the lowest level first."""
    return _by_level(storage, Tables.FRAMES, dataset)


def tokens_of(storage: Storage, dataset: str) -> list[TableRecord]:
    """Return the tables ``tokens/<dataset>-<level>`` without noise variants."""
    return _by_level(storage, Tables.TOKENS, dataset)


def _by_level(storage: Storage, kind: Tables, dataset: str) -> list[TableRecord]:
    """Return the complete tables named ``<kind>/<dataset>-<level>``, in order of their levels."""
    names = [name.rpartition("-") for name in storage.names(kind)]
    levels = [int(level) for name, _, level in names if name == dataset and level.isdigit()]
    tables = (load_record(storage, kind.of(f"{dataset}-{level}")) for level in sorted(levels))
    return [record for record in tables if record is not None]


def is_large(record: TableRecord) -> bool:
    """Return whether a table is so large that reports use stored counts and a random subset."""
    return record.num_rows > MAX_EXACT_ROWS


def lost_sql(storage: Storage, outcomes: Sequence[TableRecord]) -> str:
    """Return SQL for the samples that were selected, but get no tokens because of a later phase.

    Unlike the view `results`, the query does not join complete tables.

    Args:
        storage: The workspace.
        outcomes: The dataset's decisions and later tables, from `outcome_tables`.

    Returns:
        SQL with the columns sample_id, status, reason and number, which is the position in the data
        flow of the table with the reason. The status is "kept" if only packs lose the sample.
    """
    # This empty query names the columns.
    selects = ["SELECT '' AS sample_id, '' AS status, '' AS reason, 0 AS number WHERE false"]
    for index, record in enumerate(_tables_with_losses(outcomes)):
        if Tables.CAPTION_DECISIONS.includes(record.table) and record.parts:
            values = "sample_id, status, reason"
            is_lost = "status = 'rejected'"
        elif record.num_failed:
            id_column = "unnest(sample_ids)" if record.key == "doc_id" else "sample_id"
            is_removed = "false" if Tables.TOKENS.includes(record.table) else is_loss("error")
            status = f"if({is_removed}, if({is_rejection('error')}, 'rejected', 'failed'), 'kept')"
            values = f"{id_column}, {status}, {ERROR_REASON}"
            is_lost = "error IS NOT NULL"
        else:
            continue
        selects.append(f"SELECT {values}, {index} FROM {scan(storage, record)} WHERE {is_lost}")

    # Return the first loss of each selected sample, or the empty query if no table has losses.
    if len(selects) == 1:
        return selects[0]
    return (
        f"SELECT DISTINCT ON (sample_id) * FROM ({' UNION ALL '.join(selects)}) "
        f"SEMI JOIN (FROM {scan(storage, outcomes[0])} WHERE status = 'kept') USING (sample_id) "
        "ORDER BY status = 'kept', number"
    )


def _tables_with_losses(outcomes: Sequence[TableRecord]) -> list[TableRecord]:
    """Return the tables to search for samples that were lost after the decisions, in order."""

    def tables_of(kind: Tables) -> list[TableRecord]:
        return [record for record in outcomes if kind.includes(record.table)]

    caption_decisions = tables_of(Tables.CAPTION_DECISIONS)
    documents = tables_of(Tables.DOCUMENTS)

    # Documents inherit the errors of frames and captions, so these two tables can be skipped. With
    # caption rules, a failed caption does not become a document, so captions are searched too.
    tables = []
    if not documents:
        tables += tables_of(Tables.FRAMES)
    if caption_decisions or not documents:
        tables += tables_of(Tables.CAPTIONS)
    tables += caption_decisions
    tables += documents

    # Skip token tables that come from other documents, for example with another image size.
    for tokens in tables_of(Tables.TOKENS):
        if not any(tokens.has_other_settings(record) for record in documents):
            tables.append(tokens)
    return tables


def source_of(origin: str) -> str:
    """Return the name of the source in a part's origin, such as ``photos/00003``."""
    return origin.partition("/")[0]


def split_by_origin(tables: Sequence[TableRecord]) -> dict[str, list[TableRecord]]:
    """Split tables by the source part from which their rows derive, such as ``photos/00003``.

    Each origin maps to one record per table, which lists only the files from this origin.
    """
    parts_by_origin: dict[str, list[list[Part]]] = {}
    for number, record in enumerate(tables):
        for part in record.parts:
            origin = "/".join(part.origin.split("/")[:2])  # Keep only <source>/<part number>.
            parts_per_table = parts_by_origin.setdefault(origin, [[] for _ in tables])
            parts_per_table[number].append(part)

    tables_by_origin = {}
    for origin, parts_per_table in parts_by_origin.items():
        tables_by_origin[origin] = [
            replace(record, parts=tuple(parts), metadata={})
            for record, parts in zip(tables, parts_per_table, strict=True)
        ]
    return tables_by_origin


def count_outcomes(storage: Storage, dataset: str, *, save: bool = False) -> Counts:
    """Count the outcomes of a dataset. ``save`` also stores the parts that were outdated."""
    table = Tables.OUTCOMES.of(dataset)
    stored = load_record(storage, table)
    later = outcome_tables(storage, dataset)
    joined = _list_joined(storage, dataset, later)
    parts = split_outcomes(joined) if joined else []

    files = dict(zip(parts, find_stored(stored, parts), strict=True))
    known_ends = stored.metadata["ends"] if stored else {}
    ends = {part: known_ends[part.fingerprint] for part in parts if files[part]}
    outdated = [part for part in parts if not files[part]]
    writer = WholeTable(storage, table, "", OUTCOMES, "sample_id") if save and outdated else None
    tasks = (
        (storage, part, writer and writer.for_part(part.origin, part.fingerprint))
        for part in outdated
    )
    for part, result in zip(outdated, parallel_map(_join_part, tasks), strict=True):
        files[part], ends[part] = result
        if sum(end[-1] for end in ends[part]) != part.tables[0].num_rows:
            # Another recipe has moved samples to other parts since these decisions.
            whole = OutcomePart(part.origin, (part.tables[0], *joined[1:]))
            files[part], ends[part] = _join_part(storage, whole, None)
    sums = _sum_parts(storage, later, stored.metadata["sums"] if stored else {})

    if save:
        metadata = {"ends": {part.fingerprint: ends[part] for part in parts}, "sums": sums}
        written = tuple(filter(None, files.values()))
        fingerprint = digest(*(file.fingerprint for file in written))
        save_record(storage, TableRecord(table, fingerprint, "", "sample_id", written, metadata))

    counted = []
    for part, file in files.items():
        rows = (
            f"FROM {scan_files(storage, [f'{table}/{file.file}'])}" if file else part.sql(storage)
        )
        counted.append(CountedPart(part.origin, rows, list(map(End._make, ends[part]))))
    totals: dict[str, Counter[str]] = defaultdict(Counter)
    for record in later:
        if record.table in sums:
            for origin, [source_part] in split_by_origin([record]).items():
                key = digest(origin, source_part.version)
                totals[record.table][source_of(origin)] += sums[record.table][key]
    return Counts(counted, totals)


def _list_joined(storage: Storage, dataset: str, later: Sequence[TableRecord]) -> list[TableRecord]:
    """Return the `joined_tables` of a dataset's outcomes, given its `outcome_tables`."""
    tables = {record.table: record for record in later if record.parts}
    decisions = tables.get(Tables.DECISIONS.of(dataset))
    find = partial(load_record, storage)
    return joined_tables(decisions, tables, find, only_outcomes=True) if decisions else []


def _join_part(
    storage: Storage, part: OutcomePart, writer: WholeTable | None
) -> tuple[Part | None, list[list[Any]]]:
    """Compute a part's outcomes, and return its file if there is a ``writer``, and its `End`s."""
    with databases.borrow(storage, threads=1) as con:
        rows = con.sql(part.sql(storage)).to_arrow_table()
        con.register("joined", rows)
        ends = con.execute(
            f"SELECT ended_in, status, {END_REASON}, count(*) FROM joined GROUP BY ALL ORDER BY ALL"
        ).fetchall()
    file = writer.write(part.origin, lambda: rows) if writer else None
    return file, list(map(list, ends))


def _sum_parts(
    storage: Storage, tables: Sequence[TableRecord], known: Mapping[str, Mapping[str, int]]
) -> dict[str, dict[str, int]]:
    """Return the frames or tokens of each table, by a digest of each source part's files.

    The sums in ``known``, which is an earlier result, are not computed again.
    """
    sums: dict[str, dict[str, int]] = {}
    for record in tables:
        if parse_table(record.table).kind not in _TOTALS:
            continue
        parts = {
            digest(origin, part.version): part
            for origin, [part] in split_by_origin([record]).items()
        }
        earlier = known.get(record.table, {})
        missing = [key for key in parts if key not in earlier]
        added = parallel_map(_sum_part, ((storage, parts[key]) for key in missing))
        found = {**earlier, **dict(zip(missing, added, strict=True))}
        sums[record.table] = {key: found[key] for key in parts}
    return sums


def _sum_part(storage: Storage, record: TableRecord) -> int:
    column = _TOTALS[parse_table(record.table).kind]
    with databases.borrow(storage, threads=1) as con:
        [(total,)] = con.execute(
            f"SELECT coalesce(sum({column}), 0) FROM {scan(storage, record)}"
        ).fetchall()
    return int(total)


def version_of(tables: Sequence[TableRecord]) -> str:
    """Return a digest of the settings and the content of tables."""
    return digest(*(f"{record.table} {record.settings} {record.version}" for record in tables))
