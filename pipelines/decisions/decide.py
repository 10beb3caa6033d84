"""Filtering: apply a recipe's SQL rules and topic balancing to every sample of a dataset.

Rules apply in order. A rule with ``top`` keeps the best fraction of the rows that passed all
earlier rules. NULL fails a rule with the reason `<rule>:missing`. Afterwards, topics are balanced.
A person's overrides outrank both, but they clear no error and move no cut-off.

A *selection* is such a table for one set of packs, which can only use some of the rows. It has the
dataset's rules, further rules, and quotas of its own. The dataset keeps the samples of all its
selections (see `waivers`), so that they are captioned and encoded once.

The first passes over the parts compute the *cut-offs* ("cuts"), which depend on all rows: the
quantiles of ``top`` rules, and the topic quotas (see `ranks`). The last pass applies them.

A part's fingerprint covers its inputs, the cut-offs, its waivers, and the duplicate columns that
rules read. If it is unchanged, the part is not recomputed. A recomputed part with the same result
keeps its version, so later tables stay up to date.
"""

import json
import logging
import math
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from functools import cache, cached_property, partial
from itertools import chain
from typing import Any, Literal, NamedTuple

import duckdb
import pyarrow as pa
import pyarrow.compute as pc
import xxhash

from nextscale.infra.schema import FORGOTTEN, LEFT_OUT, NO_CLIP, OVERRIDE, UNCERTAIN_COPY, digest
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import scan, scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.decision_schemas import DECISIONS
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import (
    Part,
    TableRecord,
    fingerprint,
    finish,
    load_record,
    row_spec,
)
from nextscale.pipelines.decisions import further_captions
from nextscale.pipelines.decisions.balance import Balance
from nextscale.pipelines.decisions.columns import (
    CONTENT_SQL,
    ScoredPart,
    duplicates_in,
    has_override_sql,
    scores_and_topic_sql,
)
from nextscale.pipelines.decisions.part_scans import (
    batch_arguments,
    count_rows,
    fetch_rows,
    map_parts,
    scan_parts,
)
from nextscale.pipelines.decisions.quota import (
    draw_sql,
    level_sql,
    prepare_quota,
    read_topic_rows,
    repeats_sql,
    require_topics,
    stratum_sql,
)
from nextscale.pipelines.decisions.ranks import Scan, find_ranked_rows
from nextscale.pipelines.decisions.rules import Rule, failure_sql
from nextscale.pipelines.decisions.settings import Decide, Selection, Usability
from nextscale.pipelines.decisions.values import value_sql
from nextscale.pipelines.decisions.waivers import (
    BALANCE_SPEC,
    HAS_WHERE,
    NUM_WAIVED,
    WAIVED,
    Waivers,
)
from nextscale.pipelines.engine.pool import Retry, RunCosts
from nextscale.pipelines.engine.progress import Progress
from nextscale.pipelines.engine.table import Table
from nextscale.pipelines.engine.whole_table import WholeTable

logger = logging.getLogger(__name__)

TOO_SMALL = "too_small_for_level"  # The reason for the images that a selection cannot use.
OWN_FINGERPRINT = "own_fingerprint"  # The metadata key of `Decision.own_fingerprint`.
# In the metadata of dropped images, this key has a hash of the copies in each part that has any.
COPIES = "copies"
RELATIVE_RULES = "relative_rules"  # The metadata key of `Decision.relative_rules`.

Cuts = dict[str, list[list[Any]]]
"""The last kept rows of each rule with ``top``: [score, sample_id] or [score, group, sample_id]."""
Stage = Literal["decisions", "caption_decisions", "component_decisions"]


