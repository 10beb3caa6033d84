"""A random subset of a large dataset, which `stats`, the report and `explore` read instead of it.

The subset is a small workspace with the same tables, so that the same queries work on both. It has
the samples whose id is below a limit. Ids are hashes, so that all samples of all sources and parts
have the same chance, and parts are sorted by id, so that only their first rows are read. A second
workspace also has examples of rare reasons and of the largest groups of duplicates.

A run stores both workspaces in one tar, which is named after the versions of the tables. If it is
missing or outdated, a command builds them for itself. Reports call `open_subset`, and must label
every number that comes from a subset.
"""

import io
import tarfile
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.schema import FRAMES, SIGNATURES
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import literal, scan
from nextscale.infra.sql.results import has_only_embeddings, input_tables
from nextscale.infra.store.part_files import part_file, without_media
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables, Trait, parse_table
from nextscale.infra.tables.own_files import SUMMARIES, own_files
from nextscale.infra.tables.records import Part, TableRecord, load_record, run_of, save_record
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.decisions.snapshot import Decided
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.engine.temporary_folder import temporary_folder
from nextscale.pipelines.sources.parts import slices_of
from nextscale.pipelines.summary.counts import (
    END_REASON,
    CountedPart,
    count_outcomes,
    is_large,
    outcome_tables,
    split_by_origin,
    version_of,
)

SUBSET_ROWS = 30_000  # A percentage is then accurate to 0.6 points, with 95% confidence.
NUM_EXAMPLES = 24  # The examples per reason, and per large group of duplicates.
_ABOVE_ALL_IDS = "g"  # Ids are hexadecimal, so they all sort before this limit.
_SAMPLED_KEYS = ("sample_id", "doc_id")  # Tables with other keys are copied completely.


@dataclass(frozen=True)
class Subset:
    """The rows of a dataset that a report reads: a random subset, or the whole workspace."""

    storage: Storage  # The workspace with an unbiased sample, for statistics.
    examples: Storage  # The workspace that also has examples of rare cases, for display.
    below: str = _ABOVE_ALL_IDS  # The subset has the samples whose id is below this limit.
    num_rows: int = 0  # The samples in the subset, or 0 if the whole dataset is read.
    num_all: int = 0  # The samples in the dataset, or 0 if the whole dataset is read.

    @property
    def is_exact(self) -> bool:
        """Whether the whole dataset is read, so that counts are exact and not estimates."""
        return not self.num_all

    @property
    def fraction(self) -> float:
        """The fraction of the dataset's samples that the subset contains."""
        return 1.0 if self.is_exact else max(self.num_rows, 1) / self.num_all

    def __str__(self) -> str:
        return f"a random subset of {self.num_rows:,} of the {self.num_all:,} samples"

    def estimate(self, count: int) -> int:
        """Extrapolate a count in the subset to the whole dataset."""
        return round(count / self.fraction)

    def format(self, estimate: int) -> str:
        """Format a number. An estimate has a tilde, and three significant digits."""
        if self.is_exact:
            return f"{estimate:,}"
        num_digits = len(str(abs(estimate)))
        rounded = round(estimate, min(0, 3 - num_digits))
        return f"~{rounded:,}"

    def restrict(self, decided: Decided, with_examples: bool = False) -> Decided:
        """Restrict a dataset's decisions to the subset, but keep the thresholds from all rows.

        ``with_examples`` adds the examples of rare cases, which would bias statistics.
        """
        if self.is_exact:
            return decided
        storage = self.examples if with_examples else self.storage
        sources = {part.place.source.name: part.place.source for part in decided.parts}
        restricted = snapshot.decided(storage, decided.dataset, tuple(sources.values()))
        # Rules that keep the best fraction would compute other cut-offs on the subset. `held` fixes
        # them at the values of the whole dataset.
        cuts = load_existing(storage, Tables.DECISIONS.of(decided.dataset)).metadata["cuts"]
        return replace(restricted, stale=decided.stale, held=cuts["quantiles"])


