"""Evaluate the condition of a takedown (``--where``) on everything that is stored about samples.

A sample matches if the condition holds for its current values, or for any earlier ones. ``caption``
stands for each of its texts (see `infra.sql.texts`), including answers that no table has yet.
"""

from typing import NamedTuple

import duckdb

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import SAMPLES
from nextscale.infra.sql import catalog, texts
from nextscale.infra.sql.queries import quote, scan_files
from nextscale.infra.tables.answer_files import ANSWERS, list_readable
from nextscale.infra.tables.former_samples import POSITIONS
from nextscale.infra.tables.names import Tables, Trait, parse_table
from nextscale.infra.tables.records import load_record
from nextscale.infra.tables.stored_files import Files
from nextscale.pipelines.decisions.values import columns_of
from nextscale.tools.forget.stored import Stored, list_files, select_copied_ids

METADATA = "Other fields of a sample are in `metadata`: use metadata->>'user' = 'anna'"


class Matches(NamedTuple):
    """The ids of the samples that meet a condition, by what their current values say."""

    current: frozenset[str] = frozenset()  # The current values meet it.
    hidden: frozenset[str] = frozenset()  # Only earlier values are known.
    changed: frozenset[str] = frozenset()  # Earlier values meet it, and the current ones do not.
    # For each table or export, a text that counts its samples for which a value is missing.
    untested: frozenset[str] = frozenset()


def match_condition(stored: Stored, where: str) -> Matches:
    """Find the samples that meet an SQL condition. Raises ConfigError if it is invalid."""
    try:
        return _match(stored, f"({where}\n)")  # The newline ends any SQL comment.
    except duckdb.Error as error:
        message = str(error).partition("\n")[0]
        raise ConfigError(f"--where `{where}`: {message} {METADATA}") from None


def _match(stored: Stored, condition: str) -> Matches:
    # This raises for a syntax error.
    if len(stored.con.extract_statements(f"SELECT {condition}")) > 1:
        raise duckdb.ParserException("a condition cannot have several statements.")
    names = columns_of(condition)
    _collect_unknown_samples(stored)
    current_rows = _join_values(
        stored, names, "FROM stored_samples WHERE _is_current", stored.current
    )
    all_samples = "FROM stored_samples UNION ALL BY NAME FROM unknown_samples"
    all_files = [*stored.current, *stored.earlier]
    if "caption" in names:  # A stopped run may have left texts that no finished table has.
        all_files += list_files(stored.storage, Tables.UNJOINED)
        answers = list_readable(stored.storage, ["sample_id", "kind", "text"])
        all_files += [Files(answers, ())] if answers else []
    all_rows = _join_values(stored, names, all_samples, all_files)

    matches = stored.select(f"SELECT sample_id FROM ({all_rows}) WHERE {condition}")
    verdicts = stored.select_rows(
        f"SELECT sample_id, bool_or({condition}) FROM ({current_rows}) "
        "WHERE sample_id IN (FROM matches) GROUP BY sample_id",
        matches=matches,
    )
    current = frozenset(id_ for id_, verdict in verdicts if verdict)
    changed = frozenset(id_ for id_, verdict in verdicts if verdict is False)
    untested = f"SELECT sample_id FROM ({all_rows}) WHERE _lacks_values AND {condition} IS NULL"
    return Matches(
        current, matches - current - changed, changed, _count_untested(stored, untested, matches)
    )


def _collect_unknown_samples(stored: Stored) -> None:
    """Create the table ``unknown_samples`` with the stored ids that `samples` has never had.

    They only exist if a user has deleted tables. Documents and tokens have many files, and are only
    searched if one of their tables of samples is missing.
    """
    storage = stored.storage
    sample_tables = set(catalog.table_paths(storage, {Tables.SAMPLES}))
    tables = []
    for table in catalog.table_paths(storage, Tables.having(Trait.COPIES_TEXTS)):
        record = load_record(storage, table)
        inputs = filter(Tables.SAMPLES.includes, record.inputs if record else ())
        if Tables.PACKS.includes(table) or not sample_tables.issuperset(inputs):
            tables.append(table)

    stored.con.execute("CREATE TEMP TABLE unknown_samples (sample_id VARCHAR)")
    for _, ids in select_copied_ids(stored.con, storage, tables):
        stored.con.execute(
            f"INSERT INTO unknown_samples FROM ({ids}) ANTI JOIN stored_samples USING (sample_id)"
        )


