"""What a removal on request concerns: samples, and everything that identifies them."""

import itertools
import logging
from collections.abc import Iterable
from dataclasses import asdict, dataclass, replace

import duckdb
import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import SAMPLES, TASKS, doc_id, sample_id
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import literal, quote, scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten
from nextscale.infra.tables.forgotten import PENDING
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.own_files import parquet_files
from nextscale.infra.tables.records import load_versions

logger = logging.getLogger(__name__)

METADATA = "Other fields of a sample are in `metadata`: use metadata->>'user' = 'anna'"


@dataclass(frozen=True)
class Removal:
    """The samples to remove, and what identifies them in other files."""

    samples: frozenset[str]  # their ids, and those of videos without any other clip
    documents: frozenset[str]  # ids of all documents that they may be in
    files: frozenset[str]  # their files with the source: SOURCE/URI
    keys: frozenset[str]  # keys and files that no other sample has
    hashes: frozenset[str]  # SHA-256 of files that no other sample has
    conditions: frozenset[str] = frozenset()  # the SQL that has selected them
    # Those of the documents whose samples are unknown by now, so that they may be among these
    orphans: frozenset[str] = frozenset()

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
    with catalog.connect(storage, dataset=dataset) as con:
        views = {name for (name,) in con.execute("SELECT view_name FROM duckdb_views()").fetchall()}
        if "samples" not in views:
            raise ConfigError(f"{storage.path()} does not contain any samples: check the workspace")
        con.execute("CREATE TEMP TABLE removed (sample_id VARCHAR)")
        _add_earlier_samples(con, storage)
        if where is not None:
            _select_by_condition(con, where, "scores" in views)
            if not allow_empty and not con.execute("FROM removed LIMIT 1").fetchall():
                raise ConfigError(f"no sample matches: nothing was removed. {METADATA}")
        orphans = _find_orphans(con, storage)
        _select_by_name(con, storage, list(names), orphans)
        if "duplicates_exact" in views:
            _add_repeated_rows(con)
        if with_copies:
            _add_copies(con, views)
        conditions = frozenset(() if where is None else (where,))
        removal = _describe(con, storage, views)
        documents, orphans = removal.documents | orphans, orphans - removal.documents
        return replace(removal, documents=documents, conditions=conditions, orphans=orphans)


def _find_orphans(con: duckdb.DuckDBPyConnection, storage: Storage) -> frozenset[str]:
    """Return the tokenized or packed documents that no version of the documents contains."""

    def ids_in(*folders: str) -> str:
        files = [path for folder in folders for path in parquet_files(storage, folder, "doc_id")]
        if not files:
            return "SELECT NULL::VARCHAR"
        return f"SELECT doc_id FROM {scan_files(storage, files, by_name=True)}"

    orphans = con.execute(f"{ids_in('tokens', 'packs')} EXCEPT {ids_in('documents')}").fetchall()
    return frozenset(id_ for (id_,) in orphans if id_ is not None)


def _documents_of(storage: Storage, samples: Iterable[str]) -> frozenset[str]:
    """Return the ids that documents of one of these samples may have."""
    choices = itertools.product(storage.names(Tables.DOCUMENTS), TASKS, samples)
    return frozenset(doc_id(dataset, task, [sample]) for dataset, task, sample in choices)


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
        con.execute("ALTER VIEW samples RENAME TO current_samples")
        con.execute(
            "CREATE VIEW samples AS FROM current_samples UNION ALL BY NAME "
            f"FROM ({earlier}) ANTI JOIN current_samples USING (sample_id)"
        )


def _select_by_condition(con: duckdb.DuckDBPyConnection, where: str, has_scores: bool) -> None:
    scores = "LEFT JOIN (SELECT * EXCLUDE (source, key, caption) FROM scores) USING (sample_id)"
    rows = f"SELECT * FROM samples {scores if has_scores else ''}"
    try:
        con.execute(f"INSERT INTO removed SELECT sample_id FROM ({rows}) WHERE ({where})")
    except duckdb.Error as error:
        message = str(error).partition("\n")[0]
        raise ConfigError(f"--where `{where}`: {message} {METADATA}") from None


def _select_by_name(
    con: duckdb.DuckDBPyConnection, storage: Storage, names: list[str], orphans: frozenset[str]
) -> None:
    sources = storage.names(Tables.SAMPLES)
    for name in names:
        sql = "SELECT DISTINCT sample_id FROM samples WHERE sample_id = $name OR key = $name"
        ids = con.execute(sql, {"name": name}).fetchall()
        possible = [name, *(sample_id(source, name) for source in sources)]
        ids = ids or [(id_,) for id_ in possible if _documents_of(storage, [id_]) & orphans]
        if ids:
            con.executemany("INSERT INTO removed VALUES (?)", ids)
        elif not forgotten.find(storage, possible):
            raise ConfigError(f"--ids: no sample has the id or key `{name}`: nothing was removed")