@contextmanager
def open_subset(storage: Storage, dataset: str, exact: bool = False) -> Iterator[Subset]:
    """Yield the subset of a curated dataset, or all rows if it is small or ``exact`` is set."""
    decisions = load_existing(storage, Tables.DECISIONS.of(dataset), snapshot.ADVICE)
    if exact or not is_large(decisions):
        yield Subset(storage, storage)
        return

    tables = [*_input_tables(storage, decisions), *outcome_tables(storage, dataset)]
    with temporary_folder("subset") as folder:
        try:
            with tarfile.open(fileobj=io.BytesIO(storage.read(_path(dataset, tables)))) as tar:
                tar.extractall(folder, filter="data")
        except FileNotFoundError:  # `save_summary` has not stored a subset of these tables.
            _write_subset(storage, tables, count_outcomes(storage, dataset).parts, folder)

        random_rows = Storage(f"{folder}/random")
        yield Subset(
            storage=random_rows,
            examples=Storage(f"{folder}/examples"),
            below=_limit(decisions),
            num_rows=load_existing(random_rows, decisions.table).num_rows,
            num_all=decisions.num_rows,
        )


def save_summary(storage: Storage, dataset: str) -> None:
    """Store a dataset's outcomes, and the subset if it is large, unless they are up to date.

    All other stored subsets of the dataset are deleted. A small dataset keeps none.
    """
    decisions = load_record(storage, Tables.DECISIONS.of(dataset))
    counted = count_outcomes(storage, dataset, save=True).parts if decisions else []
    current_path = ""
    if decisions is not None and is_large(decisions):
        tables = [*_input_tables(storage, decisions), *outcome_tables(storage, dataset)]
        current_path = _path(dataset, tables)
        if not storage.exists(current_path):
            with temporary_folder("subset") as folder:
                _write_subset(storage, tables, counted, folder)
                with (
                    storage.writing(current_path) as file,
                    tarfile.open(fileobj=file, mode="w") as tar,
                ):
                    tar.add(folder, ".")

    for outdated_path in set(stored_subsets(storage, dataset)) - {current_path}:
        storage.remove(outdated_path)


def stored_subsets(storage: Storage, dataset: str = "") -> list[str]:
    """List the stored subset files of one dataset, or of all datasets if none is named."""
    files = own_files(storage, f"{SUMMARIES}/{dataset}".rstrip("/"))
    return [path for path in files if path.endswith(".tar")]


def spread[T](items: Sequence[T], limit: int) -> Sequence[T]:
    """Return at most ``limit`` evenly spaced items."""
    step = ceil_div(len(items), limit) or 1
    return items[::step]


def _path(dataset: str, tables: Sequence[TableRecord]) -> str:
    """Return the path of the subset's tar, whose name changes whenever one of the tables does."""
    return f"{SUMMARIES}/{dataset}/_subset-{version_of(tables)[:12]}.tar"


def _limit(decisions: TableRecord) -> str:
    """Return the id prefix below which about `SUBSET_ROWS` samples lie, since ids are uniform."""
    num_prefixes = 16**12
    limit = SUBSET_ROWS * num_prefixes // decisions.num_rows
    return f"{limit:012x}"


def _input_tables(storage: Storage, decisions: TableRecord) -> list[TableRecord]:
    """Return the tables from the videos to the duplicates behind decisions."""
    find = partial(load_record, storage)
    tables = []
    for kind in (Tables.SAMPLES, Tables.SCORES, Tables.DUPLICATES):
        for table, settings in sorted(decisions.inputs.items()):
            if kind.includes(table):
                tables.append(find(table, settings))
    # The ids of videos are hashes too, so the subset gets the same fraction of the left-out spans.
    for samples in tuple(tables):
        if samples is not None and Tables.SAMPLES.includes(samples.table):
            tables += input_tables(samples, Tables.VIDEOS, find)
            tables += input_tables(samples, Tables.SHOTS, find)
    return [record for record in tables if record is not None and not has_only_embeddings(record)]


