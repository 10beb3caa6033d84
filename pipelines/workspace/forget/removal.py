"""What a removal on request concerns: samples, and everything that identifies them."""

import logging
from collections.abc import Iterable
from dataclasses import asdict, dataclass, replace

import duckdb

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import SAMPLES, sample_id
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import literal, quote, scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten
from nextscale.infra.tables.forgotten import PENDING
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.own_files import own_parquet_files
from nextscale.infra.tables.records import load_versions
from nextscale.pipelines.engine.id_search import Ids, read_matches
from nextscale.pipelines.workspace.forget.documents import (
    find_documents,
    find_samples_in_documents,
    list_packed_sources,
    note_unknown_samples,
)

logger = logging.getLogger(__name__)

METADATA = "Other fields of a sample are in `metadata`: use metadata->>'user' = 'anna'"


@dataclass(frozen=True)
class Removal:
    """The samples to remove, and what identifies them in other files."""

    samples: frozenset[str]  # their ids, and those of videos without any other clip
    documents: frozenset[str]  # ids of all documents that contain them
    files: frozenset[str]  # their files with the source: SOURCE/URI
    keys: frozenset[str]  # keys and files that no other sample has
    hashes: frozenset[str]  # SHA-256 of files that no other sample has
    conditions: frozenset[str] = frozenset()  # the SQL that has selected them
    remains: frozenset[str] = frozenset()  # files in which `--verify` has found the samples

    def __or__(self, other: "Removal") -> "Removal":
        return Removal(**{name: ids | getattr(other, name) for name, ids in asdict(self).items()})

    def save(self, storage: Storage) -> None:
        storage.write_json(PENDING, {name: sorted(ids) for name, ids in asdict(self).items()})


def load_pending(storage: Storage) -> Removal | None:
    """Return the removal that was interrupted, if there is one."""
    try:
        values = storage.read_json(PENDING)
    except FileNotFoundError:
        return None
    return Removal(**{name: frozenset(ids) for name, ids in values.items()})


def select_samples(
    storage: Storage,
    where: str | None,
    names: Iterable[str],
    with_copies: bool,
    allow_empty: bool = False,
    dataset: str = "",
) -> Removal:
    """Return the removal of samples that match an SQL condition or have one of these ids or keys.

    The condition may use the columns of `samples`, and the scores of ``dataset``. ``with_copies``
    includes all samples with equal files, and those in the same groups of duplicates. Samples
    that only earlier versions of the tables contain are found, too. Names of samples that were
    removed before are skipped. Raises ConfigError for an invalid condition, an unknown name, and,
    unless ``allow_empty``, for a condition that matches no sample.
    """
    query = f"samples videos scores duplicates {where}"  # names the views that are needed
    with catalog.connect(storage, *catalog.machine_limits(), query=query, dataset=dataset) as con:
        views = {name for (name,) in con.execute("SELECT view_name FROM duckdb_views()").fetchall()}
        if "samples" not in views:
            raise ConfigError(f"{storage.path()} does not contain any samples: check the workspace")
        con.execute("CREATE TEMP TABLE removed (sample_id VARCHAR)")
        _add_earlier_samples(con, storage)
        if where is not None:
            _select_by_condition(con, where, "scores" in views)
            note_unknown_samples(con, storage)
            if not allow_empty and not con.execute("FROM removed LIMIT 1").fetchall():
                raise ConfigError(f"no sample matches: nothing was removed. {METADATA}")
        _select_by_name(con, storage, list(names))
        if "duplicates_exact" in views:
            _add_repeated_rows(con)
        if with_copies:
            _add_copies(con, views)
        conditions = frozenset(() if where is None else (where,))
        removal = _describe(con, storage, views)
        return replace(removal, conditions=conditions)


def earlier_removal(storage: Storage, names: Iterable[str]) -> Removal:
    """Return what these ids or keys show about samples that were removed before."""
    possible = _possible_ids(storage, names)
    samples = frozenset(forgotten.find(storage, possible))
    keys = frozenset(possible[id_] for id_ in samples) - samples
    return Removal(samples, find_documents(storage, samples), frozenset(), keys, frozenset())


def _possible_ids(storage: Storage, names: Iterable[str]) -> dict[str, str]:
    """Return these ids or keys by each id that their samples may have."""
    sources = {*storage.names(Tables.SAMPLES), *list_packed_sources(storage)}
    return {id_: name for name in names for id_ in (name, *(sample_id(s, name) for s in sources))}