def _add_repeated_rows(con: duckdb.DuckDBPyConnection) -> None:
    """Add the rows of a table that repeat an image with other captions. They share a document."""
    con.execute(r"""
        INSERT INTO removed
        WITH repeated AS (
            SELECT sample_id, (d."group", s.source, rtrim(s.key, '0123456789')) AS image
            FROM duplicates_exact AS d JOIN samples AS s USING (sample_id)
            WHERE group_captions > 1 AND media = 'image' AND regexp_matches(s.key, '#\d+$')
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
    if _has_hashes(con, views):
        same = f"SELECT sha256 FROM scores WHERE sample_id IN ({ids})"
        selects.append(f"SELECT sample_id FROM scores WHERE sha256 IN ({same})")
    if selects:
        con.execute(f"INSERT INTO removed {' UNION '.join(selects)}")


def _has_hashes(con: duckdb.DuckDBPyConnection, views: set[str]) -> bool:
    return "scores" in views and "sha256" in con.sql("FROM scores LIMIT 0").columns


def _find_earlier(storage: Storage, hashes: frozenset[str]) -> frozenset[str]:
    """Return the samples with these files in all versions, because files may have been renamed."""
    samples: set[str] = set()
    for path in parquet_files(storage, Tables.SCORES, "sha256"):
        rows = storage.read_table(path, ["sample_id", "sha256"])
        is_equal = pc.is_in(rows["sha256"], pa.array(sorted(hashes), pa.string()))
        samples.update(rows.filter(is_equal)["sample_id"].to_pylist())
    return frozenset(samples)


def _describe(con: duckdb.DuckDBPyConnection, storage: Storage, views: set[str]) -> Removal:
    """Return everything that identifies the samples in the table ``removed``, and nothing else."""
    removed, others = (f"sample_id {which} (FROM removed)" for which in ("IN", "NOT IN"))

    def column(sql: str) -> frozenset[str]:
        return frozenset(value for (value,) in con.execute(sql).fetchall() if value is not None)

    def only_removed(name: str, view: str) -> str:
        return (
            f"SELECT {name} FROM {view} WHERE {removed} EXCEPT "
            f"SELECT {name} FROM {view} WHERE {others}"
        )

    gone = only_removed("source, uri", "samples")
    # Files of other kinds of sources contain several samples, and may get more.
    folders = [r.table for r in catalog.records(storage) if r.metadata.get("kind") == "folder"]
    sources = ", ".join(literal(parse_table(table).name) for table in folders)
    single_files = f"FROM ({gone}) WHERE source IN ({sources or 'NULL'})"
    samples = column("FROM removed")
    if "videos" in views:  # whose clips are all removed
        samples |= column(f"SELECT sample_id FROM videos SEMI JOIN ({gone}) USING (source, uri)")
    hashes: frozenset[str] = frozenset()
    if _has_hashes(con, views):
        hashes = column(only_removed("sha256", "scores"))
        samples |= _find_earlier(storage, hashes)
        if "input_hashes" in con.sql("FROM scores LIMIT 0").columns:
            is_output = f"sha256 IN (SELECT unnest(input_hashes) FROM scores WHERE {others})"
            if inputs := column(f"SELECT sha256 FROM scores WHERE {removed} AND {is_output}"):
                condition = f"list_contains(input_hashes, '{min(inputs)}')"
                logger.warning(
                    f"note: {len(inputs):,} removed images stay as inputs of other edits. To "
                    f'remove these too, use --where "{condition}"'
                )
                hashes -= inputs
    documents = _documents_of(storage, samples)
    # Documents may have several samples.
    if files := parquet_files(storage, Tables.DOCUMENTS, "sample_ids"):
        has_removed = "list_has_any(sample_ids, (SELECT list(sample_id) FROM removed))"
        versions = scan_files(storage, files, by_name=True)
        documents |= column(f"SELECT doc_id FROM {versions} WHERE {has_removed}")
    return Removal(
        samples=samples,
        documents=documents,
        files=column(f"SELECT source || '/' || uri {single_files}"),
        keys=column(only_removed("key", "samples")) | column(f"SELECT uri {single_files}"),
        hashes=hashes,
    )
