"""DuckDB views of the tables of a workspace: one per kind of table, joined scores, and `results`.

Views list the files of complete tables and never use globs, so they do not contain partial tables.
"""

import os
import re
import tempfile
from collections.abc import Iterable, Set
from contextlib import suppress
from datetime import datetime
from functools import partial

import duckdb

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql.queries import KEEP_TRY, View, literal, quote, scan, scan_files
from nextscale.infra.sql.results import KINDS, has_only_embeddings, results_sql
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.current_files import show_current_files
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import TableRecord, load_record, record_at, runs_of

# The column that contains a table's name in the view of its kind ("": the rows contain it already).
_NAME_COLUMNS: dict[str, str] = {kind.value: "dataset" for kind in Tables} | {
    **dict.fromkeys((Tables.ARCHIVES, Tables.LINKS, Tables.VIDEOS, Tables.SAMPLES), ""),
    **dict.fromkeys((Tables.SHOTS, Tables.SCORES), "source"),
    **dict.fromkeys((Tables.TRAININGS, Tables.COMPARISONS), "experiment"),
    Tables.COMPONENT_DECISIONS: "component",
    Tables.PACKS: "pack_set",
    Tables.EVALUATIONS: "model",
}
_BY_GROUP = ("filters", "scores", "duplicates")  # <kind>/<name>/<group>: each group has a view
# The kinds of tables that the other views read.
_KINDS_OF = {
    "scores": ("samples", "scores"),
    "candidates": ("frames",),
    "downloads": ("samples",),
    "token_noise_variants": ("tokens",),
    "pack_plan": ("packs",),
    "runs": ("runs",),
    "results": KINDS,
}
_ALL_KINDS = frozenset(_NAME_COLUMNS) | {"runs"}
# With `read_json_auto`, DuckDB 2.0 keeps 32 MB of memory for each file, and fails at 60 runs.
_RUN_COLUMNS = {
    "VARCHAR": "user host recipe dataset table fingerprint row_spec device_class git_commit python "
    "retry",
    "BIGINT": "rows_in rows_out rows_failed num_cpus units rows_computed rows_retried "
    "rows_recovered",
    "DOUBLE": "started_unix_s duration_s load_s operators_s write_s device_s waited_s cpu_s "
    "reserved_cpu_s gpu_s cost images tokens vlm_tokens generated_images smaller_batches "
    "network_rows padded_rows",
    "VARCHAR[]": "inputs",
    "JSON": "config versions pool session",
}
_TOKENS = re.compile(r"(.+-[0-9]+)(?:-r([0-9]+))?")


def connect(
    storage: Storage,
    memory_limit: str = "2GB",
    threads: int = 2,
    views: bool = True,
    database: str = ":memory:",
    query: str = "",
    at_s: float | None = None,
    dataset: str = "",
) -> duckdb.DuckDBPyConnection:
    """Connect to a new database that can only read the workspace, with its views.

    With a ``query``, only the views that it needs are created. `records` describes ``at_s`` and
    ``dataset``. The database is in memory or in the file ``database``. Data above ``memory_limit``
    are written to temporary files.
    """
    folder = tempfile.gettempdir() if database == ":memory:" else os.path.dirname(database)
    spill = f"{folder}/nextscale-{os.getpid()}"
    con = duckdb.connect(
        database,
        config={
            "memory_limit": memory_limit,
            "threads": threads,
            "temp_directory": spill,
            **KEEP_TRY,
        },
    )
    if storage.root.startswith("s3://"):
        from nextscale.infra.sql.s3_client import ListedS3

        # DuckDB 2.0 prefetches 1 MB for each list in a row group, which are small next to media.
        has_media = views and re.search("documents|frames|candidates", query.lower()) is not None
        client = ListedS3(8 << 10 if has_media else 0)
        con.register_filesystem(client)
        con.execute(f"SET disable_parquet_prefetching = {has_media}")
        if views:
            client.list_below(storage.root)
            storage = storage.with_client(client)
    elif not storage.is_local:
        con.register_filesystem(storage.fs)
    with suppress(duckdb.InvalidInputException):  # in a notebook without ipywidgets, and so no bar
        con.execute("SET enable_progress_bar = false")
    con.execute("SET allowed_directories = ?", [[storage.path() + "/"]])
    con.execute("SET enable_external_access = false")
    con.execute("SET lock_configuration = true")
    if views:
        for view in make_views(storage, absolute=True, query=query, at_s=at_s, dataset=dataset):
            con.execute(view.statement)
    return con


