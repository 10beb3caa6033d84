"""Resolve a takedown request to its samples, and to everything that identifies them.

The request's ids are collected in the temporary DuckDB table ``removed``, which is then extended by
their copies. The result is a `Removal`, which is stored until the takedown is finished.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Set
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
from nextscale.infra.tables.records import load_versions
from nextscale.pipelines.workspace.forget.copies import (
    IN_LIST,
    KEY_OWNERS,
    Content,
    add_identical_samples,
    add_samples,
    find_caption_heirs,
    find_inputs_of_edits,
    find_near_duplicates,
    select_values,
)
from nextscale.pipelines.workspace.forget.documents import (
    find_documents,
    find_samples_in_documents,
    list_packed_sources,
    warn_about_unknown_samples,
)
from nextscale.pipelines.workspace.forget.footage import remove_footage

SAMPLE_TABLES = frozenset({Tables.LINKS, Tables.VIDEOS, Tables.SAMPLES})
"""The kinds of tables that list the samples of a source."""
METADATA = "Other fields of a sample are in `metadata`: use metadata->>'user' = 'anna'"
# A key such as 17 or "cat" is too common in other files for `--verify` to search for it.
_COMMON_KEY = re.compile(r"[\w -]{1,15}|[\d.]+")
# A video is removed with its last clip. Clips have the place of their video in a tar or a table.
_FIND_EMPTIED_VIDEOS = """
    CREATE TABLE emptied_videos AS
    WITH clips AS (
        SELECT sample_id, to_json((source, uri, "offset", table_row)) AS place FROM current_samples
        WHERE uri IN (SELECT uri FROM current_samples SEMI JOIN removed USING (sample_id))
    )
    FROM videos WHERE to_json((source, uri, "offset", table_row)) IN (
        SELECT place FROM clips GROUP BY place HAVING bool_and(sample_id IN (FROM removed))
    )
