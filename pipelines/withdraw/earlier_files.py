"""Compare a blocklist with the files that samples have had in earlier versions and in tags.

These files cannot be read any more, but the workspace has their SHA-256, their URLs and their
metadata. A match is stored as a former row of the blocklist's table, where `forget` finds it.
"""

from collections.abc import Iterator

import duckdb
import pyarrow as pa

from nextscale.infra.schema import CONTENT_HASHES
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.former_samples import write_former_rows
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import load_record, load_versions
from nextscale.infra.tables.stored_files import Files, list_stored_files, split_files
from nextscale.operators.image.blocklist import STAGE, Matcher, listed_error
from nextscale.pipelines.decisions.columns import score_schema
from nextscale.pipelines.recipes.recipe import Recipe

_BATCH_ROWS = 65_536
# For each column of samples or scores, this has a kind of value and SQL for the values.
_VALUES = {
    "metadata": ("metadata", "metadata"),
    "downloads": ("url", "unnest(flatten([[item.url, item.final_url] FOR item IN downloads]))"),
    CONTENT_HASHES.name: ("sha256", f"unnest({CONTENT_HASHES.name}).content_hash"),
    "sha256": ("sha256", "sha256"),
    "md5": ("md5", "md5"),
}


def find_earlier_blocked(recipe: Recipe) -> frozenset[str]:
    """Return the ids of the samples that have had a listed file, but no longer have it."""
    if recipe.blocklist is None:
        return frozenset()
    storage = recipe.storage
    matcher = recipe.blocklist.open()
    own_sources = {source.name for source in recipe.sources}
    versions = load_versions(storage, Tables.DECISIONS.of(recipe.dataset)).values()
    tables = {table for record in versions for table in record.inputs}
    sources = own_sources | {
        parse_table(item).name for item in tables if Tables.SAMPLES.includes(item)
    }

    ids: set[str] = set()
    with databases.borrow(storage, *databases.machine_limits()) as con:
        for source in sorted(sources):
            query = _select_earlier_values(storage, source, is_checked=source in own_sources)
            kinds = dict(_match_values(con, matcher, query)) if query else {}
            if not kinds:
                continue
            rows = [
                {"sample_id": id_, "blocked": kind, "error": listed_error(kind)}
                for id_, kind in kinds.items()
            ]
            con.register("listed", pa.Table.from_pylist(rows, score_schema([recipe.blocklist])))
            write_former_rows(con, storage, Tables.SCORES.of(source, STAGE), "FROM listed")
            ids.update(kinds)
    return frozenset(ids)


def _select_earlier_values(storage: Storage, source: str, *, is_checked: bool) -> str:
    """Return a query for the ``sample_id``, ``kind`` and ``value`` that only old rows have, or "".

    Unless the present files of the source are ``is_checked`` by the list, all its rows are old.
    """
    tables = [Tables.SAMPLES.of(source)]
    tables += (Tables.SCORES.of(source, name) for name in storage.names(Tables.SCORES.of(source)))
    records = [load_record(storage, table) for table in tables if is_checked]
    current = {path for record in filter(None, records) for path in record.paths()}
    groups = (files for table in tables for files in list_stored_files(storage, table))
    present, earlier = (_select_values(storage, side) for side in split_files(groups, current))
    return f"({earlier}) EXCEPT ({present})" if earlier and present else earlier


def _select_values(storage: Storage, groups: list[Files]) -> str:
    return " UNION ALL ".join(
        f"SELECT sample_id, '{kind}' AS kind, {value} AS value FROM {scan_files(storage, paths)}"
        for paths, columns in groups
        for kind, value in (_VALUES[column] for column in columns if column in _VALUES)
    )


def _match_values(
    con: duckdb.DuckDBPyConnection, matcher: Matcher, query: str
) -> Iterator[tuple[str, str]]:
    """Yield the id of each listed sample in the result of a query, with the kind of its list."""
    rows = con.sql(f"SELECT DISTINCT * FROM ({query}) WHERE value IS NOT NULL ORDER BY ALL")
    for batch in rows.to_arrow_reader(_BATCH_ROWS):
        for sample_id, kind, value in zip(*batch.to_pydict().values(), strict=True):
            if kind == "url":
                listed = matcher.match_url(value)
            elif kind == "metadata":
                listed = matcher.match_metadata(value)
            else:
                listed = matcher.match_hash(kind, value)
            if listed:
                yield sample_id, listed
