"""Write ``catalog.sql``, with which DuckDB reads a workspace without nextscale.

The script defines the views of `catalog`, and adds a comment to each view and column. All paths go
through one macro, so the views can be saved in a database file, next to those of other workspaces.
"""

import json
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path

import duckdb
import pyarrow as pa
import pyarrow.parquet as pq

from nextscale.infra.schema import digest
from nextscale.infra.sql import catalog, databases
from nextscale.infra.sql.queries import View, file_pattern, literal, quote
from nextscale.infra.sql.view_columns import split_level
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.current_files import link_current_parts
from nextscale.infra.tables.names import TAGS, Tables, parse_table
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.infra.tables.tags import follow_sources, list_tags

CATALOG = "catalog.sql"
DESCRIPTIONS = Path(__file__).with_name("descriptions.json")
"""The texts of the reference of tables, from which `docs.tools.reference_docs` writes this file."""
_TITLE = "All tables of this workspace as views"
_HEAD_BYTES = 8192  # The macro with the workspace's folder is within this start of a catalog.
_STRING_LITERAL = re.compile(r"'(?:[^']|'')*'")
_PATH = r"(?:[^']|'')*"
_FILE_LIST = re.compile(
    rf"\[workspace_path\('(?P<first>{_PATH})'\)(?:, workspace_path\('{_PATH}'\))*\]"
)
_COMMENTS_HEADING = "\n-- The descriptions of the views and their columns, whose hash is"


def write_catalog(storage: Storage) -> str:
    """Update what other programs read: ``catalog.sql``, and the current files of each table.

    Returns the path of ``catalog.sql``.
    """
    # Only the view of the outcomes knows which of their parts are outdated.
    tables = catalog.table_paths(storage, set(Tables) - {Tables.OUTCOMES})
    records = {table: load_record(storage, table) for table in tables}
    complete = {table: record for table, record in records.items() if record}
    contested = _find_contested(complete)
    for table, record in records.items():
        link_current_parts(storage, table, None if table in contested else record)

    for tag in list_tags(storage):
        if follow_sources(storage, tag) or not _names_workspace(storage, tag):
            write_tag_catalog(storage, tag)

    views = _refuse_ambiguous(storage, catalog.make_views(storage), complete)
    definitions = _define_views(storage, [view.statement for view in views])
    previous = ""
    with suppress(FileNotFoundError):
        previous = storage.read(CATALOG).decode(errors="replace")
    if previous.startswith(definitions + _COMMENTS_HEADING):
        return storage.path(CATALOG)

    # Finding the columns for the comments means creating all views, so the comments are reused.
    scores = _describe_scores(storage)
    heading = f"{_COMMENTS_HEADING} {_hash_columns(storage, definitions, scores)}\n"
    _, has_same_columns, comments = previous.partition(heading)
    if not has_same_columns:
        comments = "".join(_comment_statements(storage, views, scores))
    storage.write(CATALOG, (definitions + heading + comments).encode())
    return storage.path(CATALOG)


def _find_contested(records: Mapping[str, TableRecord]) -> set[str]:
    """Return the tables that datasets, or the levels of one dataset, use in different versions.

    The folder of such a table would show the rows of whichever recipe has run last.
    """
    contested = set(_list_shared(records))
    for table in filter(Tables.TOKENS.includes, records):
        dataset, level, _ = split_level(parse_table(table).name)
        documents = records.get(Tables.DOCUMENTS.of(dataset))
        if documents is None or not records[table].has_other_settings(documents):
            continue
        # At the same level, the tokens are only outdated. Texts have no level.
        if documents.metadata.get("level") not in (level, None):
            contested.add(documents.table)
    return contested


def _list_shared(records: Mapping[str, TableRecord]) -> dict[str, set[str]]:
    """Return the settings of each table that the datasets' decisions have read with several."""
    settings_in_use = defaultdict(set)
    for table, record in records.items():
        if Tables.DECISIONS.includes(table):
            for input_table, settings in record.inputs.items():
                settings_in_use[input_table].add(settings)
    return {table: settings for table, settings in settings_in_use.items() if len(settings) > 1}


def _refuse_ambiguous(
    storage: Storage, views: Sequence[View], records: Mapping[str, TableRecord]
) -> list[View]:
    """Let the view of a table fail if datasets have computed its values in different ways."""
    guards = {}
    for table, all_settings in sorted(_list_shared(records).items()):
        versions = (load_record(storage, table, settings) for settings in all_settings)
        if len({version.row_spec for version in versions if version}) > 1:
            kind, _, group = parse_table(table)
            message = (
                f"datasets with different settings share {table}: use the view `results` or "
                "`nextscale sql RECIPE`. If they should be equal, run each of their recipes again"
            )
            guards[f"{kind}_{group}" if group else kind] = f"error({literal(message)})"
    return [
        View(view.name, f"SELECT * FROM ({view.sql}) WHERE {guards[view.name]}")
        if view.name in guards
        else view
        for view in views
    ]


