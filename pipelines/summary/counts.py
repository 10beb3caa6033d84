"""Count exactly how many samples of a dataset were kept, were rejected or failed, and why.

Above 100,000 samples, a run ends by storing these counts for each part in ``summaries/<dataset>``.
They are keyed by the versions of their tables, so outdated counts are never read, and only changed
parts are recounted.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

import duckdb

from nextscale.infra.schema import digest
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import scan
from nextscale.infra.sql.results import ERROR_REASON, is_loss, is_rejection
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.own_files import SUMMARIES
from nextscale.infra.tables.records import Part, TableRecord, load_record
from nextscale.pipelines.engine.tasks import parallel_map

MAX_EXACT_ROWS = 100_000
"""Datasets with more samples are large: commands read their stored counts and a subset."""
REASON = "if(starts_with(reason, 'balance:'), 'balance:', reason)"
"""SQL for the reason of a decision without its topic, of which there may be thousands."""
NOT_PACKED = "not packed"
"""The prefix of the funnel steps that count kept samples without a document or tokens."""
_VERSION = "2"  # Increase it whenever the same tables give other counts.
# The SQL that is summed up for each kind of table.
_TOTALS = {"frames": "if(error IS NULL, num_kept, 0)", "tokens": "if(error IS NULL, num_tokens, 0)"}


class Counts(NamedTuple):
    """What has happened to the samples of some parts."""

    decisions: list[tuple[str, str | None, int]]  # Each item is (status, reason, sample count).
    # The selected samples that get no tokens, as (funnel step, table number, sample count).
    lost: list[tuple[str, int, int]]
    totals: dict[str, int]  # The number of kept frames or of tokens in each table.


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


def count_rows(
    con: duckdb.DuckDBPyConnection, storage: Storage, outcomes: Sequence[TableRecord]
) -> Counts:
    """Count a dataset's decisions, its later losses, and its frames and tokens.

    ``outcomes`` has the table of decisions first, and then the later tables (see `outcome_tables`).
    """
    decisions = con.execute(
        f"SELECT status, {REASON}, count(*) FROM {scan(storage, outcomes[0])} "
        "GROUP BY ALL ORDER BY ALL"
    ).fetchall()
    step = f"if(status = 'kept', '{NOT_PACKED}', status || ' later') || ' ' || reason"
    lost = con.execute(
        f"SELECT {step} AS step, min(number), count(*) "
        f"FROM ({lost_sql(storage, outcomes)}) GROUP BY step ORDER BY step"
    ).fetchall()

    totals = {}
    for record in outcomes:
        column = _TOTALS.get(parse_table(record.table).kind)
        if column and record.parts:
            query = f"SELECT coalesce(sum({column}), 0) FROM {scan(storage, record)}"
            [(total,)] = con.execute(query).fetchall()
            totals[record.table] = total
    return Counts(decisions, lost, totals)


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


class CountedPart(NamedTuple):
    """A part of a dataset with its counts."""

    origin: str  # It is empty if the counts cover the whole dataset.
    outcomes: list[TableRecord]
    counts: Counts


def count_parts(
    storage: Storage, outcomes: Sequence[TableRecord], *, save: bool = False
) -> Iterator[CountedPart]:
    """Yield the funnel counts of each part of a dataset, reusing stored counts where possible.

    Args:
        storage: The workspace.
        outcomes: The dataset's decisions and later tables, from `outcome_tables`.
        save: Whether to store the newly computed counts for later calls.
    """
    # An origin names the source part from which rows derive, such as "photos/00003".
    tables_by_origin = split_by_origin(outcomes)
    if not all(tables[0].parts for tables in tables_by_origin.values()):
        # Some part has no decisions (the first table), because `workspace compact` has moved the
        # samples to other parts than in older tables. Count the whole dataset at once.
        tables_by_origin = {"": list(outcomes)}

    dataset = parse_table(outcomes[0].table).name
    path = f"{SUMMARIES}/{dataset}/_counts.json"
    cache = {}
    with suppress(FileNotFoundError):
        cache = storage.read_json(path)

    # The counts of an origin are cached under a hash of its parts in all tables.
    cache_keys = {
        origin: _version_of_parts(outcomes, tables) for origin, tables in tables_by_origin.items()
    }
    missing = {
        cache_key: tables_by_origin[origin]
        for origin, cache_key in cache_keys.items()
        if cache_key not in cache
    }
    counted = parallel_map(_count_in_task, ((storage, tables) for tables in missing.values()))
    cache |= dict(zip(missing, counted, strict=True))
    if save and missing:
        storage.write_json(path, {cache_key: cache[cache_key] for cache_key in cache_keys.values()})

    for origin, cache_key in cache_keys.items():
        yield CountedPart(origin, tables_by_origin[origin], Counts(*cache[cache_key]))


def version_of(tables: Sequence[TableRecord]) -> str:
    """Return a digest of the settings and the content of tables."""
    return _version_of_parts(tables, tables)


def _version_of_parts(tables: Sequence[TableRecord], selections: Sequence[TableRecord]) -> str:
    """Return a digest of the settings of tables, and of a selection of each table's parts."""
    # `settings` hashes the tables of all sources. The whole record caches it for all selections.
    versions = (
        f"{record.table} {record.settings} {selection.version}"
        for record, selection in zip(tables, selections, strict=True)
    )
    return digest(_VERSION, *versions)


def _count_in_task(storage: Storage, outcomes: Sequence[TableRecord]) -> Counts:
    """Run `count_rows` with a single-threaded connection, as one of many parallel tasks."""
    with databases.borrow(storage, threads=1) as con:
        return count_rows(con, storage, outcomes)