@dataclass(frozen=True)
class Decision(Table):
    """A table of decisions about the samples of a dataset: its inputs and its rules."""

    dataset: str
    parts: tuple[ScoredPart, ...]
    config: Decide
    # The kind of table. "caption_decisions" has the rules that apply after captioning, and
    # "component_decisions" has a `selection`.
    stage: Stage = "decisions"
    usability: Usability = Usability()
    selection: Selection | None = None
    waivers: Waivers = Waivers()
    held: Cuts | None = None  # The result of `load_held_cuts`, with which a selection must agree.
    dropped: TableRecord | None = None  # The table with the copies of dropped samples, if any.

    @property
    def table(self) -> str:
        return Tables(self.stage).of(self.selection.name if self.selection else self.dataset)

    @property
    def inputs(self) -> tuple[TableRecord, ...]:
        """The tables that the rules may read, each listed once."""
        records = {record.table: record for part in self.parts for record in part.tables}
        return tuple(records.values())

    @property
    def rules(self) -> tuple[Rule, ...]:
        """The dataset's rules in the order in which they apply, and then those of a selection."""
        return (*self.config.applied_rules, *(self.selection.rules if self.selection else ()))

    @property
    def relative_rules(self) -> list[str]:
        """The names of the rules whose verdict on a sample depends on other samples."""
        duplicates = self.parts[0].duplicates if self.parts else ()
        return [
            rule.name
            for rule in self.rules
            if rule.top or any(duplicates_in(record, rule.expressions) for record in duplicates)
        ]

    @property
    def level_sql(self) -> str:
        """SQL for the highest level that a sample reaches, or "" if samples have no size."""
        if self.usability.max_cropped is None:
            return ""
        selection = self.selection or Selection("")
        balance_level = (self.config.balance and self.config.balance.level) or 0
        max_level = max(self.usability.level, selection.level, balance_level)
        return level_sql(self.usability.max_cropped, max_level, selection.level, selection.sizes)

    @property
    def spec(self) -> dict[str, Any]:
        return {"decide": self.config} | ({"selection": self.selection} if self.selection else {})

    @cached_property
    def row_spec(self) -> str:
        return row_spec(self.spec)

    @cached_property
    def own_fingerprint(self) -> str:
        """A hash of the dataset's settings and scores, which its selections have too."""
        # Quantiles and caps depend on all rows, so that new rows may change every decision.
        of_inputs = fingerprint(row_spec({"decide": self.config}), self.inputs)
        further = further_captions.list_versions(self.config.rules, self.parts)
        further += filter(None, [self.config.balance_spec])
        return digest(of_inputs, *further) if further else of_inputs

    @cached_property
    def fingerprint(self) -> str:
        # Packs are left out, because they only gain samples that this table has selected.
        further = [record.version for record in self.waivers.selections]
        if self.dropped:
            further.append(json.dumps(self.dropped.metadata[COPIES], sort_keys=True))
        if self.config.balance or self.selection:
            further += [self.row_spec, json.dumps(self.usability)]
        return digest(self.own_fingerprint, *further) if further else self.own_fingerprint

    def has_work_left(self, old: TableRecord, retry: Retry | None) -> bool:
        """Return whether the table keeps earlier cut-offs or packed samples, but should not."""
        if self.selection and old.metadata.get(NUM_WAIVED) and self.waivers.packs is None:
            return True
        quantiles = old.metadata["cuts"]["quantiles"]
        if any(quantiles.get(name) != rows for name, rows in (self.held or {}).items()):
            return True
        return bool(old.metadata["cuts"]["held"]) and not self.config.hold_cuts

    def update(self, storage: Storage, retry: Retry | None, costs: RunCosts | None) -> TableRecord:
        return decide(storage, self)


def decide(storage: Storage, decision: Decision) -> TableRecord:
    """Apply the rules and balancing to all samples, and return the written table's record."""
    table = decision.table
    config = decision.config
    old = load_record(storage, table)
    started_s = time.time()
    held = load_held_cuts(storage, decision)
    parts = tuple(_without_unused_duplicates(part, decision) for part in decision.parts)
    decision_of_parts = replace(decision, parts=parts)

    with databases.borrow(storage, *databases.machine_limits()) as con:
        rejection_sqls = prepare_cuts(con, storage, decision_of_parts, held)
        cuts = {"quantiles": read_cuts(con, decision), "held": held is not None}
        metadata: dict[str, Any] = {"cuts": cuts, RELATIVE_RULES: decision.relative_rules}
        metadata |= _describe_balance(con, decision)
        if decision.config.balance or decision.dropped:  # Both change the table's fingerprint.
            metadata[OWN_FINGERPRINT] = decision.own_fingerprint
        if decision.selection is None:
            _note_held_cuts(con, decision)
        written = _update_parts(con, storage, decision_of_parts, rejection_sqls, old)
        paths = [f"{table}/{part.file}" for part in written]
        if decision.waivers != Waivers() and written:
            query = f"SELECT count(*) FROM {scan_files(storage, paths)} WHERE reason = '{WAIVED}'"
            [(metadata[NUM_WAIVED],)] = con.execute(query).fetchall()
        if config.balance and decision.selection is None and written:
            require_topics(con, config.balance, scan_files(storage, paths))

    if config.balance:
        note_missing_topics(config.balance, metadata["topic_rows"], table)
    record = TableRecord(
        table, decision.fingerprint, decision.row_spec, "sample_id", written, metadata
    )
    return finish(storage, record, decision.spec, decision.inputs, started_s)