def _names_workspace(storage: Storage, tag: str) -> bool:
    """Return whether a tag has a ``catalog.sql``, and it reads the workspace's present folder."""
    try:
        start = storage.read(f"{TAGS}/{tag}/{CATALOG}", length=_HEAD_BYTES)
    except FileNotFoundError:
        return False
    return f"AS {literal(file_pattern(storage))} || path;".encode() in start


def write_tag_catalog(storage: Storage, tag: str) -> None:
    """Write the ``catalog.sql`` of a tag, whose views are in a schema of the same name."""
    statements = catalog.in_schema(tag, catalog.make_views(Storage(storage.root, tag)))
    title = f"The tables of a tag as views, such as {tag}.results"
    storage.write(f"{TAGS}/{tag}/{CATALOG}", _define_views(storage, statements, title).encode())


def _hash_columns(storage: Storage, definitions: str, scores: Mapping[str, str]) -> str:
    """Return a hash of all that decides the views' columns and their descriptions."""

    @cache
    def read_columns(path: str) -> str:
        try:
            with storage.open(path.replace("''", "'")) as file:
                schema = pq.read_schema(file)
            return json.dumps([(field.name, str(field.type)) for field in schema])
        except OSError, pa.ArrowException:
            return path  # It is a glob, or a damaged file.

    # DuckDB takes the columns of a list of files from the first one.
    without_files = _FILE_LIST.sub(lambda match: read_columns(match["first"]), definitions)
    return digest(without_files, json.dumps(scores), DESCRIPTIONS.read_text(encoding="utf-8"))


def _define_views(storage: Storage, statements: Sequence[str], title: str = _TITLE) -> str:
    """Return SQL that creates the views, and names the workspace's folder only in one macro."""
    folder = literal(file_pattern(storage))
    folder_prefix = folder.removesuffix("'")

    def use_macro(match: re.Match[str]) -> str:
        if not match[0].startswith(folder_prefix):
            return match[0]
        return f"workspace_path('{match[0].removeprefix(folder_prefix)})"

    lines = [f"-- {title}: duckdb -init catalog.sql"]
    if not storage.is_local:
        lines.append("-- DuckDB needs its extension httpfs, and the store's keys: CREATE SECRET.")
    lines.append("-- If you move the workspace, change the next line or run its recipe again.")
    lines.append(f"CREATE OR REPLACE MACRO workspace_path(path) AS {folder} || path;\n")
    lines += [_STRING_LITERAL.sub(use_macro, statement) for statement in statements]
    return "\n".join(lines)


def _comment_statements(
    storage: Storage, views: Sequence[View], scores: dict[str, str]
) -> Iterator[str]:
    """Yield a COMMENT statement for each view and column that has a description.

    ``scores`` has the descriptions of the operators' columns.
    """
    descriptions = json.loads(DESCRIPTIONS.read_text(encoding="utf-8"))
    for view, columns in _list_columns(storage, views).items():
        # A view such as `scores_models` has the description of its kind.
        described = descriptions["views"].get(view) or descriptions["views"].get(view.split("_")[0])
        if described is None:
            continue
        yield f"COMMENT ON VIEW {quote(view)} IS {literal(described['text'])};\n"

        texts = scores | descriptions["shared_columns"] | described["columns"]
        for column in columns:
            if texts.get(column):
                name = f"{quote(view)}.{quote(column)}"
                yield f"COMMENT ON COLUMN {name} IS {literal(texts[column])};\n"


def _list_columns(storage: Storage, views: Sequence[View]) -> dict[str, list[str]]:
    """Return the column names of each view. A comment on any other name would be an error."""
    with databases.borrow(storage, threads=1) as connection:
        for view in views:
            # A damaged file only costs the comments of its views.
            with suppress(duckdb.Error):
                connection.execute(view.statement)
        columns = connection.execute(
            "SELECT table_name, list(column_name ORDER BY column_index) FROM duckdb_columns() "
            "WHERE NOT internal GROUP BY ALL ORDER BY ALL"
        )
        return dict(columns.fetchall())


def _describe_scores(storage: Storage) -> dict[str, str]:
    """Return the description of each score by its names in the views, also for custom operators."""
    texts = {}
    for record in catalog.records(storage, {Tables.SCORES}):
        group = parse_table(record.table).group
        texts[f"{group}_error"] = f"why the score group `{group}` failed"
        for name, _, unit, meaning in record.metadata.get("columns", ()):
            texts[name] = f"{meaning} [{unit}]" if unit else meaning
            texts[f"score_{name}"] = texts[name]
    return texts
