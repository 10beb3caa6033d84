"""The columns that rules may use, and the query that joins all tables of a dataset."""

import itertools
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Literal

import pyarrow as pa

from nextscale.infra.schema import (
    CONTENT_HASHES,
    ERROR,
    SAMPLES,
    SOURCE_TEXT_SCORES,
    SOURCE_TEXTS,
    column,
    unit_and_meaning,
)
from nextscale.infra.sql.queries import quote, scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import parse_table
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.media_columns import is_transient
from nextscale.operators.operator import Operator
from nextscale.pipelines.decisions.values import columns_of
from nextscale.pipelines.sources.parts import DatasetPart

SAMPLE_COLUMNS = ("sample_id", "source", "key", "table_row", "caption", "metadata")
EMBEDDING = "embedding"  # This column is large, and DuckDB cannot read its type from Arrow.
NOT_FOR_RULES = (
    "sample_id",
    "error",
    CONTENT_HASHES.name,
    SOURCE_TEXT_SCORES,
    EMBEDDING,
    "embeddings",
)
GROUP_COUNTS = ("group_size", "group_captions")
CONTENT_SQL = "content_hashes[1].content_hash || coalesce(' ' || content_hashes[1].start_s, '')"
"""SQL for what a sample shows, whatever its name. Clips of one video differ by their start."""
SAMPLE_ID = column("sample_id", pa.string(), "", "the sample")


@dataclass(frozen=True)
class ScoredPart:
    """A part of a dataset and the tables whose columns rules may use."""

    place: DatasetPart  # The part's position in its source and in the dataset.
    groups: tuple[TableRecord, ...]  # The score tables, which are partitioned like the source.
    duplicates: tuple[TableRecord, ...] = ()  # These tables are partitioned like the dataset.
    captions: TableRecord | None = None  # If this is set, only captioned samples are included.
    kept: TableRecord | None = None  # If this is set, only samples that it keeps are included.

    @property
    def num_rows(self) -> int:
        """The number of samples in the part, including any that a join leaves out."""
        return self.place.samples.parts[self.place.part].num_rows

    @property
    def tables(self) -> tuple[TableRecord, ...]:
        """The records of all tables that are joined for this part."""
        optional = filter(None, (self.captions, self.kept))
        return (self.place.samples, *self.groups, *self.duplicates, *optional)

    @property
    def versions(self) -> list[str]:
        """The content digests of this part in all its tables, except for the duplicate tables."""
        # Samples and scores number their parts within the source (`place.part`). The other tables
        # number them within the whole dataset (`place.index`).
        indices = [(record, self.place.part) for record in (self.place.samples, *self.groups)]
        indices += [(record, self.place.index) for record in (self.captions, self.kept) if record]
        return [record.parts[index].version or record.fingerprint for record, index in indices]


def has_override_sql(
    storage: Storage, parts: Sequence[ScoredPart], value: Literal["keep", "drop"]
) -> str:
    """Return SQL for whether the sample ``sample_id`` of some parts has this ``override``."""
    places = (part.place for part in parts if part.place.samples.row_filter.amended_for)
    paths = [place.samples.path(place.part) for place in places]
    if not paths:
        return "false"
    rows = scan_files(storage, paths, by_name=True)  # Only some sources may have downloads.
    return f"(sample_id IN (SELECT sample_id FROM {rows} WHERE override = '{value}'))"


def with_content_hashes(schema: pa.Schema) -> pa.Schema:
    """Return the schema of a score table that also stores what its samples contain."""
    return schema.insert(schema.get_field_index("error"), CONTENT_HASHES)


def score_schema(operators: Sequence[Operator], stored: Sequence[pa.Schema] = ()) -> pa.Schema:
    """Return the schema of a score table, without the columns that ``stored`` tables have."""
    stored_names = {name for schema in stored for name in schema.names}
    scores = []
    for operator in operators:
        for field in operator.writes:
            # Transient columns, such as decoded images, only pass between operators.
            if not is_transient(field.name) and field.name not in stored_names:
                scores.append(field)
    return pa.schema([SAMPLE_ID, *scores, ERROR])


def describe_columns(schema: pa.Schema) -> list[list[str]]:
    """Return the name, type, unit and meaning of each score, to store in the table's record.

    Reports read them from the record, because the recipe may have other operators by then.
    """
    scores = list(schema)[1:-1]  # The first column is `sample_id`, and the last is `error`.
    return [[field.name, str(field.type), *unit_and_meaning(field)] for field in scores]


def rule_columns(*groups: pa.Schema) -> pa.Schema:
    """Return the columns that rules may use, with their types."""
    fields = [SAMPLES.field(name) for name in SAMPLE_COLUMNS]
    fields += [field for group in groups for field in group if field.name not in NOT_FOR_RULES]
    return pa.schema([field.remove_metadata() for field in fields])