def note_missing_topics(settings: Balance, topics: Collection[str], table: str) -> None:
    """Log the topics that the settings name, but that no counted row has."""
    is_selection = Tables.COMPONENT_DECISIONS.includes(table)
    # The dataset's own decisions report typos. A selection only reports shares that it lacks.
    wanted = [topic for topic, share in settings.target.items() if share]
    for topic in wanted if is_selection else settings.named_topics:
        if topic not in topics:
            logger.warning(
                f"  note: decide.balance names the topic `{topic}`, which no usable row of "
                f"{table} has"
            )


def load_held_cuts(storage: Storage, decision: Decision) -> Cuts | None:
    """Return the dataset's earlier cut-offs, if `hold_cuts` is set and its rules are the same."""
    if not decision.config.hold_cuts:
        return None
    earlier = load_record(storage, Tables.DECISIONS.of(decision.dataset))
    if earlier is None or earlier.row_spec != row_spec({"decide": decision.config}):
        return None
    return dict(earlier.metadata["cuts"]["quantiles"])


def _describe_balance(con: duckdb.DuckDBPyConnection, decision: Decision) -> dict[str, Any]:
    """Return the record's metadata on resampling, with the counted rows of each topic."""
    if decision.config.balance is None:
        return {}
    return {
        "dataset": decision.dataset,
        BALANCE_SPEC: decision.config.balance_spec,
        HAS_WHERE: len(decision.rules) > len(decision.config.rules),
        "usability": list(decision.usability),
        "topic_rows": read_topic_rows(con),
        "topic_uses": read_topic_rows(con, "num_uses"),
    }


def _list_expressions(decision: Decision) -> list[str]:
    of_rules = (expression for rule in decision.rules for expression in rule.expressions)
    return [*of_rules, decision.config.balance.by if decision.config.balance else "topic"]


def _without_unused_duplicates(part: ScoredPart, decision: Decision) -> ScoredPart:
    """Return a part without the duplicate tables that no rule reads.

    Score tables always stay, because each of them may contain an error for a row.
    """
    expressions = _list_expressions(decision)
    used = (record for record in part.duplicates if duplicates_in(record, expressions))
    return replace(part, duplicates=tuple(used))


def _part_fingerprints(
    con: duckdb.DuckDBPyConnection, storage: Storage, decision: Decision
) -> list[str]:
    """Return for each part a digest of the rules, cut-offs and inputs that decide its rows."""
    parts = decision.parts
    expressions = _list_expressions(decision)
    quota: list[Any] = []
    if decision.config.balance:
        quota += con.execute(
            "SELECT * EXCLUDE (num_rows, num_uses) FROM quota ORDER BY stratum"
        ).fetchall()
        quota.append(decision.config.balance_spec)
    if decision.config.balance or decision.selection:
        quota.append(decision.usability)
    cuts = json.dumps([read_cuts(con, decision), quota])
    versions = further_captions.list_versions(decision.config.rules, parts)
    rules_digest = digest(decision.row_spec, cuts, *versions)

    def used_duplicate_columns(part: ScoredPart) -> list[tuple[str, list[str]]]:
        """Return each of the part's duplicate files with the columns that rules read."""
        return [
            (record.path(part.place.index), duplicates_in(record, expressions))
            for record in part.duplicates
        ]

    # Only the used columns are hashed. New copies change the group sizes in nearly all parts, but
    # rules rarely read the sizes.
    tasks = ((used_duplicate_columns(part),) for part in parts)
    duplicate_digests = map_parts(con, storage, _digest_columns, tasks, count_rows(parts))
    return [
        digest(rules_digest, part.place.origin, *part.versions, duplicate_digest)
        for part, duplicate_digest in zip(parts, duplicate_digests, strict=True)
    ]


