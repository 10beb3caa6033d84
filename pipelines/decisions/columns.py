"""The columns that rules may use, and the query that joins all tables of a dataset."""

import itertools
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache

import pyarrow as pa

from nextscale.infra.schema import ERROR, SAMPLES, column, unit_and_meaning
from nextscale.infra.sql.queries import literal, quote
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import parse_table
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.operator import Operator
from nextscale.pipelines.decisions.values import parse, walk
from nextscale.pipelines.engine.phase_spec import is_transient
from nextscale.pipelines.sources.parts import DatasetPart

SAMPLE_COLUMNS = ("sample_id", "source", "key", "table_row", "caption", "metadata")
EMBEDDING = "embedding"  # large, and of a type that DuckDB cannot read from Arrow
NOT_FOR_RULES = ("sample_id", "error", EMBEDDING, "embeddings")
GROUP_COUNTS = ("group_size", "group_captions")
SAMPLE_ID = column("sample_id", pa.string(), "", "the sample")


@dataclass(frozen=True)
class ScoredPart:
    """A part of a dataset and the tables whose columns rules may use."""

    place: DatasetPart
    groups: tuple[TableRecord, ...]  # score groups, which have the parts of the source
    duplicates: tuple[TableRecord, ...] = ()  # have the parts of the dataset
    captions: TableRecord | None = None  # if given, only captioned samples are included
    kept: TableRecord | None = None  # if given, only samples that these decisions keep

    @property
    def tables(self) -> tuple[TableRecord, ...]:
        optional = filter(None, (self.captions, self.kept))
        return (self.place.samples, *self.groups, *self.duplicates, *optional)

    @property
    def versions(self) -> list[str]:
        """The versions of this part in all its tables, except for the duplicates."""
        numbers = [(record, self.place.part) for record in (self.place.samples, *self.groups)]
        numbers += [(record, self.place.index) for record in (self.captions, self.kept) if record]
        return [record.parts[n].version or record.fingerprint for record, n in numbers]


def score_schema(operators: Sequence[Operator], stored: Sequence[pa.Schema] = ()) -> pa.Schema:
    """Return the columns that a score group stores: those that ``stored`` does not contain."""
    known = {name for schema in stored for name in schema.names}
    written = [f for operator in operators for f in operator.writes if not is_transient(f.name)]
    return pa.schema([SAMPLE_ID, *(f for f in written if f.name not in known), ERROR])


def describe_columns(schema: pa.Schema) -> list[list[str]]:
    """Return name, type, unit and meaning of a group's scores, which its record contains.

    Reports need them, because their recipe may have other operators by now.
    """
    return [[f.name, str(f.type), *unit_and_meaning(f)] for f in list(schema)[1:-1]]


def rule_columns(*groups: pa.Schema) -> pa.Schema:
    """Return the columns that rules may use, with their types."""
    fields = [SAMPLES.field(name) for name in SAMPLE_COLUMNS]
    fields += [f for group in groups for f in group if f.name not in NOT_FOR_RULES]
    return pa.schema([field.remove_metadata() for field in fields])


def is_for_rules(columns: Iterable[str]) -> bool:
    """Return whether the table of a score group has a column that rules may use."""
    return not set(columns) <= set(NOT_FOR_RULES)


def duplicate_columns(kinds: Sequence[str]) -> list[pa.Field]:
    """Return the columns that rules may use for these kinds of duplicates."""
    groups = [pa.field(f"{kind}_group", pa.string()) for kind in kinds]
    counts = [pa.field(f"{kind}_{name}", pa.int64()) for kind in kinds for name in GROUP_COUNTS]
    return groups + [pa.field(f"{kind}_duplicate", pa.bool_()) for kind in kinds] + counts


def duplicates_in(record: TableRecord, expressions: Iterable[str]) -> list[str]:
    """Return the columns of a table of duplicates that these checked expressions read."""
    names = set[str]().union(*map(_column_names, expressions))
    stored = {"group": "group", "duplicate": "representative"} | {n: n for n in GROUP_COUNTS}
    kind = parse_table(record.table).group
    return [column for name, column in stored.items() if f"{kind}_{name}" in names]


@lru_cache(maxsize=1_000)
def _column_names(expression: str) -> frozenset[str]:
    nodes = (node for node in walk(parse(expression)) if node["class"] == "COLUMN_REF")
    return frozenset(node["column_names"][-1].lower() for node in nodes)


def scores_sql(storage: Storage, parts: tuple[ScoredPart, ...]) -> str:
    """Return a query for the samples of these parts, with all columns and the first ``error``."""
    by_source = itertools.groupby(parts, key=lambda part: part.place.source.name)
    return "\nUNION ALL BY NAME\n".join(_select(storage, list(group)) for _, group in by_source)


def scores_and_topic_sql(storage: Storage, parts: tuple[ScoredPart, ...]) -> str:
    """Return the query of `scores_sql`, in which ``topic`` is null if no operator writes it."""
    return f"{scores_sql(storage, parts)}\nUNION ALL BY NAME\nSELECT NULL AS topic WHERE false"


def _select(storage: Storage, parts: list[ScoredPart]) -> str:
    """Return the query for parts of one source."""
    in_source = [part.place.part for part in parts]
    in_dataset = [part.place.index for part in parts]
    first = parts[0]
    columns = [f"s.{name}" for name in SAMPLE_COLUMNS]
    errors = ["s.error"]
    tables = f"{_scan(storage, first.place.samples, in_source)} AS s"
    for number, record in enumerate(first.groups):
        name = f"g{number}"
        tables += f" LEFT JOIN {_scan(storage, record, in_source)} AS {name} USING (sample_id)"
        columns.append(f"{name}.* EXCLUDE (sample_id, error)")
        errors.append(f"{name}.error")
    for number, record in enumerate(first.duplicates):
        name, kind = f"d{number}", parse_table(record.table).group
        tables += f" LEFT JOIN {_scan(storage, record, in_dataset)} AS {name} USING (sample_id)"
        columns.append(f'{name}."group" AS {quote(kind + "_group")}')
        columns.append(f"NOT {name}.representative AS {quote(kind + '_duplicate')}")
        columns += [f"{name}.{count} AS {quote(f'{kind}_{count}')}" for count in GROUP_COUNTS]
    if first.captions is not None:
        tables += f" JOIN {_scan(storage, first.captions, in_dataset)} AS c USING (sample_id)"
        columns.append("c.* EXCLUDE (sample_id, error)")
        errors.append("c.error")
    if first.kept is not None:
        kept = f"FROM {_scan(storage, first.kept, in_dataset)} WHERE status = 'kept'"
        tables += f" SEMI JOIN ({kept}) AS k USING (sample_id)"
    return f"SELECT {', '.join(columns)}, coalesce({', '.join(errors)}) AS error FROM {tables}"


def _scan(storage: Storage, record: TableRecord, parts: Iterable[int]) -> str:
    files = (literal(storage.path(record.path(part))) for part in parts)
    return f"read_parquet([{', '.join(files)}])"
