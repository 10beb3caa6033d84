"""Count the samples that a dataset's documents, its packs or an export would lose.

Samples are compared by their ids, so growth hides no loss. Each is *lost* unless a takedown or a
blocklist has withdrawn it, or a new sample has *displaced* it in a ranking, in a quota or among
duplicates. If its content remains under another id, it is *redone*.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import NamedTuple

import duckdb
import pyarrow as pa

from nextscale.infra.schema import FORGOTTEN, UNCERTAIN_COPY
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import literal, scan, scan_files
from nextscale.infra.sql.results import is_loss
from nextscale.infra.store.part_files import without_media
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.exports import list_shard_lists
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.operators.image.blocklist import STAGE as BLOCKLIST
from nextscale.packing.slices import IS_PLAIN_TEXT
from nextscale.pipelines.decisions.decide import RELATIVE_RULES
from nextscale.pipelines.stages.pack.packed_versions import list_version_files
from nextscale.pipelines.stages.pack.write_packs import PackTable

# Ids are hashes, so those below a limit are a random sample. Larger outputs are estimated from it.
MAX_SAMPLES = 1_000_000
NO_IDS = "SELECT '' AS sample_id WHERE false"


@dataclass(frozen=True)
class Output:
    """The samples that readers get from a table of documents, from packs or from an export."""

    name: str
    storage: Storage
    ids_sql: str  # A query for the column ``sample_id``, whose values may repeat.
    num_rows: int  # This is roughly the number of the samples.
    inputs: Mapping[str, str] = field(default_factory=dict)  # These are as in a `TableRecord`.

    @property
    def fraction(self) -> float:
        """The fraction of the samples that is compared."""
        return min(1.0, MAX_SAMPLES / max(self.num_rows, 1))

    @property
    def condition(self) -> str:
        """The SQL condition for the compared samples."""
        limit = int(self.fraction * 16**8)
        return "true" if self.fraction == 1 else f"sample_id < '{limit:08x}'"

    @cached_property
    def ids(self) -> pa.Table:
        """The distinct ids of the compared samples."""
        with databases.borrow(self.storage, *databases.machine_limits()) as con:
            query = f"SELECT DISTINCT sample_id FROM ({self.ids_sql}) WHERE {self.condition}"
            return con.sql(query).to_arrow_table()


def open_documents(storage: Storage, dataset: str) -> Output | None:
    """Return the samples of a dataset's latest documents, or None if it has none."""
    record = load_record(storage, Tables.DOCUMENTS.of(dataset))
    if record is None or not record.num_rows:
        return None
    ids_sql = _select_samples(storage, record, f"error IS NULL OR NOT {is_loss('error')}")
    return Output(f"dataset {dataset}", storage, ids_sql, record.num_rows, record.inputs)


def open_packs(storage: Storage, table: str) -> Output | None:
    """Return the samples of a table of packs, or None if it has none."""
    record = load_record(storage, table)
    sizes = list_version_files(storage, record).values() if record else ()
    paths = [path for size_by_path in sizes for path in size_by_path]
    if record is None or not paths:
        return None
    # A repeat without a version is being removed, which the user has already accepted.
    rows = f"(FROM {scan_files(storage, paths, by_name=True)} WHERE version IS NOT NULL)"
    ids_sql = _select_planned(storage, rows, record.metadata["plan"])
    return Output(table, storage, ids_sql, record.metadata["num_rows"], record.inputs)


def open_export(export: Storage) -> Output | None:
    """Return the samples of an export, or None if it has none."""
    paths = list_shard_lists(export)
    if not paths:
        return None
    ids_sql = f"SELECT sample_id FROM {scan_files(export, paths)}"
    with databases.borrow(export) as con:
        [(num_rows,)] = con.execute(f"SELECT count(*) FROM ({ids_sql})").fetchall()
    return Output(export.root, export, ids_sql, num_rows)


@dataclass(frozen=True)
class Verdicts:
    """Queries for the column ``sample_id`` that state what becomes of some samples."""

    present: str  # The sources still have these samples.
    remaining: str  # An output would have these samples.
    withdrawn: str = NO_IDS  # A takedown or a blocklist has removed these samples.
    # Other samples have outranked these, in a table of decisions or else in a mixture's shares.
    displaced: tuple[tuple[TableRecord | None, str], ...] = ()
    reasons: tuple[str, ...] = ()  # These queries also have the ``reason`` why a sample is out.


class Losses(NamedTuple):
    """The stored samples that an output would lose."""

    num_lost: int
    num_absent: int  # These are the lost samples that the sources no longer have.
    reason: str | None  # This is the most frequent reason of the others.


