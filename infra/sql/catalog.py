"""Expose the tables of a workspace as DuckDB views.

There is one view per kind of table, plus joined views such as `scores` and `results`. Views list
the files of complete tables instead of using globs, so they never contain partial tables.
"""

import re
from collections.abc import Iterable, Set
from functools import cache

import duckdb

from nextscale.infra.sql import concepts, texts, training
from nextscale.infra.sql.contents import contents_sql
from nextscale.infra.sql.databases import open_database
from nextscale.infra.sql.footage import footage_sql
from nextscale.infra.sql.outcomes import outcomes_sql
from nextscale.infra.sql.queries import (
    NO_HIVE,
    View,
    file_pattern,
    literal,
    quote,
    scan,
    scan_files,
)
from nextscale.infra.sql.results import KINDS, has_only_embeddings, results_sql
from nextscale.infra.sql.scope import Scope
from nextscale.infra.sql.view_columns import name_columns, split_level, stored_columns
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import TAG_MARK, TAGS, TRACES, Tables, parse_table
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.infra.tables.tags import list_tags, load_tag, tag_path

# These tables have the path <kind>/<name>/<group>, and each group gets its own view.
_BY_GROUP = ("scores", "duplicates")
_FOOTAGE_KINDS = (*KINDS, "videos", "shots")
# A plan's files only mark the dropped instructions of edits. A dropped prompt is a skipped segment.
_WITHOUT_TEXT = "without_text OR (piece = 0 AND first_segment > 0)"
# The kinds of tables that each derived view reads.
_KINDS_BY_VIEW = {
    "scores": ("samples", "scores"),
    "contents": ("samples", "scores"),
    "texts": texts.KINDS,
    "candidates": ("frames",),
    "downloads": ("samples",),
    "token_noise_variants": ("tokens",),
    "pack_plan": ("packs",),
    "runs": ("runs",),
    concepts.NAME: KINDS,
    "results": KINDS,
    "outcomes": (*KINDS, "outcomes"),
    "footage": _FOOTAGE_KINDS,
    **dict.fromkeys(training.COLUMNS, (TRACES,)),
}
_ALL_KINDS = frozenset(kind.value for kind in Tables) | {"runs", TAGS, TRACES}
# The types are listed, because DuckDB 2.0.0 reserves 32 MiB for each JSON file that it reads
# with `union_by_name`, and then runs out of memory at 60 runs. Version 2.0.1 does not.
_RUN_COLUMNS = {
    "VARCHAR": "user host recipe dataset table fingerprint row_spec device_class git_commit python "
    "retry limited_by",
    "BIGINT": "rows_in rows_out rows_failed num_cpus units rows_computed rows_retried "
    "rows_recovered",
    "DOUBLE": "started_unix_s duration_s load_s operators_s write_s device_s waited_s cpu_s "
    "reserved_cpu_s gpu_s cost images tokens vlm_tokens generated_images smaller_batches "
    "network_rows padded_rows",
    "BOOLEAN": "has_prices",
    "VARCHAR[]": "inputs",
    "STRUCT(operator VARCHAR, cpu_s DOUBLE, busy_s DOUBLE, gpu_s DOUBLE)[]": "operator_times",
    "JSON": "config versions pool session",
}


def connect(
    storage: Storage,
    memory_limit: str = "2GB",
    threads: int = 2,
    database: str = ":memory:",
    query: str = "",
    dataset: str = "",
    scope: Scope | None = None,
) -> duckdb.DuckDBPyConnection:
    """Open a new DuckDB database with the workspace's views. It cannot access other files.

    A step that needs no views uses `databases.borrow`, which is faster.

    Args:
        storage: The workspace.
        memory_limit: Data above this size is spilled to temporary files.
        threads: The number of DuckDB threads.
        database: A database file, or ":memory:".
        query: If given, views that this query does not need may be skipped.
        dataset: If recipes with different settings share a table, show this dataset's version.
        scope: The recipe to which the views are limited. By default, they show the workspace.
    """
    client = None
    statements = []
    if storage.root.startswith("s3://"):
        from nextscale.infra.sql.s3_client import ListedS3

        # DuckDB 2.0 prefetches 1 MB for each list column in a row group. In tables with images, the
        # other columns are far smaller than that, so use a short read-ahead instead.
        has_media = re.search("documents|frames|candidates", query.lower()) is not None
        client = ListedS3(ahead_bytes=8 << 10 if has_media else 0)
        statements.append(f"SET disable_parquet_prefetching = {has_media}")
        # The client keeps this listing, so that the views need no request per folder.
        client.list_below(storage.root)
        storage = storage.with_client(client)

    connection = open_database(storage, memory_limit, threads, database, client, statements)
    for view in make_views(storage, query, dataset, scope):
        connection.execute(view.statement)
    schemas = set(re.findall(r'(\w+)"?\.', query.lower()))
    for tag in schemas.intersection(list_tags(storage) if schemas else ()):
        tagged = Storage(storage.root, tag).with_client(storage.fs)
        views = make_views(tagged, query, dataset, _scope_in_tag(tagged, scope))
        for statement in in_schema(tag, views):
            connection.execute(statement)
    return connection


