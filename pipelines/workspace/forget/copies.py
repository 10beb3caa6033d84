"""Extend a takedown to exact copies of the requested samples, and find their near-duplicates.

The functions read the catalog's views, and the table ``removed`` with the ids of the request.
"""

import logging
from collections.abc import Iterable
from typing import NamedTuple

import duckdb

from nextscale.infra.schema import REPEATED_KEY
from nextscale.infra.sql.queries import quote
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.own_files import own_parquet_files, parquet_files
from nextscale.pipelines.engine.id_search import Ids, read_matches

logger = logging.getLogger(__name__)

IN_LIST = "IN (SELECT unnest(?::VARCHAR[]))"
"""The SQL test that a value is in a list, which is passed as a parameter of `select_values`."""
KEY_OWNERS = f"""
    SELECT source, key FROM samples SEMI JOIN removed USING (sample_id)
    WHERE error.type IS DISTINCT FROM '{REPEATED_KEY}'
"""
"""SQL for the keys of the removed samples. A row that only repeats a key does not own it."""


class Content(NamedTuple):
    """The content of the removed samples."""

    hashes: frozenset[str]  # Their values of `sha256` and `content_hash`.
    # These ids had the content in earlier versions, before their files were renamed or replaced.
    # Their rows must be removed, but the ids may return with other content.
    former_samples: frozenset[str]


def select_values(
    con: duckdb.DuckDBPyConnection, sql: str, *lists: Iterable[str]
) -> frozenset[str]:
    """Return the non-null values of a one-column query. ``lists`` fill its ``?`` parameters."""
    rows = con.execute(sql, [sorted(values) for values in lists]).fetchall()
    return frozenset(value for (value,) in rows if value is not None)


def add_samples(con: duckdb.DuckDBPyConnection, ids: Iterable[str]) -> None:
    """Add sample ids to the SQL table ``removed``, which collects the samples of a takedown."""
    con.execute("INSERT INTO removed SELECT unnest(?::VARCHAR[])", [sorted(ids)])


def add_identical_samples(
    con: duckdb.DuckDBPyConnection, storage: Storage, views: set[str]
) -> Content:
    """Extend a takedown to all samples with the same content or key as a removed sample.

    Args:
        con: The connection with the table ``removed``, to which the ids are added.
        storage: The workspace. Old versions of its scores are searched, too.
        views: The names of the connection's views.

    Returns:
        The content hashes, and the ids of samples that only had this content in the past.
    """
    hashes = _hashes_of_removed(con, storage, views)
    hashes -= _outputs_of_other_edits(con, views, hashes)

    files = own_parquet_files(storage, Tables.SCORES)
    scored_rows = read_matches(storage, files, {"sha256": Ids(hashes)}, ["sample_id"])
    indexed_sql = f"SELECT sample_id FROM samples WHERE content_hash {IN_LIST}"
    matches = select_values(con, indexed_sql, hashes) | {row["sample_id"] for row in scored_rows}

    other_ids = matches - select_values(con, "FROM removed")
    if other_ids:
        current_hashes = f"""
            SELECT sample_id, content_hash AS hash FROM current_samples
            UNION ALL FROM {_scores_with(con, views, "sha256")}
        """
        # Add the matches that still have this content. A sample without a current hash, because
        # it has failed or was not scored, is assumed to be unchanged.
        unchanged_sql = f"""
            SELECT sample_id FROM ({current_hashes}) WHERE sample_id {IN_LIST}
            GROUP BY sample_id HAVING count(hash) = 0 OR bool_or(hash {IN_LIST})
        """
        add_samples(con, select_values(con, unchanged_sql, other_ids, hashes))

    # Later runs block all rows with the key of a removed sample, so these rows are removed now too.
    # `KEY_OWNERS` selects the (source, key) of the removed samples.
    same_key = f"SELECT sample_id FROM samples SEMI JOIN ({KEY_OWNERS}) USING (source, key)"
    add_samples(con, select_values(con, same_key))
    return Content(hashes, frozenset(other_ids - select_values(con, "FROM removed")))


def find_caption_heirs(con: duckdb.DuckDBPyConnection, storage: Storage) -> frozenset[str]:
    """Return the ids of other copies that have inherited a removed sample's caption.

    Earlier versions are searched too, because packs and exports may still contain their captions.
    """
    removed = select_values(con, "FROM removed")
    files = own_parquet_files(storage, Tables.DUPLICATES)
    rows = read_matches(storage, files, {"inherited_from": Ids(removed)}, ["sample_id"])
    return frozenset(row["sample_id"] for row in rows) - removed