def _update_parts(
    con: duckdb.DuckDBPyConnection,
    storage: Storage,
    decision: Decision,
    failures: list[str],
    old: TableRecord | None,
) -> tuple[Part, ...]:
    """Compute the parts whose inputs or cut-offs have changed, and return all parts in order.

    ``failures`` is the result of `prepare_cuts`, whose temporary tables ``con`` must contain.
    ``old`` is the previous version of the table.
    """
    cut_tables = [name for (name,) in con.execute("SHOW TABLES").fetchall()]
    fingerprints = _part_fingerprints(con, storage, decision)
    waivers = decision.waivers.create(con, storage, decision.parts)
    for number, waived in enumerate(map(waivers, range(len(fingerprints)))):
        if len(waived):
            fingerprints[number] = digest(fingerprints[number], _digest_rows(waived))
    copies = decision.dropped.metadata[COPIES] if decision.dropped else {}
    for number, part in enumerate(decision.parts):
        if part.place.origin in copies:
            fingerprints[number] = digest(fingerprints[number], copies[part.place.origin])

    stored_parts = {part.fingerprint: part for part in old.parts} if old else {}
    outdated = {
        number: part
        for number, part in enumerate(decision.parts)
        if fingerprints[number] not in stored_parts
    }
    num_rows = sum(part.num_rows for part in outdated.values())
    progress = Progress(decision.table, num_rows)
    writer = WholeTable(storage, decision.table, decision.fingerprint, DECISIONS, "sample_id")

    def describe_batch(numbers: list[int]) -> tuple[list[_PartFile], str, pa.Table]:
        parts = tuple(outdated[number] for number in numbers)
        files = [
            _PartFile(
                writer.for_part(part.place.origin, fingerprints[number]),
                part.place.origin,
                part.place.samples.path(part.place.part),
            )
            for number, part in zip(numbers, parts, strict=True)
        ]
        query = decisions_sql(storage, replace(decision, parts=parts), failures)
        return files, query, pa.concat_tables(map(waivers, numbers))

    # Planning the query takes longer than applying it to a small part.
    batches = list(batch_arguments(outdated, count_rows(outdated.values())))
    sizes = [sum(outdated[number].num_rows for number in batch) for batch in batches]
    tasks = map(describe_batch, batches)
    results = map_parts(con, storage, _write_parts, tasks, sizes, cut_tables)
    for written in chain.from_iterable(results):
        stored_parts[written.fingerprint] = written
        progress.add(written.num_rows)
    progress.close()
    return tuple(stored_parts[fingerprint] for fingerprint in fingerprints)


def _digest_columns(
    con: duckdb.DuckDBPyConnection, storage: Storage, files: list[tuple[str, list[str]]]
) -> str:
    """Hash the sample ids and the listed columns of ``files``, which are (path, columns) pairs."""
    hasher = xxhash.xxh3_128()
    for path, columns in files:
        rows = storage.read_table(path, ["sample_id", *columns]).combine_chunks()
        for batch in rows.to_batches():
            hasher.update(batch.serialize())
    return hasher.hexdigest()


def _digest_rows(rows: pa.Table) -> str:
    [batch] = rows.combine_chunks().to_batches()
    return xxhash.xxh3_128_hexdigest(batch.serialize())


class _PartFile(NamedTuple):
    """What a task needs to write the decisions of a part."""

    writer: WholeTable
    origin: str
    samples: str  # The path of the part's samples.


def _write_parts(
    con: duckdb.DuckDBPyConnection,
    storage: Storage,
    files: Sequence[_PartFile],
    query: str,
    waivers: pa.Table,
) -> list[Part]:
    """Divide the result of a query among some parts, write them, and return their records."""
    con.register("waivers", waivers)
    fetch_all = cache(partial(fetch_rows, con, storage, query))  # A resumed run may need no row.

    def fetch_part(file: _PartFile) -> pa.Table:
        rows = fetch_all()
        if len(files) == 1:
            return rows
        ids = storage.read_table(file.samples, ["sample_id"])["sample_id"].combine_chunks()
        return rows.filter(pc.is_in(rows["sample_id"], ids))

    return [file.writer.write(file.origin, partial(fetch_part, file)) for file in files]


