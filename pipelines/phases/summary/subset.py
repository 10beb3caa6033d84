"""A random subset of a large dataset, which `stats`, the report and `explore` read instead of it.

The subset is a small workspace with the same tables, so that the same queries work on both. It has
the samples whose id is below a limit. Ids are hashes, so that all samples of all sources and parts
have the same chance, and parts are sorted by id, so that only their first rows are read. A second
workspace also has examples of rare reasons and of the largest groups of duplicates.

A run stores both in one file. If that is missing or outdated, a command creates them for itself.
"""

import io
import tarfile
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import TypeVar

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from nextscale.infra.schema import FRAMES
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import literal, scan
from nextscale.infra.sql.results import NOT_SCORES, has_only_embeddings
from nextscale.infra.store.part_files import part_file, without_media
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.own_files import SUMMARIES, own_files
from nextscale.infra.tables.records import Part, TableRecord, load_record, run_of, save_record
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.decisions.snapshot import Decided
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.engine.temporary_folder import temporary_folder
from nextscale.pipelines.phases.summary.counts import (
    REASON,
    CountedPart,
    count_parts,
    is_large,
    lost_sql,
    outcome_tables,
    split_by_origin,
    version_of,
)
from nextscale.pipelines.sources.parts import slice_of

T = TypeVar("T")

SUBSET_ROWS = 30_000  # a share is then exact to 0.6 points, with a confidence of 95%
NUM_EXAMPLES = 24  # of each reason and each of the largest groups
_WITH_MEDIA = (Tables.FRAMES, Tables.DOCUMENTS)


@dataclass(frozen=True)
class Subset:
    """Where a command reads the rows of a dataset. If it reads all, this is their workspace."""

    storage: Storage  # for statistics
    examples: Storage  # with further samples, to show them
    below: str = "g"  # the limit of the ids in ``storage``
    num_rows: int = 0  # of the subset; 0 if it has all
    num_all: int = 0

    @property
    def is_exact(self) -> bool:
        return not self.num_all

    @property
    def share(self) -> float:
        return 1.0 if self.is_exact else max(self.num_rows, 1) / self.num_all

    def __str__(self) -> str:
        return f"a random subset of {self.num_rows:,} of the {self.num_all:,} samples"

    def estimate(self, count: int) -> int:
        """Return the number in the whole dataset, given that in the subset."""
        return round(count / self.share)

    def format(self, estimate: int) -> str:
        """Format a number. An estimate has a tilde, and three significant digits."""
        if self.is_exact:
            return f"{estimate:,}"
        return f"~{round(estimate, min(0, 3 - len(str(abs(estimate))))):,}"

    def restrict(self, decided: Decided, with_examples: bool = False) -> Decided:
        """Return the decisions of the subset, with the cut-offs of all rows."""
        if self.is_exact:
            return decided
        storage = self.examples if with_examples else self.storage
        sources = {part.place.source.name: part.place.source for part in decided.parts}
        own = snapshot.decided(storage, decided.dataset, tuple(sources.values()))
        cuts = load_existing(storage, Tables.DECISIONS.of(decided.dataset)).metadata["cuts"]
        return replace(own, stale=decided.stale, held=cuts)


@contextmanager
def open_subset(storage: Storage, dataset: str, exact: bool = False) -> Iterator[Subset]:
    """Yield the subset of a curated dataset, or all rows if it is small or ``exact`` is set."""
    decisions = load_existing(storage, Tables.DECISIONS.of(dataset), snapshot.ADVICE)
    if exact or not is_large(decisions):
        yield Subset(storage, storage)
        return
    outcomes = outcome_tables(storage, dataset)
    tables = [*_input_tables(storage, decisions), *outcomes]
    with temporary_folder("subset") as folder:
        try:
            with tarfile.open(fileobj=io.BytesIO(storage.read(_path(dataset, tables)))) as tar:
                tar.extractall(folder, filter="data")
        except FileNotFoundError:
            _write_subset(storage, tables, [*count_parts(storage, outcomes)], folder)
        random, examples = Storage(f"{folder}/random"), Storage(f"{folder}/examples")
        num_rows = load_existing(random, decisions.table).num_rows
        yield Subset(random, examples, _limit(decisions), num_rows, decisions.num_rows)