def find_near_duplicates(con: duckdb.DuckDBPyConnection, views: set[str]) -> frozenset[str]:
    """Return the ids of other samples that deduplication has grouped with the removed ones.

    ``con`` has the ids of the removed samples in its table ``removed``.
    """
    ids: set[str] = set()
    for view in views:
        if view.startswith("duplicates_"):
            groups = (
                f"SELECT duplicate_group FROM {quote(view)} SEMI JOIN removed USING (sample_id)"
            )
            members = f"SELECT sample_id FROM {quote(view)} WHERE duplicate_group IN ({groups})"
            ids |= select_values(con, f"{members} EXCEPT FROM removed")
    return frozenset(ids)


def find_inputs_of_edits(
    con: duckdb.DuckDBPyConnection, views: set[str], hashes: frozenset[str]
) -> frozenset[str]:
    """Return the hashes of removed images that remain as inputs of other edits, with a warning."""
    edits = _scores_with(con, views, "input_hashes")
    inputs = f"SELECT unnest(input_hashes) AS hash FROM {edits} ANTI JOIN removed USING (sample_id)"
    used = select_values(con, f"FROM ({inputs}) WHERE hash::VARCHAR {IN_LIST}", hashes)
    if used:
        condition = f"list_contains(input_hashes, '{min(used)}')"
        logger.warning(
            f"note: {len(used):,} removed images stay as inputs of other edits. To "
            f'remove these too, use --where "{condition}"'
        )
    return used


def _outputs_of_other_edits(
    con: duckdb.DuckDBPyConnection, views: set[str], hashes: frozenset[str]
) -> frozenset[str]:
    """Return the hashes of removed output images that also result from edits of other inputs.

    Such edits are different samples, so a takedown of edits leaves them and only logs a warning.
    If the takedown includes any sample that is not an edit, the result is empty.
    """
    # Only edits have `files`. Their `sha256` is the hash of the output image.
    not_edits = "FROM samples SEMI JOIN removed USING (sample_id) WHERE files IS NULL LIMIT 1"
    if con.execute(not_edits).fetchall():
        return frozenset()

    query = f"""
        WITH edits AS (
            FROM {_scores_with(con, views, "sha256")}
            JOIN {_scores_with(con, views, "input_hashes")} USING (sample_id)
            WHERE sha256::VARCHAR {IN_LIST}
        )
        SELECT sha256 FROM edits
        ANTI JOIN (FROM edits SEMI JOIN removed USING (sample_id)) USING (sha256, input_hashes)
    """
    shared = select_values(con, query, hashes)
    if shared:
        logger.warning(
            f"note: {len(shared):,} removed images stay as outputs of other edits. To remove these "
            f"too, use --where \"sha256 = '{min(shared)}'\""
        )
    return shared


def _hashes_of_removed(
    con: duckdb.DuckDBPyConnection, storage: Storage, views: set[str]
) -> frozenset[str]:
    """Return the content hashes of the removed samples, from old score files if necessary.

    ``con`` has the ids of these samples in its table ``removed``.
    """
    only_removed = "SEMI JOIN removed USING (sample_id)"
    hashes = select_values(con, f"SELECT content_hash FROM samples {only_removed}")
    scores = _scores_with(con, views, "sha256")
    scored = con.execute(f"FROM {scores} {only_removed} WHERE sha256 IS NOT NULL").fetchall()
    hashes |= {sha256 for _, sha256 in scored}

    unscored = select_values(con, "FROM removed") - {sample_id for sample_id, _ in scored}
    if unscored:
        files = parquet_files(storage, Tables.SCORES, "sha256")
        rows = read_matches(storage, files, {"sample_id": Ids(unscored)}, ["sha256"])
        hashes |= {row["sha256"] for row in rows if row["sha256"]}
    return hashes


def _scores_with(con: duckdb.DuckDBPyConnection, views: set[str], name: str) -> str:
    """Return SQL for the sample ids and one score column, which is faster than the view `scores`.

    The query has no rows if no score group has the column.
    """
    selects = [
        f"SELECT sample_id, {name} FROM {quote(view)}"
        for view in sorted(views)
        if view.startswith("scores_") and name in con.sql(f"FROM {quote(view)} LIMIT 0").columns
    ]
    no_rows = f"SELECT '' AS sample_id, NULL AS {name} WHERE false"
    return f"({' UNION ALL '.join(selects) or no_rows})"