def _add_earlier_samples(con: duckdb.DuckDBPyConnection, storage: Storage) -> None:
    """Add samples whose files have left the source to the view, because packs may contain them."""
    files: set[str] = set()
    for table in catalog.table_paths(storage, {"samples"}):
        versions = load_versions(storage, table)
        paths = {name: {*map(r.path, range(len(r.parts)))} for name, r in versions.items()}
        files |= set().union(*paths.values()) - paths.get(f"{table}/_table.json", set())
    if files:
        columns = ", ".join(map(quote, SAMPLES.names))
        earlier = f"SELECT {columns} FROM {scan_files(storage, sorted(files), by_name=True)}"
        con.execute(f"CREATE TABLE earlier AS FROM ({earlier}) ANTI JOIN samples USING (sample_id)")
        con.execute("ALTER VIEW samples RENAME TO current_samples")
        con.execute("CREATE VIEW samples AS FROM current_samples UNION ALL BY NAME FROM earlier")


def _select_by_condition(con: duckdb.DuckDBPyConnection, where: str, has_scores: bool) -> None:
    insert = "INSERT INTO removed SELECT sample_id FROM ({}) WHERE ({})"
    scores = "LEFT JOIN (SELECT * EXCLUDE (source, key, caption) FROM scores) USING (sample_id)"
    try:
        try:  # DuckDB would join the scores even if the condition does not use them
            con.execute(insert.format("FROM samples", where))
        except duckdb.BinderException:
            con.execute(insert.format(f"FROM samples {scores if has_scores else ''}", where))
    except duckdb.Error as error:
        message = str(error).partition("\n")[0]
        raise ConfigError(f"--where `{where}`: {message} {METADATA}") from None


def _select_by_name(con: duckdb.DuckDBPyConnection, storage: Storage, names: list[str]) -> None:
    if not names:
        return
    sql = "SELECT {0}, sample_id FROM samples WHERE {0} IN (SELECT unnest($names::VARCHAR[]))"
    either = f"{sql.format('sample_id')} UNION ALL {sql.format('key')}"
    found = con.execute(either, {"names": names}).fetchall()
    possible = _possible_ids(storage, names)
    found += [(possible[id_], id_) for id_ in find_samples_in_documents(storage, possible)]
    known = {name for name, _ in found} | {possible[i] for i in forgotten.find(storage, possible)}
    for name in names:
        if name not in known:
            raise ConfigError(f"--ids: no sample has the id or key `{name}`: nothing was removed")
    con.execute("INSERT INTO removed SELECT unnest(?::VARCHAR[])", [[id_ for _, id_ in found]])


def _add_repeated_rows(con: duckdb.DuckDBPyConnection) -> None:
    """Add the rows of a table that repeat an image with other captions. They share a document."""
    groups = 'SELECT "group" FROM duplicates_exact SEMI JOIN removed USING (sample_id)'
    con.execute(f"CREATE TABLE with_captions AS {groups} WHERE group_captions > 1")
    if not con.execute("FROM with_captions LIMIT 1").fetchall():
        return
    con.execute(r"""
        INSERT INTO removed
        WITH repeated AS (
            SELECT sample_id, (d."group", s.source, rtrim(s.table_row, '0123456789')) AS image
            FROM duplicates_exact AS d JOIN samples AS s USING (sample_id)
            WHERE d."group" IN (FROM with_captions) AND media = 'image'
                AND regexp_matches(s.table_row, '#\d+$')
        )
        SELECT sample_id FROM repeated
        WHERE image IN (SELECT image FROM repeated SEMI JOIN removed USING (sample_id))
    """)


def _add_copies(con: duckdb.DuckDBPyConnection, views: set[str]) -> None:
    """Add samples with equal files, and those in the same groups of duplicates."""
    ids = "SELECT sample_id FROM removed"
    selects = [
        f'SELECT sample_id FROM {quote(view)} WHERE "group" IN '
        f'(SELECT "group" FROM {quote(view)} WHERE sample_id IN ({ids}))'
        for view in sorted(views)
        if view.startswith("duplicates_")
    ]
    if hashes := _scores_with(con, views, "sha256"):
        same = f"SELECT sha256 FROM {hashes} WHERE sample_id IN ({ids})"
        selects.append(f"SELECT sample_id FROM {hashes} WHERE sha256 IN ({same})")
    if selects:
        con.execute(f"INSERT INTO removed {' UNION '.join(selects)}")