def _scope_in_tag(tagged: Storage, scope: Scope | None) -> Scope | None:
    """Return a dataset's scope with the sources that it had in a tag. A mixture sees all of it."""
    if scope is None or scope.mixture:
        return None
    decisions = load_record(tagged, Tables.DECISIONS.of(scope.datasets[0]))
    samples = filter(Tables.SAMPLES.includes, decisions.inputs if decisions else ())
    return Scope(scope.datasets, [parse_table(table).name for table in samples])


def in_schema(tag: str, views: Iterable[View]) -> list[str]:
    """Return SQL that creates views in a tag's schema, so that a query can read ``v1.results``."""
    start = f"CREATE SCHEMA IF NOT EXISTS {quote(tag)};\nUSE {quote(tag)};\n"
    views = (view.in_schema(tag) if isinstance(view, concepts.Macro) else view for view in views)
    return [start, *(view.statement for view in views), "USE main;\n"]


def records(storage: Storage, kinds: Set[str] = _ALL_KINDS, dataset: str = "") -> list[TableRecord]:
    """Return the records (manifests) of all complete tables, sorted by kind and name.

    Args:
        storage: The workspace.
        kinds: The kinds of tables to include.
        dataset: If recipes with different settings share a table, return this dataset's version. By
            default, the version of the latest run is returned.

    Raises:
        ConfigError: A table's version at `Storage.as_of` has been removed.
    """
    decisions = load_record(storage, Tables.DECISIONS.of(dataset)) if dataset else None

    def load(table: str) -> TableRecord | None:
        latest = load_record(storage, table)
        # A dataset's decisions record the settings hash of each table that they have read.
        settings = decisions.inputs.get(table) if decisions else None
        if latest is None or settings in (None, latest.settings):
            return latest
        return load_record(storage, table, settings or "")

    loaded = [load(table) for table in table_paths(storage, kinds)]
    return [record for record in loaded if record is not None]


def table_paths(storage: Storage, kinds: Set[str] = _ALL_KINDS) -> list[str]:
    """Return the paths of all tables of these kinds, including incomplete tables."""
    tables: list[str] = []
    existing = kinds & set(storage.names())
    for kind in Tables:
        if kind not in existing:
            continue
        for name in storage.names(kind):
            path = kind.of(name)
            if kind in _BY_GROUP:
                tables += [f"{path}/{group}" for group in storage.names(path)]
            else:
                tables.append(path)
    return tables


