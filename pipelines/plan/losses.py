"""The states between which samples may be lost: what an output has, and what a run would give it.

An output is a dataset's documents, its packs or an export. `fates.compare` finds the differences.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from types import MappingProxyType

import pyarrow as pa

from nextscale.infra.schema import FORGOTTEN, PATH_HASH_PREFIX, UNCERTAIN_COPY
from nextscale.infra.sql import databases
from nextscale.infra.sql.contents import contents_sql
from nextscale.infra.sql.queries import literal, scan, scan_files
from nextscale.infra.sql.results import ERROR_REASON, dataset_sql, is_loss, joined_tables
from nextscale.infra.sql.view_columns import split_level
from nextscale.infra.store.part_files import without_media
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.exports import list_shard_lists
from nextscale.infra.tables.names import Tables, Trait, has_trait, parse_table
from nextscale.infra.tables.records import TableRecord, load_record, record_at, run_of
from nextscale.packing.slices import IS_PLAIN_TEXT
from nextscale.pipelines.decisions.decide import RELATIVE_RULES
from nextscale.pipelines.decisions.waivers import WAIVED
from nextscale.pipelines.plan.fates import NO_IDS, State, combine, union
from nextscale.pipelines.stages.pack.packed_versions import list_version_files
from nextscale.pipelines.stages.pack.write_packs import PackTable

# Ids are hashes, so those below a limit are a random sample. Larger outputs are estimated from it.
MAX_SAMPLES = 1_000_000
GLANCE_SAMPLES = 4_000  # This many show whether a loss is worth counting.


@dataclass(frozen=True)
class Output:
    """The samples that readers get from a table of documents, from packs or from an export."""

    name: str
    storage: Storage
    ids_sql: str  # A query for the column ``sample_id``, whose values may repeat.
    num_rows: int  # This is roughly the number of the samples.
    record: TableRecord | None = None  # An export has none.
    is_glance: bool = False

    @property
    def inputs(self) -> Mapping[str, str]:
        return self.record.inputs if self.record else {}

    @property
    def fraction(self) -> float:
        """The fraction of the samples that is compared."""
        max_samples = GLANCE_SAMPLES if self.is_glance else MAX_SAMPLES
        return min(1.0, max_samples / max(self.num_rows, 1))

    @cached_property
    def glance(self) -> "Output":
        """The same output, of which only few samples are compared."""
        return replace(self, is_glance=True) if self.num_rows > GLANCE_SAMPLES else self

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

    def describe(self, kept: str) -> State:
        """Return its state, given a query for its `ids`. Expired decisions add nothing to it."""
        decided = [f"FROM {scan(self.storage, record)}" for record in self._decisions]
        # Packs and exports may be updated long after their dataset, which has counted the arrivals.
        is_dataset = self.record is not None and Tables.DOCUMENTS.includes(self.record.table)
        present = union(decided if is_dataset else ())
        waived = union(f"{rows} WHERE reason = '{WAIVED}'" for rows in decided)
        return State(present, kept, waived=waived)

    @cached_property
    def _decisions(self) -> list[TableRecord]:
        """The decisions of its dataset and of its selections, as they were when it was written."""
        run = run_of(self.storage, self.record) if self.record else None
        if run is None:
            return []
        records = (
            record_at(self.storage, table, run["started_unix_s"], settings)
            for kind in (Tables.DECISIONS, Tables.COMPONENT_DECISIONS)
            for table, settings in self.inputs.items()
            if kind.includes(table)
        )
        return [record for record in records if record and record.parts]


def open_documents(storage: Storage, record: TableRecord | None) -> Output | None:
    """Return the samples in a version of a dataset's documents, or None if it has none."""
    if record is None or not record.num_rows:
        return None
    ids_sql = _select_samples(storage, record, f"error IS NULL OR NOT {is_loss('error')}")
    name = f"dataset {parse_table(record.table).name}"
    return Output(name, storage, ids_sql, record.num_rows, record)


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
    return Output(table, storage, ids_sql, record.metadata["num_rows"], record)


def open_export(export: Storage) -> Output | None:
    """Return the samples of an export, or None if it has none."""
    paths = list_shard_lists(export)
    if not paths:
        return None
    ids_sql = f"SELECT sample_id FROM {scan_files(export, paths)}"
    with databases.borrow(export) as con:
        [(num_rows,)] = con.execute(f"SELECT count(*) FROM ({ids_sql})").fetchall()
    return Output(export.root, export, ids_sql, num_rows)


def open_dataset(storage: Storage, dataset: str) -> State | None:
    """Return a dataset's samples as the view `results` has them, or None if it has none."""
    decisions = load_record(storage, Tables.DECISIONS.of(dataset))
    if decisions is None or not decisions.parts:
        return None
    kinds = (Tables.CAPTIONS, Tables.CAPTION_DECISIONS, Tables.DOCUMENTS)
    names = [kind.of(dataset) for kind in kinds]
    levels = (name for name in storage.names(Tables.FRAMES) if split_level(name)[0] == dataset)
    records = (load_record(storage, name) for name in (*names, *map(Tables.FRAMES.of, levels)))
    later = {record.table: record for record in records if record and record.parts}
    joined = joined_tables(decisions, later, partial(load_record, storage))
    if not joined:
        return None

    results = f"FROM ({dataset_sql(storage, joined)})"
    deciding = (record for record in joined if has_trait(record.table, Trait.DECIDES))
    return State(
        present=results,
        kept=f"{results} WHERE status = 'kept'",
        reasons=(f"{results} WHERE status <> 'kept'",),
        outranked=tuple(
            query for item in deciding for query in select_outranked(storage, item, {})
        ),
        waived=f"{results} WHERE reason = '{WAIVED}'",
        # Unlike the tombstones of runs, those that a takedown writes into a tag have this rule.
        erased=f"{results} WHERE list_contains(failed_rules, '{FORGOTTEN}')",
        contents=f"""
            SELECT sample_id, list_sort(list((content_hash, start_s, end_s))) AS value
            FROM ({contents_sql(storage, joined)})
            WHERE is_whole AND NOT starts_with(content_hash, '{PATH_HASH_PREFIX}')
            GROUP BY sample_id
        """,
        captions=f"SELECT sample_id, caption AS value {results}",
    )