def _write_subset(
    storage: Storage, tables: Sequence[TableRecord], counted: Sequence[CountedPart], folder: str
) -> None:
    """Write two small workspaces with a selection of the tables' rows into a local folder.

    ``random`` has a uniform random sample. ``examples`` also has examples of every funnel step and
    of the largest groups of duplicates.
    """
    [decisions] = [record for record in tables if Tables.DECISIONS.includes(record.table)]
    # Ids are hashes, so the samples with an id below a limit are a uniform random sample.
    random_id_limit = _limit(decisions)
    example_ids = _choose_examples(storage, tables, counted)
    # Each table is split separately, so that no origin lists the tables of all other sources.
    tables_by_origin = defaultdict(list)
    for record in tables:
        if record.key in _SAMPLED_KEYS:
            for origin, [origin_record] in split_by_origin([record]).items():
                tables_by_origin[origin].append(origin_record)

    # Each task reads the rows from one origin (source part). Examples under "" may be in any part.
    tasks = (
        (storage, origin_tables, random_id_limit, example_ids[origin] | example_ids[""])
        for origin, origin_tables in tables_by_origin.items()
    )
    # Collect the chosen rows by table name, and then by source.
    rows: dict[str, dict[str, list[pa.Table]]] = defaultdict(lambda: defaultdict(list))
    for origin, results in zip(tables_by_origin, parallel_map(_read_origin, tasks), strict=True):
        source = origin.partition("/")[0]
        for table, chosen_rows in results:
            batches = rows[table][source]
            if len(chosen_rows) or not batches:  # An empty first batch provides the schema.
                batches.append(chosen_rows)

    for name, id_limit in (("random", random_id_limit), ("examples", _ABOVE_ALL_IDS)):
        target = Storage(f"{folder}/{name}")
        for record in tables:
            if record.key in _SAMPLED_KEYS:
                _write_table(target, record, rows[record.table], id_limit)
            else:  # Its rows are neither samples nor documents, so the whole table is copied.
                for path in record.paths():
                    target.write(path, storage.read(path))
                save_record(target, record)
        run = run_of(storage, decisions)  # Reports read the rules from the record of this run.
        if run:
            target.write_json(f"runs/0-{decisions.table.replace('/', '-')}.json", run)


def _write_table(
    target: Storage, record: TableRecord, rows: dict[str, list[pa.Table]], below: str
) -> None:
    """Write a reduced copy of a table to the workspace ``target``, with one part per source.

    ``rows`` has the candidate rows of each source. A row is written if it has a sample whose id
    sorts before ``below``.
    """
    kind = parse_table(record.table).kind
    sources = dict.fromkeys(part.origin.partition("/")[0] for part in record.parts)
    parts = []
    for source in sources:
        table = pa.concat_tables(rows[source], promote_options="permissive")
        table = _filter(table, below, ids=())
        file = part_file(f"{source}/00000", record.version)
        # Frames and documents have a second file per part, which omits the media columns.
        if kind in Tables.having(Trait.HAS_MEDIA):
            target.write_rows(without_media(f"{record.table}/{file}"), table)
        if kind == Tables.FRAMES:  # The SQL view `candidates` needs this column.
            candidates = pa.nulls(len(table), FRAMES.field("candidates").type)
            table = table.append_column("candidates", candidates)
        target.write_rows(f"{record.table}/{file}", table)
        num_failed = len(table) - table["error"].null_count if "error" in table.column_names else 0
        parts.append(Part(file, len(table), num_failed, f"{source}/00000"))
    save_record(target, replace(record, parts=tuple(parts)))


def _choose_examples(
    storage: Storage, tables: Sequence[TableRecord], counted: Sequence[CountedPart]
) -> dict[str, set[str]]:
    """Choose example samples for each funnel step and for the largest groups of duplicates.

    Each such category contributes its lowest ids, which is a random choice because ids are hashes.
    Returns ``{origin: sample ids}``, where an origin names a source part, such as ``photos/00003``.
    """
    parts_by_step = defaultdict(list)
    for part in counted:
        for end in part.ends:
            parts_by_step[end.status, end.reason].append(part)

    # For each step, it is enough to search a few of the parts in which it occurs.
    searched = {}
    for parts in parts_by_step.values():
        for part in spread(parts, NUM_EXAMPLES):
            searched[part.origin] = part.rows
    select = f"SELECT concat(status, {END_REASON}) AS category, sample_id"
    queries = [(origin, f"{select} FROM ({rows})") for origin, rows in searched.items()]
    for record in tables:
        queries += _largest_groups_sql(storage, record)

    # Keep the lowest (sample id, origin) pairs of each category over all queries.
    lowest_by_category: dict[str, list[tuple[str, str]]] = defaultdict(list)
    results = parallel_map(_lowest_ids, ((storage, query) for _, query in queries))
    for (origin, _), categories in zip(queries, results, strict=True):
        for category, ids in categories:
            candidates = lowest_by_category[category] + [(sample_id, origin) for sample_id in ids]
            lowest_by_category[category] = sorted(candidates)[:NUM_EXAMPLES]

    ids_by_origin = defaultdict(set)
    for examples in lowest_by_category.values():
        for sample_id, origin in examples:
            ids_by_origin[origin].add(sample_id)
    return ids_by_origin