def prepare_cuts(
    con: duckdb.DuckDBPyConnection, storage: Storage, decision: Decision, held: Cuts | None = None
) -> list[str]:
    """Compute the cut-offs that depend on all rows, and store them as temporary tables.

    If rule n has ``top``, the table ``cut_<n>`` gets the last kept row of each of its groups.
    Balancing creates the table ``quota``. Tables from earlier calls are replaced.

    Args:
        con: The connection in which the tables are created.
        storage: The workspace.
        decision: The rules and the balancing, with all parts of the dataset.
        held: Earlier cut-offs of the dataset's rules, which replace the computed ones.

    Returns:
        For each of the `Decision.rules`, an SQL expression over the scores. It gives the reason for
        a rejection, or NULL if the row passes. A selection's rules follow one for the size.
    """
    config = decision.config
    max_rows = sum(part.num_rows for part in decision.parts)
    cuts: list[str] = []
    failures: list[str] = []

    def scan_passed(topic: str, value: str) -> Scan:
        """Return the scan over the rows that have passed the rules so far."""
        passed = " AND ".join(f"({sql}) IS NULL" for sql in ("error", *failures))
        columns = f"{topic} AS topic, {value} AS value, sample_id"
        return partial(scan_parts, con, storage, decision.parts, columns, passed, cuts)

    level = decision.selection.level if decision.selection else 0
    for number, rule in enumerate(decision.rules):
        if number == len(config.rules) and decision.level_sql:
            failures.append(f"if({decision.level_sql} < {level}, '{TOO_SMALL}', NULL)")
        cut = None
        if rule.top is not None:
            cut = f"cut_{number}"
            value = value_sql(rule.expression)
            if rule.unless:
                value = f"CASE WHEN {value_sql(rule.unless)} THEN NULL ELSE {value} END"
            scan = scan_passed(rule.group_sql, value)
            choose_ranks = partial(_rank_of_last_kept, rule.top)
            last_rows = find_ranked_rows(con, scan, max_rows, choose_ranks, is_descending=True)
            con.register("last_rows", last_rows)
            con.execute(f"""
                CREATE OR REPLACE TEMP TABLE {cut} AS
                SELECT value AS _score, topic AS _group, sample_id AS _id, value AS _computed
                FROM last_rows
            """)
            con.unregister("last_rows")
            cuts.append(cut)
            if held is not None and number < len(config.rules):
                _hold_cut(con, cut, held[rule.name])
        failure = failure_sql(rule, cut)
        failures.append(further_captions.excuse_sql(failure, rule, config.rules, decision.parts))

    if config.balance:
        scan = scan_passed(_stratum_sql(decision), draw_sql(config.balance, CONTENT_SQL))
        prepare_quota(con, scan, max_rows, config.balance, level)
    return failures


def _stratum_sql(decision: Decision) -> str:
    """Return SQL for a row's stratum, which is NULL if the row is not resampled."""
    config = decision.config
    assert config.balance is not None
    stratum = stratum_sql(config.balance, config.topic, decision.level_sql)
    return f"if({decision.usability.counted}, {stratum}, NULL)"


def _rank_of_last_kept(fraction: float, counts: Mapping[str, int]) -> dict[str, int]:
    """Return how many rows a ``top`` rule keeps. 0.07 of 100 rows is exactly 7, and not 8."""
    exact = Fraction(str(fraction))
    return {topic: max(1, math.ceil(exact * count)) for topic, count in counts.items()}


def read_cuts(con: duckdb.DuckDBPyConnection, decision: Decision) -> Cuts:
    """Return the cut-offs that `prepare_cuts` has computed for the dataset's and its own rules."""
    quantiles = {}
    for number, rule in enumerate(decision.rules):
        if rule.top is not None:
            columns = "_score, _group, _id" if rule.within else "_score, _id"
            rows = con.execute(f"SELECT {columns} FROM cut_{number} ORDER BY _group").fetchall()
            name = rule.name if number < len(decision.config.rules) else f"{number}:{rule.name}"
            quantiles[name] = [list(row) for row in rows]
    return quantiles


def _hold_cut(con: duckdb.DuckDBPyConnection, cut: str, rows: list[list[Any]]) -> None:
    """Overwrite a table of cut-offs with earlier ``rows``. A new group keeps its new cut-off."""
    for score, *groups, sample_id in rows:
        [group] = groups or [""]
        deleted = con.execute(f"DELETE FROM {cut} WHERE _group = ? RETURNING _computed", [group])
        [(computed,)] = deleted.fetchall() or [(None,)]
        con.execute(f"INSERT INTO {cut} VALUES (?, ?, ?, ?)", [score, group, sample_id, computed])


def _note_held_cuts(con: duckdb.DuckDBPyConnection, decision: Decision) -> None:
    """Log for each rule with ``top`` the held cut-off that is furthest from the computed one."""
    for number, rule in enumerate(decision.config.applied_rules):
        query = f"""
            SELECT _score, _computed FROM cut_{number} WHERE _score IS DISTINCT FROM _computed
            ORDER BY abs(_score::DOUBLE - _computed) DESC LIMIT 1
        """
        for held, computed in con.execute(query).fetchall() if rule.top else ():
            logger.warning(
                f"  note: {decision.table} keeps the cut-off of `{rule.name}`: {held:.4g} instead "
                f"of {'none' if computed is None else format(computed, '.4g')} from all rows"
            )