def judge(
    storage: Storage,
    samples: Sequence[str] = (),
    decisions: Sequence[TableRecord] = (),
    previews: Sequence[str] = (),
    others: Sequence[str] = (),
    known: Mapping[str, TableRecord] = MappingProxyType({}),
) -> State:
    """Return the state that follows from the tables that are known so far.

    Args:
        storage: The workspace.
        samples: The rows of each source's samples, as SQL.
        decisions: Tables of decisions.
        previews: The rows that new rules would give such tables, as SQL.
        others: Queries for further samples that are not kept, with their ``reason``.
        known: The records of tables that the decisions have read, unless they are the stored ones.
    """
    decisions = [record for record in decisions if record.parts]
    decided = [*(scan(storage, record) for record in decisions), *previews]
    present = union(f"FROM {rows}" for rows in samples or decided)
    reason = f"if(error.type = '{FORGOTTEN}', error.type, {ERROR_REASON})"
    failed = f"SELECT sample_id, {reason} AS reason FROM {{}} WHERE error IS NOT NULL"
    rejected = "SELECT sample_id, reason FROM {} WHERE status <> 'kept'"
    reasons = (*map(rejected.format, decided), *map(failed.format, samples), *others)
    outranked = tuple(
        query for item in decisions for query in select_outranked(storage, item, known)
    )
    return State(present, f"({present}) EXCEPT ({union(reasons)})", reasons, outranked)


def select_outranked(
    storage: Storage, decisions: TableRecord, known: Mapping[str, TableRecord]
) -> Iterator[str]:
    """Yield `State.outranked` for the samples that a table only rejects because of others."""
    relative = decisions.metadata.get(RELATIVE_RULES, ())
    # The cut-offs of a selection's own rules start with the rule's number. A table without
    # relative rules may have no cut-offs, like the union of a comparison's variants.
    cuts = decisions.metadata["cuts"]["quantiles"] if relative else ()
    rankings = [name for name in relative if name in {cut.rpartition(":")[2] for cut in cuts}]

    def fails_only(names: Sequence[str]) -> str:
        return f"list_has_all([{', '.join(map(literal, names))}]::VARCHAR[], failed_rules)"

    rejected = f"FROM {scan(storage, decisions)} WHERE status = 'rejected'"
    yield f"""
        SELECT sample_id, NULL::VARCHAR AS original {rejected} AND {fails_only(rankings)}
            AND (len(failed_rules) > 0 OR starts_with(reason, 'balance:'))
    """
    # A rule may test for duplicates and for other things, so only the groups show the cause.
    tables = filter(Tables.DUPLICATES.includes, decisions.inputs if relative != rankings else ())
    for table in tables:
        duplicates = known.get(table) or load_record(storage, table, decisions.inputs[table])
        if duplicates and duplicates.parts:
            yield f"""
                SELECT sample_id, "group" AS original FROM {scan(storage, duplicates)}
                SEMI JOIN ({rejected} AND {fails_only(relative)} AND NOT {fails_only(rankings)})
                USING (sample_id) WHERE NOT representative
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


def judge_packs(storage: Storage, table: PackTable) -> State:
    """Return the state after the update of packs whose inputs are up to date."""
    fits = f"(num_tokens <= {table.packing.token_cap} OR {IS_PLAIN_TEXT})"
    if table.slicing.split_at_images:
        fits = "true"
    states = []
    for component in table.components:
        held_out = [_select_held_out(storage, record) for record in component.held_out]
        judged = judge(storage, decisions=component.all_decisions, others=held_out)
        tokenized = _select_samples(storage, component.tokens, f"{component.row_filter} AND {fits}")
        reason = "coalesce(error.type, 'tokens_per_pack')"
        unfit = _select_samples(storage, component.tokens, f"({fits}) IS NOT TRUE", reason)
        kept = f"({union([judged.kept])}) INTERSECT ({union([tokenized])})"
        states.append(replace(judged, kept=kept, reasons=(*judged.reasons, unfit)))
    return combine(states)


def with_shares(storage: Storage, table: PackTable, state: State) -> State:
    """Plan a mixture's packs, and return the state without what the plan leaves out."""
    plan = table.plan(storage)["plan"]
    tokens = (component.tokens for component in table.components)
    planned = union(_select_planned(storage, scan(storage, item), plan) for item in tokens)
    beyond = f"({state.kept}) EXCEPT ({planned})"
    reason = literal("share or exclude" if table.exclude else "share")
    return replace(
        state,
        kept=planned,
        reasons=(*state.reasons, f"SELECT sample_id, {reason} AS reason FROM ({beyond})"),
        outranked=(*state.outranked, f"SELECT sample_id, NULL AS original FROM ({beyond})"),
    )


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