def _largest_groups_sql(storage: Storage, record: TableRecord) -> Iterator[tuple[str, str]]:
    """Yield (source part, SQL) to find the members of a table's largest groups of duplicates.

    The query returns ``sample_id`` and ``category``. Each group has two categories, so that both
    its representative and its copies get examples. Other kinds of tables yield nothing.
    """
    groups = ", ".join(literal(group) for group, _ in record.metadata.get("largest", ()))
    if not groups:
        return
    category = f"""concat({literal(record.table)}, "group", representative)"""
    select = f"SELECT {category} AS category, sample_id FROM"
    for origin, [origin_record] in split_by_origin([record]).items():
        yield origin, f'{select} {scan(storage, origin_record)} WHERE "group" IN ({groups})'


def _lowest_ids(storage: Storage, rows: str) -> list[tuple[str, list[str]]]:
    """Return each category in the SQL query ``rows`` with its `NUM_EXAMPLES` lowest sample ids."""
    with databases.borrow(storage, threads=1) as con:
        query = f"SELECT category, min(sample_id, {NUM_EXAMPLES}) FROM ({rows}) GROUP BY category"
        return con.execute(query).fetchall()


def _read_origin(
    storage: Storage, tables: Sequence[TableRecord], below: str, ids: Collection[str]
) -> list[tuple[str, pa.Table]]:
    """Read the subset's rows that derive from one source part, as pairs of table name and rows.

    A row is chosen if its sample id is less than ``below`` or in ``ids``. Large tables divide a
    source part into slices, and only the slices with chosen samples are read. The table of
    samples must therefore come first in ``tables``.
    """
    results = []
    samples: list[pa.Table] = []
    for record in tables:
        kind = parse_table(record.table).kind
        paths = record.paths()
        if len(paths) > 1:
            # The first slice is always read, so that every table returns at least its schema.
            slice_numbers = {0}.union(*(slices_of(rows, len(paths)).tolist() for rows in samples))
            paths = [paths[number] for number in sorted(slice_numbers)]

        for path in paths:
            has_media = kind in Tables.having(Trait.HAS_MEDIA)
            rows = _read(storage, without_media(path) if has_media else path, below, ids)
            results.append((record.table, rows))
            if kind == Tables.SAMPLES:
                samples.append(rows)
    return results


def _read(storage: Storage, path: str, below: str, ids: Collection[str]) -> pa.Table:
    """Read the rows whose sample id is less than ``below`` or in ``ids``, without large columns.

    Row groups are skipped if their Parquet statistics show that they have no such id.
    """
    with storage.open(path) as opened:
        file = pq.ParquetFile(opened, pre_buffer=not storage.is_local)
        names = [name for name in file.schema_arrow.names if name not in (*SIGNATURES, "segments")]

        def is_needed(group: int) -> bool:
            id_range = file.metadata.row_group(group).column(0).statistics
            if names[0] != "sample_id" or id_range is None or not id_range.has_min_max:
                return True
            return id_range.min < below or any(id_range.min <= id_ <= id_range.max for id_ in ids)

        tables = [file.schema_arrow.empty_table().select(names)]
        for group in filter(is_needed, range(file.num_row_groups)):
            tables.append(_filter(file.read_row_group(group, names, use_threads=False), below, ids))
    return pa.concat_tables(tables)


def _filter(rows: pa.Table, below: str, ids: Collection[str]) -> pa.Table:
    """Keep the rows that contain a sample whose id is less than ``below`` or in ``ids``."""
    is_document = "sample_ids" in rows.column_names
    samples = pc.list_flatten(rows["sample_ids"]) if is_document else rows["sample_id"]
    is_chosen = pc.or_(pc.less(samples, below), pc.is_in(samples, pa.array(ids, pa.string())))
    if is_document:
        document_rows = pc.list_parent_indices(rows["sample_ids"]).filter(is_chosen)
        return rows.take(pc.unique(document_rows))
    return rows.filter(is_chosen)