def machine_limits() -> tuple[str, int]:
    """Return the ``memory_limit`` and ``threads`` of `connect` for a step that has this machine."""
    with duckdb.connect() as con:  # its defaults respect the limits of a container
        [(memory, threads)] = con.execute(
            "SELECT current_setting('memory_limit'), current_setting('threads')"
        ).fetchall()
    size, unit = memory.split()
    return f"{float(size) / 4} {unit}", int(threads)  # Ray's workers keep their models


def records(
    storage: Storage, kinds: Set[str] = _ALL_KINDS, at_s: float | None = None, dataset: str = ""
) -> list[TableRecord]:
    """Return the records of all complete tables, sorted by kind and name.

    With ``at_s``, these are the versions at this Unix time. Raises ConfigError if one was removed.
    If recipes with other settings share a table, it is that of ``dataset``, or of the last run.
    """
    decisions = _load(storage, at_s, Tables.DECISIONS.of(dataset)) if dataset else None

    def load(table: str) -> TableRecord | None:
        last = _load(storage, at_s, table)
        settings = decisions.inputs.get(table) if decisions else None
        if last is None or settings in (None, last.settings):
            return last
        return _load(storage, at_s, table, settings or "")

    return [record for record in map(load, table_paths(storage, kinds)) if record is not None]


def _load(
    storage: Storage, at_s: float | None, table: str, settings: str = ""
) -> TableRecord | None:
    if at_s is None:
        return load_record(storage, table, settings)
    record = record_at(storage, table, at_s, settings)
    if record is None and any(end_s <= at_s for end_s, _ in runs_of(storage, table)):
        raise ConfigError(
            f"the version of {table} at {datetime.fromtimestamp(at_s):%Y-%m-%d %H:%M} was removed: "
            "use a later time, and raise `keep_versions_days` to keep versions for longer"
        )
    return record


def table_paths(storage: Storage, kinds: Set[str] = _ALL_KINDS) -> list[str]:
    """Return the paths of all tables, also of those that are not complete."""
    tables: list[str] = []
    existing = kinds & set(storage.names())
    for kind in filter(existing.__contains__, Tables):
        level = [kind.of(name) for name in storage.names(kind)]
        if kind in _BY_GROUP:
            level = [f"{table}/{group}" for table in level for group in storage.names(table)]
        tables += level
    return tables


def make_views(
    storage: Storage, absolute: bool, query: str = "", at_s: float | None = None, dataset: str = ""
) -> list[View]:
    """Return the views of all complete tables, with ``absolute`` paths or relative ones.

    Paths in an object store are always absolute. For a ``query``, other views may be missing.
    `records` describes ``at_s`` and ``dataset``.
    """
    kinds = _kinds_in(query)
    absolute = absolute or not storage.is_local
    tables: dict[str, list[TableRecord]] = {}  # by kind
    groups: dict[tuple[str, str], list[TableRecord]] = {}  # by kind and group
    for record in records(storage, kinds, at_s, dataset):
        kind, name, group = parse_table(record.table)
        if kind == "tokens" and tokens_name(name)[1]:
            kind = "token_noise_variants"  # the same documents, which must not be counted twice
        if record.parts:
            tables.setdefault(kind, []).append(record)
            if group:
                groups.setdefault((kind, group), []).append(record)

    def union(records: Iterable[TableRecord], name_column: str) -> str:
        selects = []
        for record in records:
            name = literal(parse_table(record.table).name)
            columns = f"{name} AS {name_column}, *" if name_column else "*"
            if record.metadata.get("downloads"):
                columns = "* EXCLUDE (downloads)"  # has its own view
            selects.append(f"SELECT {columns} FROM {scan(storage, record, absolute)}")
        return "\nUNION ALL BY NAME\n".join(selects)

    views = [
        View(kind, union(tables[kind], column))
        for kind, column in _NAME_COLUMNS.items()
        if kind in tables and kind not in _BY_GROUP
    ]
    if "frames" in tables:
        views.append(View("candidates", _CANDIDATES))
    downloaded = [r for r in tables.get("samples", ()) if r.metadata.get("downloads")]
    if downloaded:
        rows = "\nUNION ALL\n".join(
            f"SELECT source, sample_id, key, unnest(downloads) AS fields "
            f"FROM {scan(storage, record, absolute)}"
            for record in downloaded
        )
        views.append(View("downloads", f"SELECT * EXCLUDE (fields), unnest(fields) FROM ({rows})"))
    if "token_noise_variants" in tables:
        selects = []
        for record in tables["token_noise_variants"]:
            name, variant = tokens_name(parse_table(record.table).name)
            values = f"{literal(name)} AS dataset, {variant} AS noise_variant, *"
            selects.append(f"SELECT {values} FROM {scan(storage, record, absolute)}")
        views.append(View("token_noise_variants", "\nUNION ALL BY NAME\n".join(selects)))
    for (kind, group), group_tables in sorted(groups.items()):
        views.append(View(f"{kind}_{group}", union(group_tables, _NAME_COLUMNS[kind])))
    score_groups = sorted(
        group
        for (kind, group), records in groups.items()
        if kind == "scores" and not all(map(has_only_embeddings, records))
    )
    if score_groups and "samples" in tables:
        views.append(View("scores", _joined_scores(score_groups)))
    if kinds.issuperset(KINDS):
        by_path = {record.table: record for records in tables.values() for record in records}
        if results := results_sql(storage, by_path, absolute, partial(_load, storage, at_s)):
            views.append(View("results", results))
    if "packs" in tables:
        plans = [
            f"SELECT {literal(parse_table(record.table).name)} AS pack_set, * "
            f"FROM {scan_files(storage, record.metadata['plan'], absolute)}"
            for record in tables["packs"]
        ]
        views.append(View("pack_plan", "\nUNION ALL BY NAME\n".join(plans)))
    if "runs" in kinds and storage.names("runs"):
        # DuckDB would not search a relative pattern in the current folder (see `write_catalog`).
        files = [] if absolute else [f"runs/{name}" for name in storage.names("runs")]
        runs = f"[{', '.join(map(literal, files or [storage.path('runs/*.json')]))}]"
        ended = "make_timestamp(((started_unix_s + duration_s) * 1e6)::BIGINT) AS ended"
        times = f"make_timestamp((started_unix_s * 1e6)::BIGINT) AS started, {ended}"
        types = {name: type_ for type_, names in _RUN_COLUMNS.items() for name in names.split()}
        rows = f"read_json({runs}, columns = {types}, format = 'unstructured')"
        until = "" if at_s is None else f" WHERE started_unix_s + duration_s <= {at_s}"
        views.append(View("runs", f"SELECT {times}, * FROM {rows}{until}"))
    return views