def union(queries: Iterable[str]) -> str:
    """Return a query for the ids of any of some queries."""
    return " UNION ALL ".join(f"SELECT sample_id FROM ({query})" for query in (NO_IDS, *queries))


def combine(verdicts: Sequence[Verdicts]) -> Verdicts:
    """Return the verdicts for an output that takes the samples of several others."""
    return Verdicts(
        union(item.present for item in verdicts),
        union(item.remaining for item in verdicts),
        union(item.withdrawn for item in verdicts),
        tuple(pair for item in verdicts for pair in item.displaced),
        tuple(query for item in verdicts for query in item.reasons),
    )


def judge(
    storage: Storage,
    samples: Sequence[str] = (),
    decisions: Sequence[TableRecord] = (),
    previews: Sequence[str] = (),
    others: Sequence[str] = (),
) -> Verdicts:
    """Return the verdicts of the tables that are known so far.

    Args:
        storage: The workspace.
        samples: The rows of each source's samples, as SQL.
        decisions: Tables of decisions.
        previews: The rows that new rules would give such tables, as SQL.
        others: Queries for further samples that do not remain, with their ``reason``.
    """
    decisions = [record for record in decisions if record.parts]
    decided = [*(scan(storage, record) for record in decisions), *previews]
    present = union(f"FROM {rows}" for rows in samples or decided)
    is_withdrawn = f"error.type = '{FORGOTTEN}' OR error.stage = '{BLOCKLIST}'"
    withdrawn = [f"FROM {rows} WHERE {is_withdrawn}" for rows in samples]
    is_withdrawn = f"reason = '{FORGOTTEN}' OR starts_with(reason, '{BLOCKLIST}:')"
    withdrawn += [f"FROM {rows} WHERE {is_withdrawn}" for rows in decided]

    failed = "SELECT sample_id, error.type AS reason FROM {} WHERE error IS NOT NULL"
    rejected = "SELECT sample_id, reason FROM {} WHERE status <> 'kept'"
    reasons = (*map(failed.format, samples), *map(rejected.format, decided), *others)
    return Verdicts(
        present,
        f"({present}) EXCEPT ({union(reasons)})",
        union(withdrawn),
        tuple((record, _select_displaced(storage, record)) for record in decisions),
        reasons,
    )


def _select_displaced(storage: Storage, decisions: TableRecord) -> str:
    """Return a query for the samples that are only rejected because of other samples."""
    names = ", ".join(map(literal, decisions.metadata.get(RELATIVE_RULES, ())))
    return f"""
        FROM {scan(storage, decisions)}
        WHERE status = 'rejected' AND list_has_all([{names}]::VARCHAR[], failed_rules)
            AND (len(failed_rules) > 0 OR starts_with(reason, 'balance:'))
    """


def select_excluded(storage: Storage, record: TableRecord, *, needs_level: bool) -> str:
    """Return a query for the samples that documents or a split keep out of an output, and why.

    With ``needs_level``, the output is for training at a level. It then lacks the small images.
    """
    if parse_table(record.table).kind == Tables.HELD_OUT:
        return f"{_select_held_out(storage, record)} WHERE role <> 'validation'"
    return _select_samples(
        storage, record, "error IS NOT NULL" if needs_level else is_loss("error")
    )


def _select_held_out(storage: Storage, record: TableRecord) -> str:
    reason = f"if(role = '{UNCERTAIN_COPY}', role, 'hold_out')"
    return f"SELECT sample_id, {reason} AS reason FROM {scan(storage, record)}"


def judge_packs(storage: Storage, table: PackTable) -> Verdicts:
    """Return the verdicts for the update of packs whose inputs are up to date."""
    fits = f"(num_tokens <= {table.packing.token_cap} OR {IS_PLAIN_TEXT})"
    if table.slicing.split_at_images:
        fits = "true"
    verdicts = []
    for component in table.components:
        held_out = [_select_held_out(storage, record) for record in component.held_out]
        judged = judge(storage, decisions=component.all_decisions, others=held_out)
        tokenized = _select_samples(storage, component.tokens, f"{component.row_filter} AND {fits}")
        reason = "coalesce(error.type, 'tokens_per_pack')"
        unfit = _select_samples(storage, component.tokens, f"({fits}) IS NOT TRUE", reason)
        remaining = f"({union([judged.remaining])}) INTERSECT ({union([tokenized])})"
        verdicts.append(replace(judged, remaining=remaining, reasons=(*judged.reasons, unfit)))
    return combine(verdicts)