def _join_values(stored: Stored, names: frozenset[str], samples: str, groups: list[Files]) -> str:
    """Return a query for ``samples`` with each of their captions and scores in ``groups``.

    Only the columns ``names`` are joined. ``_lacks_values`` is true if one was never stored.
    """
    if not names.isdisjoint(("caption", "metadata")):
        samples = _with_all_captions(stored, samples, groups)

    columns = ["_samples.*"]
    joins = []
    is_missing = ["_samples.key IS NULL"]
    if names.intersection(POSITIONS):  # Only the present rows of a source have a position.
        is_missing.append("_samples.sample_id NOT IN (SELECT sample_id FROM samples)")
    for number, name in enumerate(sorted(names - set(SAMPLES.names))):
        values = _select_score(stored, name, groups)
        if values:
            alias = f"_score_{number}"
            columns.append(f"{alias}.value AS {quote(name)}")
            joins.append(f"LEFT JOIN ({values}) AS {alias} ON {alias}.id = _samples.sample_id")
            is_missing.append(f"{alias}.id IS NULL")
    return (
        f"SELECT {', '.join(columns)}, {' OR '.join(is_missing)} AS _lacks_values "
        f"FROM ({samples}) AS _samples {' '.join(joins)}"
    )


def _with_all_captions(stored: Stored, samples: str, groups: list[Files]) -> str:
    """Return a query that repeats the rows of ``samples`` with each of their other texts."""
    selects = [
        texts.select_texts(stored.storage, files)
        for files in groups
        if parse_table(files.paths[0]).kind in (*texts.KINDS, Tables.UNJOINED, ANSWERS)
    ]
    if not selects:
        return samples
    distinct = f"SELECT DISTINCT sample_id, text, metadata FROM ({' UNION ALL '.join(selects)})"
    packed = f"SELECT sample_id, struct_pack(text, metadata) AS _text FROM ({distinct})"
    return f"""
        FROM ({samples}) UNION ALL BY NAME
        SELECT * EXCLUDE (_text)
            REPLACE (_text.text AS caption, {texts.metadata_of_text("_text")} AS metadata)
        FROM ({samples}) JOIN ({packed}) USING (sample_id)
        WHERE _text.text <> trim(coalesce(caption, '')) OR _text.metadata IS NOT NULL
    """


def _select_score(stored: Stored, name: str, groups: list[Files]) -> str:
    """Return a query for the ``id`` and each ``value`` of a score, or "" if no file has it.

    The query has no rows if only other files than ``groups`` have the score.
    """
    stored_name = "topic" if name == "score_topic" else name  # Views rename this score.

    def select_from(candidates: list[Files]) -> list[str]:
        return [
            f"SELECT DISTINCT sample_id AS id, {quote(stored_name)} AS value "
            f"FROM {scan_files(stored.storage, paths)}"
            for paths, columns in candidates
            if Tables.SCORES.includes(paths[0]) and stored_name in map(str.lower, columns)
        ]

    without_rows = [f"{select} LIMIT 0" for select in select_from(stored.earlier)[:1]]
    return " UNION ".join(select_from(groups) or without_rows)


def _count_untested(stored: Stored, untested: str, matches: frozenset[str]) -> frozenset[str]:
    """Count in each table of documents, tokens or packs, and in each export, the ``untested`` ids.

    Other samples have nothing but their rows, and must pass the rules before they get a document.
    """
    query = f"CREATE TEMP TABLE untested AS {untested} AND sample_id NOT IN (FROM matches)"
    [(num_untested,)] = stored.select_rows(query, matches=matches)
    if not num_untested:
        return frozenset()

    places = set()
    tables = catalog.table_paths(stored.storage, Tables.having(Trait.COPIES_TEXTS))
    for place, ids in select_copied_ids(stored.con, stored.storage, tables):
        [(count,)] = stored.select_rows(
            f"SELECT count(DISTINCT sample_id) FROM ({ids}) SEMI JOIN untested USING (sample_id)"
        )
        if count:
            places.add(f"{count:,} samples in {place}")
    return frozenset(places)