def make_views(
    storage: Storage, query: str = "", dataset: str = "", scope: Scope | None = None
) -> list[View]:
    """Return the definitions of the views over all complete tables.

    Args:
        storage: The workspace.
        query: If given, views that this query does not need may be skipped.
        dataset: If recipes with different settings share a table, show this dataset's version.
        scope: The recipe to which the views are limited. By default, they show the workspace.
    """
    kinds = _kinds_in(query)
    tables: dict[str, list[TableRecord]] = {}  # The key is the kind.
    groups: dict[tuple[str, str], list[TableRecord]] = {}  # The key is (kind, group).
    if scope and not scope.mixture:
        dataset = scope.datasets[0]
    for record in records(storage, kinds, dataset):
        if scope and not scope.includes(record):
            continue
        kind, name, group = parse_table(record.table)
        if kind == "tokens":
            _, _, noise_variant = split_level(name)
            if noise_variant:  # It has the same documents, which must not be counted twice.
                kind = "token_noise_variants"
        if record.parts:
            tables.setdefault(kind, []).append(record)
            if group:
                groups.setdefault((kind, group), []).append(record)

    by_path = {record.table: record for records in tables.values() for record in records}
    outcome_views = _outcome_views(storage, by_path, kinds)
    if _views_in(query) == {"outcomes"}:  # Creating the others would take longer than its scan.
        return [view for view in outcome_views if view.name == "outcomes"]

    def union(records: Iterable[TableRecord]) -> str:
        """Return a query over all these tables, with columns for each table's name."""
        selects = []
        for record in records:
            # Downloads have their own view.
            without = "downloads" if record.metadata.get("downloads") else ""
            stored = stored_columns(parse_table(record.table).kind, without)
            columns = ", ".join([*name_columns(record.table), stored])
            selects.append(f"SELECT {columns} FROM {scan(storage, record)}")
        return "\nUNION ALL BY NAME\n".join(selects)

    views = [
        View(kind, union(tables[kind]))
        for kind in tables
        if kind not in (*_BY_GROUP, Tables.OUTCOMES)
    ]
    if "frames" in tables:
        views.append(View("candidates", _CANDIDATES))
    downloaded = [
        record for record in tables.get("samples", ()) if record.metadata.get("downloads")
    ]
    if downloaded:
        views.append(View("downloads", _downloads_sql(storage, downloaded)))

    for (kind, group), group_tables in sorted(groups.items()):
        views.append(View(f"{kind}_{group}", union(group_tables)))
    score_groups = sorted(
        group
        for (kind, group), records in groups.items()
        if kind == "scores" and not all(map(has_only_embeddings, records))
    )
    if score_groups and "samples" in tables:
        views.append(View("scores", _joined_scores(score_groups)))
    if "scores" in kinds and "samples" in tables:
        hashed = [*tables["samples"], *tables.get("scores", ())]
        views.append(View("contents", contents_sql(storage, hashed)))

    if kinds >= set(texts.KINDS) and "samples" in tables:
        with_texts = [record for kind in texts.KINDS for record in tables.get(kind, ())]
        views.append(View("texts", texts.texts_sql(storage, with_texts)))

    views += outcome_views

    if "packs" in tables:
        plans = [
            f"SELECT {literal(parse_table(record.table).name)} AS pack_set, "
            f"{stored_columns('pack_plan')} "
            f"FROM (SELECT * REPLACE ({_WITHOUT_TEXT} AS without_text) "
            f"FROM {scan_files(storage, record.metadata['plan'])})"
            for record in tables["packs"]
        ]
        views.append(View("pack_plan", "\nUNION ALL BY NAME\n".join(plans)))

    run_names = storage.names("runs") if "runs" in kinds else []
    if any(name.endswith(".json") for name in run_names):
        views.append(View("runs", _runs_sql(storage, scope)))
    if TAGS in kinds and (tags := _tags_sql(storage, scope)):
        views.append(View(TAGS, tags))
    if TRACES in kinds and storage.as_of is None:  # Traces have no earlier versions.
        views += training.training_views(storage, scope.datasets if scope else ())
    if any(view.name == "results" for view in views):
        views.append(concepts.concepts_macro(has_packs={"packs", "documents"} <= tables.keys()))
    return views


def _outcome_views(
    storage: Storage,
    tables: dict[str, TableRecord],
    kinds: Set[str],
) -> list[View]:
    """Return the views `results`, `outcomes` and `footage`, if their ``kinds`` were loaded."""

    @cache
    def find(table: str, settings: str) -> TableRecord | None:
        record = tables.get(table)
        has_same_settings = record is not None and record.settings == settings
        return record if has_same_settings else load_record(storage, table, settings)

    views = []
    if kinds >= set(KINDS):
        views.append(View("results", results_sql(storage, tables, find)))
    if kinds >= {*KINDS, Tables.OUTCOMES}:
        views.append(View("outcomes", outcomes_sql(storage, tables, find)))
    if kinds >= set(_FOOTAGE_KINDS):
        views.append(View("footage", footage_sql(storage, tables, find)))
    return [view for view in views if view.sql]


def _downloads_sql(storage: Storage, samples: list[TableRecord]) -> str:
    """Return a query with one row per entry of the samples' list column ``downloads``."""
    rows = "\nUNION ALL\n".join(
        f"SELECT source, sample_id, key, unnest(downloads) AS fields FROM {scan(storage, record)}"
        for record in samples
    )
    flat_rows = f"SELECT * EXCLUDE (fields), unnest(fields) FROM ({rows})"
    return f"SELECT {stored_columns('downloads')} FROM ({flat_rows})"