def decisions_sql(storage: Storage, decision: Decision, failures: list[str]) -> str:
    """Return a query for each sample's status, reason, failed rules, topic and repeats.

    ``failures`` is the result of `prepare_cuts`. The query needs its temporary tables, and a table
    ``waivers`` from `Waivers.create`.
    """
    config = decision.config
    parts = decision.parts
    base = scores_and_topic_sql(storage, parts)
    is_dropped = has_override_sql(storage, parts, "drop")
    copies = "SELECT '' AS sample_id, '' AS reason, '' AS name_hash WHERE false"
    if decision.dropped and decision.dropped.parts:  # A preview may get a table without reasons.
        copies += f" UNION ALL BY NAME FROM {scan(storage, decision.dropped)}"
    reason = f"coalesce(reason, '{OVERRIDE}') AS _copy_reason"
    copies = f"SELECT sample_id, {reason} FROM ({copies}) WHERE name_hash IS NULL"
    base = f"FROM ({base}) LEFT JOIN ({copies}) USING (sample_id)"
    base = f"SELECT *, ({is_dropped}) AS _is_dropped FROM ({base})"
    # A rule may keep a copy from being read and recognised, so the rules come before that reason.
    reasons = [f"if(_is_dropped, '{OVERRIDE}', NULL)", *failures, "_copy_reason"]
    failed = f"list_filter([{', '.join(reasons)}]::VARCHAR[], lambda x: x IS NOT NULL)"
    # A sample that a person keeps in its dataset does not belong to every selection.
    own_failures = failures[len(config.rules) :]
    rescues = [has_override_sql(storage, parts, "keep")]
    rescues += [f"({failure}) IS NULL" for failure in own_failures]
    stratum = _stratum_sql(decision) if config.balance else "NULL"
    judged = f"""
        SELECT sample_id, error, {config.topic} AS topic, {failed} AS failed_rules,
            {" AND ".join(rescues)} AS is_rescued, {stratum} AS stratum, {CONTENT_SQL} AS content
        FROM ({base})
    """
    dropped = "'balance:' || topic"
    if decision.selection:
        dropped = f"if(is_counted, {dropped}, '{TOO_SMALL}')"

    # Some samples have an error so that nothing reads them, but they count as rejected.
    hidden = (FORGOTTEN, UNCERTAIN_COPY, *LEFT_OUT)
    return f"""
        SELECT sample_id,
          CASE WHEN error.type IN {(*hidden, NO_CLIP)} THEN 'rejected'
               WHEN error IS NOT NULL THEN 'failed'
               WHEN is_rescued OR is_waived THEN 'kept'
               WHEN len(failed_rules) > 0 OR uses = 0 THEN 'rejected' ELSE 'kept' END AS status,
          CASE WHEN error.type IN {hidden} THEN error.type
               WHEN error IS NOT NULL THEN error.stage || ':' || error.type
               WHEN is_rescued AND (uses <= 1 OR NOT is_waived) THEN '{OVERRIDE}'
               WHEN is_waived THEN '{WAIVED}'
               WHEN len(failed_rules) > 0 THEN failed_rules[1]
               WHEN uses = 0 THEN {dropped} END AS reason,
          CASE WHEN error IS NOT NULL THEN []::VARCHAR[] ELSE failed_rules END AS failed_rules,
          topic, if(status = 'kept', greatest(uses, is_rescued::INTEGER), 0)::INTEGER AS repeats
        FROM ({_add_uses_sql(judged, config.balance)})
    """


def _add_uses_sql(judged: str, settings: Balance | None) -> str:
    """Add the columns ``uses``, ``is_waived`` and ``is_counted`` to the rows of a query."""
    if settings is None:
        return f"SELECT *, 1 AS uses, false AS is_waived, true AS is_counted FROM ({judged})"
    # Only passed rows need their random number, which costs an MD5 hash each.
    passed = "error IS NULL AND (len(failed_rules) = 0 OR is_rescued)"
    return f"""
        SELECT *,
            CASE WHEN {passed} THEN {repeats_sql(draw_sql(settings, "content"))} END AS drawn,
            min_repeats IS NOT NULL AND is_banned IS NOT TRUE
                AND (drawn = 0 OR drawn < min_repeats) IS TRUE AS is_waived,
            if(is_waived, min_repeats, drawn) AS uses
        FROM ({judged}) LEFT JOIN quota USING (stratum) LEFT JOIN waivers USING (sample_id)
    """
