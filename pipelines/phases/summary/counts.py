"""The exact counts of a funnel. Those of a large dataset are stored for each of its parts."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

import duckdb

from nextscale.infra.schema import digest
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import literal, scan
from nextscale.infra.sql.results import is_rejection
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.own_files import SUMMARIES
from nextscale.infra.tables.records import Part, TableRecord, load_record
from nextscale.pipelines.engine.tasks import parallel_map

MAX_EXACT_ROWS = 100_000
"""Datasets with more samples are large: commands read their stored counts and a subset."""
REASON = "if(starts_with(reason, 'balance:'), 'balance:', reason)"
"""SQL for the reason of a decision without its topic, of which there may be thousands."""
_TOTALS = {"frames": "num_kept", "tokens": "if(error IS NULL, num_tokens, 0)"}


class Counts(NamedTuple):
    """What has happened to the samples of some parts."""

    ends: list[tuple[str, str | None, int]]  # status and reason of the decisions, samples
    lost: list[tuple[str, int, int]]  # step, `number` of `lost_sql`, selected samples
    totals: dict[str, int]  # kept frames or positions, by table


def outcome_tables(storage: Storage, dataset: str) -> list[TableRecord]:
    """Return the decisions of a dataset, and its later tables up to the tokens, in order."""
    kinds = (Tables.DECISIONS, Tables.CAPTIONS, Tables.CAPTION_DECISIONS, Tables.DOCUMENTS)
    decisions, *later = (load_record(storage, kind.of(dataset)) for kind in kinds)
    tables = (decisions, *frames_of(storage, dataset), *later, *tokens_of(storage, dataset))
    return [record for record in tables if record is not None]


def frames_of(storage: Storage, dataset: str) -> list[TableRecord]:
    """Return the tables ``frames/<dataset>-<level>``, the lowest level first."""
    return _by_level(storage, Tables.FRAMES, dataset)


def tokens_of(storage: Storage, dataset: str) -> list[TableRecord]:
    """Return the tables ``tokens/<dataset>-<level>`` without noise variants."""
    return _by_level(storage, Tables.TOKENS, dataset)


def _by_level(storage: Storage, kind: Tables, dataset: str) -> list[TableRecord]:
    names = [name.rpartition("-") for name in storage.names(kind)]
    levels = [int(level) for name, _, level in names if name == dataset and level.isdigit()]
    tables = (load_record(storage, kind.of(f"{dataset}-{level}")) for level in sorted(levels))
    return [record for record in tables if record is not None]


def is_large(record: TableRecord) -> bool:
    return record.num_rows > MAX_EXACT_ROWS


def lost_sql(storage: Storage, outcomes: Sequence[TableRecord]) -> str:
    """Return the query for samples that the decisions select, but that are not kept.

    Its columns are sample_id, status, reason, and the ``place`` and the ``number`` of the first
    table that has lost the sample. Unlike the view `results`, it does not join complete tables.
    """
    kinds = ("frames", "captions", "caption_decisions", "documents", "tokens")
    frames, captions, judged, documents, tokens = (
        [record for record in outcomes if Tables(kind).includes(record.table)] for kind in kinds
    )
    # Documents contain the errors of frames and captions. If captions were judged, the failed ones
    # do not become documents. Tokens may be those of other documents, such as of another level.
    tables = [
        *([] if documents else frames),
        *(captions if judged or not documents else []),
        *judged,
        *documents,
        *(r for r in tokens if not any(map(r.has_other_settings, documents))),
    ]
    selects = [
        "SELECT '' AS sample_id, '' AS status, '' AS reason, '' AS place, 0 AS number WHERE false"
    ]
    for index, record in enumerate(tables):
        place = literal(record.table if Tables.TOKENS.includes(record.table) else "later")
        if record in judged and record.parts:
            values, is_lost = "sample_id, status, reason", "status = 'rejected'"
        elif record.num_failed:
            id_ = "unnest(sample_ids)" if record.key == "doc_id" else "sample_id"
            status = f"if({is_rejection('error')}, 'rejected', 'failed')"
            values, is_lost = f"{id_}, {status}, error.stage || ':' || error.type", "error NOTNULL"
        else:
            continue
        selects.append(
            f"SELECT {values}, {place}, {index} FROM {scan(storage, record)} WHERE {is_lost}"
        )
    if len(selects) == 1:
        return selects[0]
    return (
        f"SELECT DISTINCT ON (sample_id) * FROM ({' UNION ALL '.join(selects)}) "
        f"SEMI JOIN (FROM {scan(storage, outcomes[0])} WHERE status = 'kept') USING (sample_id) "
        "ORDER BY number"
    )


def count_rows(
    con: duckdb.DuckDBPyConnection, storage: Storage, outcomes: Sequence[TableRecord]
) -> Counts:
    """Count all rows of these `outcome_tables`."""
    ends = con.execute(
        f"SELECT status, {REASON}, count(*) FROM {scan(storage, outcomes[0])} "
        "GROUP BY ALL ORDER BY ALL"
    ).fetchall()
    lost = con.execute(
        "SELECT concat_ws(' ', status, place, reason) AS step, min(number), count(*) "
        f"FROM ({lost_sql(storage, outcomes)}) GROUP BY step ORDER BY step"
    ).fetchall()
    totals = {}
    for record in outcomes:
        if (column := _TOTALS.get(parse_table(record.table).kind)) and record.parts:
            query = f"SELECT coalesce(sum({column}), 0) FROM {scan(storage, record)}"
            [(totals[record.table],)] = con.execute(query).fetchall()
    return Counts(ends, lost, totals)


def split_by_origin(tables: Sequence[TableRecord]) -> dict[str, list[TableRecord]]:
    """Return all tables for each part of a source, with only the files that come from it."""
    parts: dict[str, list[list[Part]]] = {}
    for number, record in enumerate(tables):
        for part in record.parts:
            origin = "/".join(part.origin.split("/")[:2])  # without its slice
            parts.setdefault(origin, [[] for _ in tables])[number].append(part)
    return {
        origin: [replace(r, parts=tuple(p), metadata={}) for r, p in zip(tables, own, strict=True)]
        for origin, own in parts.items()
    }


class CountedPart(NamedTuple):
    """A part of a dataset with its counts."""

    origin: str  # "" for the whole dataset
    outcomes: list[TableRecord]
    counts: Counts


def count_parts(
    storage: Storage, outcomes: Sequence[TableRecord], saves: bool = False
) -> Iterator[CountedPart]:
    """Yield the counts of each part. Tasks count those that were not saved in this version."""
    parts = split_by_origin(outcomes)
    if not all(tables[0].parts for tables in parts.values()):
        # After `workspace compact`, older tables have the same samples in other parts.
        parts = {"": list(outcomes)}
    path, stored = f"{SUMMARIES}/{parse_table(outcomes[0].table).name}/_counts.json", {}
    with suppress(FileNotFoundError):
        stored = storage.read_json(path)
    versions = {origin: version_of(tables) for origin, tables in parts.items()}
    missing = {version: parts[o] for o, version in versions.items() if version not in stored}
    counted = parallel_map(_count_in_task, ((storage, tables) for tables in missing.values()))
    stored |= dict(zip(missing, counted, strict=True))
    if saves and missing:
        storage.write_json(path, {version: stored[version] for version in versions.values()})
    for origin, version in versions.items():
        yield CountedPart(origin, parts[origin], Counts(*stored[version]))


def version_of(tables: Sequence[TableRecord]) -> str:
    """Return a digest of the settings and the content of tables."""
    return digest(*(f"{r.table} {r.settings} {r.version}" for r in tables))


def _count_in_task(storage: Storage, outcomes: Sequence[TableRecord]) -> Counts:
    with catalog.connect(storage, threads=1, views=False) as con:
        return count_rows(con, storage, outcomes)