def _scores_with(con: duckdb.DuckDBPyConnection, views: set[str], name: str) -> str:
    """Return the SQL of ids and a column of the scores, or "". It is faster than `scores`."""
    selects = [
        f"SELECT sample_id, {name} FROM {quote(view)}"
        for view in sorted(views)
        if view.startswith("scores_") and name in con.sql(f"FROM {quote(view)} LIMIT 0").columns
    ]
    return f"({' UNION ALL '.join(selects)})" if selects else ""


def _column(con: duckdb.DuckDBPyConnection, sql: str, *lists: Iterable[str]) -> frozenset[str]:
    rows = con.execute(sql, [sorted(values) for values in lists]).fetchall()
    return frozenset(value for (value,) in rows if value is not None)


def _describe(con: duckdb.DuckDBPyConnection, storage: Storage, views: set[str]) -> Removal:
    """Return everything that identifies the samples in the table ``removed``, and nothing else."""
    chosen = "SELECT source, uri, key FROM samples SEMI JOIN removed USING (sample_id)"
    con.execute(f"CREATE TABLE chosen AS {chosen}")

    def only_removed(names: str) -> str:
        return (
            f"SELECT {names} FROM chosen EXCEPT SELECT {names} FROM samples "
            f"SEMI JOIN chosen USING ({names}) WHERE sample_id NOT IN (FROM removed)"
        )

    con.execute(f"CREATE TABLE gone AS {only_removed('source, uri')}")
    # Files of other kinds of sources contain several samples, and may get more.
    indexed = catalog.records(storage, {Tables.SAMPLES, Tables.VIDEOS, Tables.LINKS})
    folders = [record.table for record in indexed if record.metadata.get("kind") == "folder"]
    sources = ", ".join(literal(parse_table(table).name) for table in folders)
    single_files = f"FROM gone WHERE source IN ({sources or 'NULL'})"
    samples = _column(con, "FROM removed")
    if "videos" in views:  # whose clips are all removed
        samples |= _column(con, "SELECT sample_id FROM videos SEMI JOIN gone USING (source, uri)")
    hashes, renamed = _find_hashes(con, storage, views)
    samples |= renamed
    return Removal(
        samples=samples,
        documents=find_documents(storage, samples),
        files=_column(con, f"SELECT source || '/' || uri {single_files}"),
        keys=_column(con, f"({only_removed('key')}) UNION SELECT uri {single_files}"),
        hashes=hashes,
    )


def _find_hashes(
    con: duckdb.DuckDBPyConnection, storage: Storage, views: set[str]
) -> tuple[frozenset[str], frozenset[str]]:
    """Return the hashes that only removed samples have, and their samples in all versions.

    A file that was renamed is another sample in earlier versions.
    """
    if not (scores := _scores_with(con, views, "sha256")):
        return frozenset(), frozenset()
    hashes = _column(con, f"SELECT sha256 FROM {scores} SEMI JOIN removed USING (sample_id)")
    files = own_parquet_files(storage, Tables.SCORES)
    equal = read_matches(storage, files, {"sha256": Ids(hashes)}, ["sample_id", "sha256"])
    others = "sample_id NOT IN (FROM removed)"
    shared = f"SELECT sha256 FROM {scores} WHERE sample_id IN (SELECT unnest(?::VARCHAR[]))"
    hashes -= _column(con, f"{shared} AND {others}", {row["sample_id"] for row in equal})
    samples = frozenset(row["sample_id"] for row in equal if row["sha256"] in hashes)
    if edits := _scores_with(con, views, "input_hashes"):
        used = f"SELECT unnest(input_hashes) FROM {edits} WHERE {others}"
        outputs = f"SELECT sha256 FROM {scores} SEMI JOIN removed USING (sample_id)"
        if inputs := _column(con, f"{outputs} INTERSECT {used}"):
            condition = f"list_contains(input_hashes, '{min(inputs)}')"
            logger.warning(
                f"note: {len(inputs):,} removed images stay as inputs of other edits. To "
                f'remove these too, use --where "{condition}"'
            )
            hashes -= inputs
    return hashes, samples