"""


@dataclass(frozen=True)
class Removal:
    """The samples to remove, and what identifies them in other files."""

    samples: frozenset[str]  # The ids of the samples, and of videos that lose their last clip.
    documents: frozenset[str]  # The ids of all documents that contain the samples.
    files: frozenset[str]  # The samples' files in folder sources, as SOURCE/URI.
    keys: frozenset[str]  # The keys and file names that no other sample has.
    hashes: frozenset[str]  # The content hashes that no other sample has.
    conditions: frozenset[str] = frozenset()  # The SQL conditions that selected the samples.
    remains: frozenset[str] = frozenset()  # The files in which `--verify` has found the samples.
    blocked: frozenset[str] = frozenset()  # No later run may add these ids and content hashes.
    # The user must decide about these samples, which are named as in `_name_samples`:
    identical: frozenset[str] = frozenset()  # They are included because of their content or key.
    ambiguous: frozenset[str] = frozenset()  # They are included by a key of several sources.
    near_duplicates: frozenset[str] = frozenset()  # They are similar, and not included.

    def __or__(self, other: "Removal") -> "Removal":
        """Merge two takedowns by taking the union of each field."""
        return Removal(**{name: ids | getattr(other, name) for name, ids in asdict(self).items()})

    def save(self, storage: Storage) -> None:
        """Store the takedown as pending, so that it can resume after an interruption."""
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
    *,
    with_copies: bool,
    allow_empty: bool = False,
    dataset: str = "",
) -> Removal:
    """Resolve a takedown request to the samples to remove, without changing the workspace.

    Samples that only earlier versions of the tables contain are found, too.

    Args:
        storage: The workspace.
        where: An SQL condition over the columns of `samples` and the scores, or None.
        names: Sample ids or keys. Names of samples that were removed before are skipped.
        with_copies: Whether to include near-duplicates. Identical samples are always included.
        allow_empty: Whether ``where`` may match no sample.
        dataset: The dataset whose scores ``where`` refers to.

    Raises:
        ConfigError: The condition is invalid or unexpectedly matches nothing, or a name is unknown.
    """
    query = f"samples videos scores duplicates {where}"  # The catalog creates the views named here.
    with catalog.connect(storage, *catalog.machine_limits(), query=query, dataset=dataset) as con:
        views = {name for (name,) in con.execute("SELECT view_name FROM duckdb_views()").fetchall()}
        if "samples" not in views:
            raise ConfigError(f"{storage.path()} does not contain any samples: check the workspace")
        # The steps below collect the ids to remove in this table.
        con.execute("CREATE TEMP TABLE removed (sample_id VARCHAR)")
        _add_earlier_samples(con, storage)

        if where is not None:
            _select_by_condition(con, where, has_scores="scores" in views)
            warn_about_unknown_samples(con, storage)
            if not allow_empty and not con.execute("FROM removed LIMIT 1").fetchall():
                raise ConfigError(f"no sample matches: nothing was removed. {METADATA}")
        ambiguous_ids = _select_by_name(con, storage, list(names))
        requested_ids = select_values(con, "FROM removed")

        # Add exact copies to `removed`, and get the content hashes. Near-duplicates may have exact
        # copies too, so this step is repeated after adding them.
        content = add_identical_samples(con, storage, views)
        near_duplicates = find_near_duplicates(con, views)
        if with_copies and near_duplicates:
            add_samples(con, near_duplicates)
            content = add_identical_samples(con, storage, views)

        # These copies show the same image with the same text, so they count as identical.
        heirs = find_caption_heirs(con, storage)
        if heirs:
            add_samples(con, heirs)
            content = add_identical_samples(con, storage, views)

        footage = remove_footage(con) if "videos" in views else frozenset()

        removal = _describe(con, storage, views, content)
        return replace(
            removal,
            blocked=removal.blocked | footage,
            conditions=frozenset(() if where is None else (where,)),
            identical=_name_samples(con, removal.samples - requested_ids),
            ambiguous=_name_samples(con, ambiguous_ids),
            near_duplicates=_name_samples(con, near_duplicates - removal.samples),
        )


def earlier_removal(storage: Storage, names: Iterable[str]) -> Removal:
    """Reconstruct a finished takedown from the given ids or keys, so that it can be verified."""
    names_by_id = _possible_ids(storage, names)
    samples = frozenset(forgotten.find(storage, names_by_id))
    removed_names = frozenset(names_by_id[id_] for id_ in samples)
    removed_keys = removed_names - samples  # A name that is not an id is a key.
    return Removal(
        samples=samples,
        documents=find_documents(storage, samples),
        files=frozenset(),
        keys=_searchable(removed_keys),
        hashes=frozenset(),
    )


def _possible_ids(storage: Storage, names: Iterable[str]) -> dict[str, str]:
    """Map every sample id that a name could mean to that name.

    A name is either an id itself, or a key in any of the workspace's sources.
    """
    sources = {*storage.names(Tables.SAMPLES), *list_packed_sources(storage)}
    names_by_id = {}
    for name in names:
        names_by_id[name] = name
        for source in sources:
            names_by_id[sample_id(source, name)] = name
    return names_by_id


def _add_earlier_samples(con: duckdb.DuckDBPyConnection, storage: Storage) -> None:
    """Extend the view `samples` by samples that have left their source, but may still be in packs.

    The original view becomes `current_samples`. Tombstones of earlier takedowns are left out.
    """
    files: set[str] = set()
    for table in catalog.table_paths(storage, {"samples"}):
        versions = load_versions(storage, table)
        for record in versions.values():
            files.update(record.paths())
        current = versions.get(f"{table}/_table.json")
        if current is not None:
            files.difference_update(current.paths())

    con.execute("ALTER VIEW samples RENAME TO current_samples")
    rows = "FROM current_samples"
    if files:
        # The old positions in the source files are dropped, because other rows have them now.
        names = (name for name in SAMPLES.names if name not in ("table_row", "offset"))
        stored = scan_files(storage, sorted(files), by_name=True)
        con.execute(f"""
            CREATE TABLE earlier AS SELECT {", ".join(map(quote, names))}
            FROM {stored} ANTI JOIN current_samples USING (sample_id)
        """)
        rows += " UNION ALL BY NAME FROM earlier"
    is_sample = f"NOT starts_with(key, {literal(forgotten.TOMBSTONE)})"
    con.execute(f"CREATE VIEW samples AS FROM ({rows}) WHERE {is_sample}")


def _select_by_condition(con: duckdb.DuckDBPyConnection, where: str, *, has_scores: bool) -> None:
    """Add the samples that match an SQL condition to ``removed``. Bad SQL raises ConfigError."""
    insert = "INSERT INTO removed SELECT sample_id FROM ({}) WHERE ({})"
    # The condition has the same names for scores as a rule.
    columns = "* EXCLUDE (source, key, caption) RENAME (score_topic AS topic)"
    scores = f"LEFT JOIN (SELECT {columns} FROM scores) USING (sample_id)"
    try:
        # Try without the scores first, because DuckDB would join them even if they are unused.
        try:
            con.execute(insert.format("FROM samples", where))
        except duckdb.BinderException:
            con.execute(insert.format(f"FROM samples {scores if has_scores else ''}", where))
    except duckdb.Error as error:
        message = str(error).partition("\n")[0]
        raise ConfigError(f"--where `{where}`: {message} {METADATA}") from None


def _select_by_name(con: duckdb.DuckDBPyConnection, storage: Storage, names: list[str]) -> set[str]:
    """Add the samples with the given ids or keys to the table ``removed``.

    Returns the ids that were matched ambiguously, by a key that occurs in several sources. Raises
    ConfigError if a name matches no sample, unless it was removed before.
    """
    if not names:
        return set()

    # The key of a video or of a multi-turn edit also selects all of its clips or turns.
    columns = ("sample_id", "key", "regexp_replace(key, '[#&](t|track|turn)=[^#]*$', '')")
    query = " UNION ".join(
        f"SELECT {column}, source, sample_id FROM samples WHERE {column} {IN_LIST}"
        for column in columns
    )
    matches = []
    sources_by_name = defaultdict(set)
    for name, source, id_ in con.execute(query, [names] * len(columns)).fetchall():
        matches.append((name, id_))
        sources_by_name[name].add(source)

    # Documents, tokens and packs may contain samples that have left all other tables.
    names_by_id = _possible_ids(storage, names)
    matches += [(names_by_id[id_], id_) for id_ in find_samples_in_documents(storage, names_by_id)]

    known_names = {name for name, _ in matches}
    known_names.update(names_by_id[id_] for id_ in forgotten.find(storage, names_by_id))
    for name in names:
        if name not in known_names:
            raise ConfigError(f"--ids: no sample has the id or key `{name}`: nothing was removed")
    add_samples(con, (id_ for _, id_ in matches))
    return {id_ for name, id_ in matches if len(sources_by_name[name]) > 1}


def _name_samples(con: duckdb.DuckDBPyConnection, ids: Set[str]) -> frozenset[str]:
    """Return readable names (``source/row or key``) for the samples that are still in a source."""
    if not ids:
        return frozenset()
    name = "source || '/' || coalesce(table_row, key)"
    return select_values(con, f"SELECT {name} FROM current_samples WHERE sample_id {IN_LIST}", ids)


def _describe(
    con: duckdb.DuckDBPyConnection, storage: Storage, views: set[str], content: Content
) -> Removal:
    """Collect the ids, documents, files, keys and hashes of the samples in the table ``removed``.

    Files and keys that a remaining sample also has are left out. ``content`` has the samples'
    content hashes, and the ids that had these hashes in the past. These ids join ``removed``.
    """
    # No later run may add the blocked ids. They include the videos that lose their last clip.
    blocked_ids = select_values(con, "FROM removed")
    blocked_ids |= _ids_from_keys(con, f"({KEY_OWNERS})")
    hashes = content.hashes
    if "videos" in views:
        con.execute(_FIND_EMPTIED_VIDEOS)
        blocked_ids |= select_values(con, "SELECT sample_id FROM emptied_videos")
        blocked_ids |= _ids_from_keys(con, "emptied_videos WHERE error IS NULL")
        hashes |= select_values(con, "SELECT content_hash FROM emptied_videos")

    # Samples that only had the content in the past are removed, but their ids are not blocked.
    add_samples(con, content.former_samples)
    chosen = "SELECT source, uri, key FROM samples SEMI JOIN removed USING (sample_id)"
    con.execute(f"CREATE TABLE chosen AS {chosen}")

    def only_removed(names: str) -> str:
        """Return SQL for the values of the named columns that only removed samples have."""
        return (
            f"SELECT {names} FROM chosen EXCEPT SELECT {names} FROM samples "
            f"SEMI JOIN chosen USING ({names}) WHERE sample_id NOT IN (FROM removed)"
        )

    # `chosen` lists the removed samples, and `gone` lists the files without any remaining sample.
    con.execute(f"CREATE TABLE gone AS {only_removed('source, uri')}")
    # Only the files of folder sources count. Tars and tables hold many samples, and may get more.
    indexed = catalog.records(storage, SAMPLE_TABLES)
    folders = [record.table for record in indexed if record.metadata.get("kind") == "folder"]
    sources = ", ".join(literal(parse_table(table).name) for table in folders)
    single_files = f"FROM gone WHERE source IN ({sources or 'NULL'})"

    samples = blocked_ids | content.former_samples
    keys = select_values(con, f"({only_removed('key')}) UNION SELECT uri {single_files}")
    return Removal(
        samples=samples,
        documents=find_documents(storage, samples),
        files=select_values(con, f"SELECT source || '/' || uri {single_files}"),
        keys=_searchable(keys),
        # A removed image stays in the workspace if a remaining edit uses it as its input.
        hashes=hashes - find_inputs_of_edits(con, views, hashes),
        blocked=blocked_ids | hashes,
    )


def _ids_from_keys(con: duckdb.DuckDBPyConnection, rows: str) -> frozenset[str]:
    """Return ``sample_id(source, key)`` for each row of the SQL relation ``rows``.

    A takedown must block this id, because indexing first gives it to all rows with the key, and
    only later makes their ids distinct.
    """
    keys = con.execute(f"SELECT source, key FROM {rows}").fetchall()
    return frozenset(sample_id(source, key) for source, key in keys)


def _searchable(keys: frozenset[str]) -> frozenset[str]:
    """Drop the keys that are too common to search files for, such as numbers and short words."""
    return frozenset(key for key in keys if not _COMMON_KEY.fullmatch(key))