def is_for_rules(columns: Iterable[str]) -> bool:
    """Return whether the table of a score group has a column that rules may use."""
    return not set(columns) <= set(NOT_FOR_RULES)


def duplicate_columns(kinds: Sequence[str]) -> list[pa.Field]:
    """Return the columns that rules may use for these kinds of duplicates."""
    groups = [pa.field(f"{kind}_group", pa.string()) for kind in kinds]
    counts = [pa.field(f"{kind}_{name}", pa.int64()) for kind in kinds for name in GROUP_COUNTS]
    flags = [pa.field(f"{kind}_duplicate", pa.bool_()) for kind in kinds]
    return groups + flags + counts


def duplicates_in(record: TableRecord, expressions: Iterable[str]) -> list[str]:
    """Return the stored columns of a duplicate table that validated SQL expressions read.

    For example, a rule's ``exact_duplicate`` reads ``representative`` in the table ``exact``.
    """
    used_names: set[str] = set()
    for expression in expressions:
        used_names |= columns_of(expression)

    stored_names = {"group": "group", "duplicate": "representative"}
    stored_names |= {name: name for name in GROUP_COUNTS}
    kind = parse_table(record.table).group
    return [stored for suffix, stored in stored_names.items() if f"{kind}_{suffix}" in used_names]


def select_duplicates(record: TableRecord, alias: str) -> dict[str, str]:
    """Return SQL for each column that rules get from a table of duplicates with this alias."""
    values = {"group": f'{alias}."group"', "duplicate": f"NOT {alias}.representative"}
    values |= {count: f"{alias}.{count}" for count in GROUP_COUNTS}
    return {f"{parse_table(record.table).group}_{name}": value for name, value in values.items()}


def scores_sql(storage: Storage, parts: tuple[ScoredPart, ...]) -> str:
    """Return a query for the samples of these parts, with all columns and the first ``error``."""
    by_source = itertools.groupby(parts, key=lambda part: part.place.source.name)
    return "\nUNION ALL BY NAME\n".join(
        _join_tables_sql(storage, list(group)) for _, group in by_source
    )


def scores_and_topic_sql(storage: Storage, parts: tuple[ScoredPart, ...]) -> str:
    """Return the query of `scores_sql`, with nulls for the missing columns of resampling."""
    contents = "STRUCT(content_hash VARCHAR, start_s DOUBLE, end_s DOUBLE)[]"
    nulls = f"NULL AS topic, NULL AS subtopic, NULL::{contents} AS {CONTENT_HASHES.name}"
    return f"{scores_sql(storage, parts)}\nUNION ALL BY NAME\nSELECT {nulls} WHERE false"


def _join_tables_sql(storage: Storage, parts: list[ScoredPart]) -> str:
    """Return a query that joins samples, scores, duplicates and captions of one source."""
    source_indices = [part.place.part for part in parts]
    dataset_indices = [part.place.index for part in parts]
    first = parts[0]
    columns = [f"s.{name}" for name in (*SAMPLE_COLUMNS, SOURCE_TEXTS)]
    errors = ["s.error"]
    tables = f"{_scan_sql(storage, first.place.samples, source_indices)} AS s"

    # Each group of scoring operators has its own table.
    for number, record in enumerate(first.groups):
        name = f"g{number}"
        tables += (
            f" LEFT JOIN {_scan_sql(storage, record, source_indices)} AS {name} USING (sample_id)"
        )
        columns.append(f"{name}.* EXCLUDE (sample_id, error)")
        errors.append(f"{name}.error")

    for number, record in enumerate(first.duplicates):
        name = f"d{number}"
        tables += (
            f" LEFT JOIN {_scan_sql(storage, record, dataset_indices)} AS {name} USING (sample_id)"
        )
        values = select_duplicates(record, name)
        columns += [f"{value} AS {quote(alias)}" for alias, value in values.items()]

    if first.captions is not None:
        tables += (
            f" JOIN {_scan_sql(storage, first.captions, dataset_indices)} AS c USING (sample_id)"
        )
        columns.append("c.* EXCLUDE (sample_id, error)")
        errors.append("c.error")
    # If earlier decisions are given, only the samples that they have kept remain.
    if first.kept is not None:
        kept = f"FROM {_scan_sql(storage, first.kept, dataset_indices)} WHERE status = 'kept'"
        tables += f" SEMI JOIN ({kept}) AS k USING (sample_id)"
    return f"SELECT {', '.join(columns)}, coalesce({', '.join(errors)}) AS error FROM {tables}"


def _scan_sql(storage: Storage, record: TableRecord, parts: Iterable[int]) -> str:
    """Return the SQL table function that reads the given parts of a table."""
    return scan_files(storage, map(record.path, parts))