def with_shares(storage: Storage, table: PackTable, verdicts: Verdicts) -> Verdicts:
    """Plan a mixture's packs, and return the verdicts without what the plan leaves out."""
    plan = table.plan(storage)["plan"]
    tokens = (component.tokens for component in table.components)
    planned = union(_select_planned(storage, scan(storage, item), plan) for item in tokens)
    beyond = f"({verdicts.remaining}) EXCEPT ({planned})"
    reason = literal("share or exclude" if table.exclude else "share")
    return replace(
        verdicts,
        remaining=planned,
        displaced=(*verdicts.displaced, (None, beyond)),
        reasons=(*verdicts.reasons, f"SELECT sample_id, {reason} AS reason FROM ({beyond})"),
    )


def find_losses(con: duckdb.DuckDBPyConnection, output: Output, verdicts: Verdicts) -> Losses:
    """Count the stored samples that do not remain.

    ``con`` must have `Output.ids` as ``stored``. It gets the table ``lost``, with the ``sample_id``
    and ``is_absent`` of these samples.
    """

    def compared(query: str) -> str:
        return f"(FROM ({query}) WHERE {output.condition})"

    def has_lost() -> bool:
        return bool(con.execute("FROM lost LIMIT 1").fetchall())

    con.execute(f"CREATE OR REPLACE TEMP TABLE remaining AS FROM {compared(verdicts.remaining)}")
    con.execute("""
        CREATE OR REPLACE TEMP TABLE lost AS SELECT sample_id, false AS is_absent
        FROM stored ANTI JOIN remaining USING (sample_id)
    """)
    # With the same settings, only the data can have changed a ranking. This explains most nights.
    explanations = [
        union([query])
        for record, query in verdicts.displaced
        if record and output.inputs.get(record.table) == record.settings
    ]
    for query in (*explanations, verdicts.withdrawn):
        if has_lost():
            con.execute(f"DELETE FROM lost WHERE sample_id IN {compared(query)}")
    if not has_lost():
        return Losses(0, 0, None)
    con.execute(f"UPDATE lost SET is_absent = sample_id NOT IN {compared(verdicts.present)}")

    # With other settings, each new sample may take the place of one that it has outranked.
    gained = "SELECT count(DISTINCT sample_id) FROM remaining ANTI JOIN stored USING (sample_id)"
    [(num_gained,)] = con.execute(gained).fetchall()
    outranked = compared(union(query for _, query in verdicts.displaced))
    displaced = f"SELECT sample_id FROM lost WHERE sample_id IN {outranked}"
    con.execute(f"DELETE FROM lost WHERE sample_id IN ({displaced} ORDER BY 1 LIMIT {num_gained})")

    [counts] = con.execute("SELECT count(*), count(*) FILTER (is_absent) FROM lost").fetchall()
    num_lost, num_absent = (round(count / output.fraction) for count in counts)
    reason = _find_main_reason(con, verdicts.reasons) if num_lost > num_absent else None
    return Losses(num_lost, num_absent, reason)


def _find_main_reason(con: duckdb.DuckDBPyConnection, reasons: Sequence[str]) -> str | None:
    """Return the most frequent reason among the samples of the table ``lost``."""
    if not reasons:
        return None
    rows = con.execute(f"""
        SELECT reason FROM ({" UNION ALL ".join(f"({query})" for query in reasons)})
        SEMI JOIN lost USING (sample_id)
        GROUP BY reason ORDER BY count(DISTINCT sample_id) DESC, reason LIMIT 1
    """).fetchall()
    return rows[0][0] if rows else None


def _select_samples(
    storage: Storage, record: TableRecord, condition: str, reason: str = "error.type"
) -> str:
    """Return a query for the samples of the documents or tokens that meet a condition."""
    if not record.parts:
        return f"SELECT *, '' AS reason FROM ({NO_IDS})"
    paths = record.paths()
    if Tables.DOCUMENTS.includes(record.table):  # DuckDB would read most of the full files.
        paths = list(map(without_media, paths))
    return f"""
        SELECT unnest(sample_ids) AS sample_id, {reason} AS reason
        FROM {scan_files(storage, paths)} WHERE {condition}
    """


def _select_planned(storage: Storage, documents: str, plan: Sequence[str]) -> str:
    """Return a query for the samples of the ``documents`` that the files of a plan have packed."""
    packed = f"SELECT doc_id FROM {scan_files(storage, plan)} WHERE pack IS NOT NULL"
    return f"SELECT unnest(sample_ids) AS sample_id FROM {documents} WHERE doc_id IN ({packed})"