def _tags_sql(storage: Storage, scope: Scope | None) -> str:
    """Return a query with one row for each tag that has a dataset of the scope, or ""."""
    tags = [load_tag(storage, name) for name in list_tags(storage)]
    tags = [tag for tag in tags if not scope or set(tag.datasets).intersection(scope.datasets)]
    if not tags:
        return ""
    files = ", ".join(literal(file_pattern(storage, tag_path(tag.tag))) for tag in tags)
    types = dict.fromkeys(("tag", "recipe", "packs"), "VARCHAR")
    types |= {"created_unix_s": "DOUBLE", "datasets": "VARCHAR[]", "recipes": "JSON"}
    return (
        "SELECT tag, make_timestamp((created_unix_s * 1e6)::BIGINT) AS created, recipe, datasets, "
        f"packs || '{TAG_MARK}' || tag AS packs, recipes\n"
        f"FROM read_json([{files}], columns = {types}, format = 'unstructured', {NO_HIVE})"
    )


def _runs_sql(storage: Storage, scope: Scope | None) -> str:
    """Return a query over the JSON logs of the runs that ended by `Storage.as_of`."""
    types: dict[str, str] = {}
    for type_, names in _RUN_COLUMNS.items():
        types |= dict.fromkeys(names.split(), type_)
    files = literal(file_pattern(storage, "runs/*.json"))
    rows = f"read_json({files}, columns = {types}, format = 'unstructured', {NO_HIVE})"

    started = "make_timestamp((started_unix_s * 1e6)::BIGINT) AS started"
    ended = "make_timestamp(((started_unix_s + duration_s) * 1e6)::BIGINT) AS ended"
    conditions = ["true"]
    if storage.as_of is not None:
        until = storage.as_of
        until_s = load_tag(storage, until).created_unix_s if isinstance(until, str) else until
        conditions.append(f"started_unix_s + duration_s <= {until_s}")
    if scope:
        names = ", ".join(map(literal, filter(None, [*scope.datasets, scope.mixture])))
        conditions.append(f"dataset IN ({names})")
    # Work that the recipe had no prices for was not free. `sum` would skip its nulls, and return
    # a total that is too low, so `cost` is then null in all rows.
    known_cost = "if(has_prices OR cost > 0, cost, NULL)"
    has_work = "greatest(reserved_cpu_s, gpu_s, vlm_tokens, generated_images) > 0"
    lacks_prices = f"bool_or({known_cost} IS NULL AND {has_work}) OVER ()"
    rows = (
        f"SELECT * EXCLUDE (has_prices) REPLACE (if({lacks_prices}, NULL, {known_cost}) AS cost), "
        f"{known_cost} AS known_cost FROM {rows} WHERE {' AND '.join(conditions)}"
    )
    return f"SELECT {started}, {ended}, {stored_columns('runs')} FROM ({rows})"


def _kinds_in(query: str) -> frozenset[str]:
    """Return the kinds of tables that a query may read: all if it does not name any view."""
    kinds: set[str] = set()
    for view in _views_in(query):
        kinds.update(_KINDS_BY_VIEW.get(view, (view,)))
    return frozenset(kinds) or _ALL_KINDS


def _views_in(query: str) -> set[str]:
    """Return the derived views and the kinds of tables that a query names."""
    views = set()
    for word in re.findall(r"\w+", query.lower()):
        if word in _KINDS_BY_VIEW or word in _ALL_KINDS:
            views.add(word)
        elif word.partition("_")[0] in _ALL_KINDS:  # A view such as scores_<group> has a kind.
            views.add(word.partition("_")[0])
    return views


def _joined_scores(groups: list[str]) -> str:
    """Return a query that joins each sample with its columns in all these score groups."""
    columns = ", ".join(
        f"{quote(group)}.* EXCLUDE (sample_id, source, error), "
        f"{quote(group)}.error AS {quote(group + '_error')}"
        for group in groups
    )
    joins = "\n".join(
        f"LEFT JOIN {quote('scores_' + group)} AS {quote(group)} USING (sample_id)"
        for group in groups
    )
    # The alias `_s` cannot collide, because no group's name starts with an underscore.
    samples = "_s.sample_id, _s.source, _s.key, _s.caption"
    return f"SELECT {samples}, {columns}\nFROM samples AS _s\n{joins}"


# One row per candidate frame, without its image. All fields of the struct become columns.
_CANDIDATES = (
    f"SELECT {stored_columns('candidates', without='image')} FROM (\n"
    "  SELECT dataset, level, sample_id, number - 1 AS candidate, unnest(fields)\n"
    "  FROM (SELECT dataset, level, sample_id, generate_subscripts(candidates, 1) AS number, "
    "unnest(candidates) AS fields FROM frames))"
)