def save_summary(storage: Storage, dataset: str) -> None:
    """Store the counts and the subset of a large dataset, unless they are up to date."""
    decisions, path = load_record(storage, Tables.DECISIONS.of(dataset)), ""
    if decisions is not None and is_large(decisions):
        outcomes = outcome_tables(storage, dataset)
        tables = [*_input_tables(storage, decisions), *outcomes]
        counted, path = [*count_parts(storage, outcomes, saves=True)], _path(dataset, tables)
        if not storage.exists(path):
            with temporary_folder("subset") as folder:
                _write_subset(storage, tables, counted, folder)
                with storage.writing(path) as file, tarfile.open(fileobj=file, mode="w") as tar:
                    tar.add(folder, ".")
    for other in set(stored_subsets(storage, dataset)) - {path}:
        storage.remove(other)


def stored_subsets(storage: Storage, dataset: str = "") -> list[str]:
    """Return the files with the subset of a dataset, or with those of all datasets."""
    files = own_files(storage, f"{SUMMARIES}/{dataset}".rstrip("/"))
    return [path for path in files if path.endswith(".tar")]


def spread(items: Sequence[T], limit: int) -> Sequence[T]:
    """Return at most ``limit`` evenly spaced items."""
    return items[:: -(-len(items) // limit) or 1]


def _path(dataset: str, tables: Sequence[TableRecord]) -> str:
    return f"{SUMMARIES}/{dataset}/_subset-{version_of(tables)[:12]}.tar"


def _limit(decisions: TableRecord) -> str:
    return f"{(SUBSET_ROWS << 48) // decisions.num_rows:012x}"


def _input_tables(storage: Storage, decisions: TableRecord) -> list[TableRecord]:
    """Return the samples, scores and duplicates that decisions have read, and their clusters."""
    tables = [
        load_record(storage, table, settings)
        for kind in (Tables.SAMPLES, Tables.SCORES, Tables.DUPLICATES)
        for table, settings in sorted(decisions.inputs.items())
        if kind.includes(table)
    ]
    tables.append(load_record(storage, Tables.CLUSTERS.of(parse_table(decisions.table).name)))
    return [record for record in tables if record is not None and not has_only_embeddings(record)]


def _write_subset(
    storage: Storage, tables: Sequence[TableRecord], counted: Sequence[CountedPart], folder: str
) -> None:
    """Write the workspaces ``random`` and ``examples`` into a local folder."""
    [decisions] = [record for record in tables if Tables.DECISIONS.includes(record.table)]
    below, by_sample = _limit(decisions), [r for r in tables if r.key in ("sample_id", "doc_id")]
    examples, parts = _choose_examples(storage, tables, counted), split_by_origin(by_sample)
    tasks = ((storage, own, below, examples[o] | examples[""]) for o, own in parts.items())
    rows: dict[str, dict[str, list[pa.Table]]] = defaultdict(lambda: defaultdict(list))
    for origin, found in zip(parts, parallel_map(_read_origin, tasks), strict=True):
        for table, some in found:
            pieces = rows[table][origin.partition("/")[0]]
            if len(some) or not pieces:  # an empty one has the columns
                pieces.append(some)
    for name in ("random", "examples"):
        target = Storage(f"{folder}/{name}")
        for record in tables:
            if record in by_sample:
                _write_table(target, record, rows[record.table], below if name == "random" else "g")
            else:
                for path in map(record.path, range(len(record.parts))):
                    target.write(path, storage.read(path))
                save_record(target, record)
        if run := run_of(storage, decisions):  # it has the rules
            target.write_json(f"runs/0-{decisions.table.replace('/', '-')}.json", run)


def _write_table(
    target: Storage, record: TableRecord, rows: dict[str, list[pa.Table]], below: str
) -> None:
    """Write a table with one part for each source, given the rows by source."""
    parts, kind = [], parse_table(record.table).kind
    for source in dict.fromkeys(part.origin.partition("/")[0] for part in record.parts):
        table = _filter(pa.concat_tables(rows[source], promote_options="permissive"), below, ())
        file = part_file(f"{source}/00000", record.version)
        if kind in _WITH_MEDIA:
            target.write_rows(without_media(f"{record.table}/{file}"), table)
        if kind == Tables.FRAMES:  # for the view `candidates`
            candidates = pa.nulls(len(table), FRAMES.field("candidates").type)
            table = table.append_column("candidates", candidates)
        target.write_rows(f"{record.table}/{file}", table)
        num_failed = len(table) - table["error"].null_count if "error" in table.column_names else 0
        parts.append(Part(file, len(table), num_failed, f"{source}/00000"))
    save_record(target, replace(record, parts=tuple(parts)))


def _choose_examples(
    storage: Storage, tables: Sequence[TableRecord], counted: Sequence[CountedPart]
) -> dict[str, set[str]]:
    """Return ids by origin: some for each step of the funnel, and for the largest groups."""
    with_step = defaultdict(list)
    for part in counted:
        for step in (*part.counts.ends, *part.counts.lost):
            with_step[tuple(step[:2])].append(part)
    chosen = {p.origin: p.outcomes for ps in with_step.values() for p in spread(ps, NUM_EXAMPLES)}
    queries = [(origin, _steps_sql(storage, outcomes)) for origin, outcomes in chosen.items()]
    for record in tables:
        if groups := ", ".join(literal(id_) for id_, _ in record.metadata.get("largest", ())):
            label = f"""concat({literal(record.table)}, "group", representative)"""
            select = f"SELECT {label} AS label, sample_id FROM"
            queries += [
                (origin, f'{select} {scan(storage, own)} WHERE "group" IN ({groups})')
                for origin, [own] in split_by_origin([record]).items()
            ]
    lowest: dict[str, list[tuple[str, str]]] = defaultdict(list)
    results = parallel_map(_lowest_ids, ((storage, query) for _, query in queries))
    for (origin, _), labels in zip(queries, results, strict=True):
        for label, ids in labels:
            lowest[label] = sorted([*lowest[label], *((i, origin) for i in ids)])[:NUM_EXAMPLES]
    examples = defaultdict(set)
    for id_, origin in (example for some in lowest.values() for example in some):
        examples[origin].add(id_)
    return examples


def _steps_sql(storage: Storage, outcomes: Sequence[TableRecord]) -> str:
    """Return the query for all samples, whose ``label`` is the step at which they end."""
    lost = f"SELECT sample_id, place || reason AS later FROM ({lost_sql(storage, outcomes)})"
    return (
        f"SELECT concat(status, {REASON}, later) AS label, sample_id "
        f"FROM {scan(storage, outcomes[0])} LEFT JOIN ({lost}) USING (sample_id)"
    )


def _lowest_ids(storage: Storage, rows: str) -> list[tuple[str, list[str]]]:
    with catalog.connect(storage, threads=1, views=False) as con:
        query = f"SELECT label, min(sample_id, {NUM_EXAMPLES}) FROM ({rows}) GROUP BY label"
        return con.execute(query).fetchall()


def _read_origin(
    storage: Storage, tables: Sequence[TableRecord], below: str, ids: Collection[str]
) -> list[tuple[str, pa.Table]]:
    """Return the name of each table and its chosen rows. The samples must come first."""
    found, slice_ids = [], ["0" * 32]  # the first slice, so that each table has its columns
    for record in tables:
        kind, count = parse_table(record.table).kind, len(record.parts)
        slices = sorted({slice_of(id_, count) for id_ in slice_ids}) if count > 1 else range(count)
        for path in map(record.path, slices):
            rows = _read(storage, without_media(path) if kind in _WITH_MEDIA else path, below, ids)
            found.append((record.table, rows))
            if kind == Tables.SAMPLES:
                slice_ids += pc.coalesce(rows["group"], rows["sample_id"]).to_pylist()
    return found


def _read(storage: Storage, path: str, below: str, ids: Collection[str]) -> pa.Table:
    """Return the rows with these ids or one below a limit, without their large columns."""
    with storage.open(path) as opened:
        file = pq.ParquetFile(opened, pre_buffer=not storage.is_local)
        names = [n for n in file.schema_arrow.names if n not in (*NOT_SCORES, "segments")]

        def is_needed(group: int) -> bool:
            range_ = file.metadata.row_group(group).column(0).statistics
            if names[0] != "sample_id" or range_ is None or not range_.has_min_max:
                return True
            return range_.min < below or any(range_.min <= id_ <= range_.max for id_ in ids)

        tables = [file.schema_arrow.empty_table().select(names)]
        for group in filter(is_needed, range(file.num_row_groups)):
            tables.append(_filter(file.read_row_group(group, names, use_threads=False), below, ids))
    return pa.concat_tables(tables)


def _filter(rows: pa.Table, below: str, ids: Collection[str]) -> pa.Table:
    """Return the rows that have a sample with one of these ids, or with one below a limit."""
    is_document = "sample_ids" in rows.column_names
    samples = pc.list_flatten(rows["sample_ids"]) if is_document else rows["sample_id"]
    is_chosen = pc.or_(pc.less(samples, below), pc.is_in(samples, pa.array(ids, pa.string())))
    if is_document:
        return rows.take(pc.unique(pc.list_parent_indices(rows["sample_ids"]).filter(is_chosen)))
    return rows.filter(is_chosen)