def _kinds_in(query: str) -> frozenset[str]:
    """Return the kinds of tables that a query may read: all if it does not name any view."""
    kinds: set[str] = set()
    for word in re.findall(r"\w+", query.lower()):
        kind = word if word in _NAME_COLUMNS else word.partition("_")[0]  # scores_<group>
        kinds.update(_KINDS_OF.get(word, (kind,)))
    return _ALL_KINDS & kinds or _ALL_KINDS


def tokens_name(name: str) -> tuple[str, int]:
    """Split the name of a tokens table, ``<dataset>-<level>[-r<noise variant>]``.

    Returns ``<dataset>-<level>`` and the noise variant, which is 0 for the main table.
    """
    match = _TOKENS.fullmatch(name)
    return (match[1], int(match[2] or 0)) if match else (name, 0)


def _joined_scores(groups: list[str]) -> str:
    columns = ", ".join(
        f"{quote(g)}.* EXCLUDE (sample_id, source, error), "
        f"{quote(g)}.error AS {quote(g + '_error')}"
        for g in groups
    )
    joins = "\n".join(
        f"LEFT JOIN {quote('scores_' + g)} AS {quote(g)} USING (sample_id)" for g in groups
    )
    # No name of a group starts with an underscore.
    samples = "_s.sample_id, _s.source, _s.key, _s.caption"
    return f"SELECT {samples}, {columns}\nFROM samples AS _s\n{joins}"


# One row per candidate frame, without its image. All fields of the struct become columns.
_CANDIDATES = (
    "SELECT * EXCLUDE (image) FROM (\n"
    "  SELECT dataset, sample_id, number - 1 AS candidate, unnest(fields)\n"
    "  FROM (SELECT dataset, sample_id, generate_subscripts(candidates, 1) AS number, "
    "unnest(candidates) AS fields FROM frames))"
)


def write_catalog(storage: Storage) -> str:
    """Update what other programs read: ``catalog.sql``, and the current files of each table.

    Returns the path of ``catalog.sql``.
    """
    for table in table_paths(storage):
        show_current_files(storage, table, load_record(storage, table))
    is_relative = storage.is_local and "," not in storage.root  # a comma would separate two folders
    lines = ["-- All tables of this workspace as views: duckdb -init catalog.sql"]
    if is_relative:
        lines.append("-- If you move the workspace, change the next line or run its recipe again.")
        lines.append(f"SET file_search_path = {literal(storage.root)};")
    elif not storage.is_local:
        lines.append("-- Needs DuckDB's httpfs: INSTALL httpfs;")
    lines += [view.statement for view in make_views(storage, absolute=not is_relative)]
    storage.write("catalog.sql", "\n".join(lines).encode())
    return storage.path("catalog.sql")
