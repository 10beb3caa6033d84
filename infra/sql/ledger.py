"""The view `ledger`: the final status of every sample of every dataset."""

from collections.abc import Callable

from nextscale.infra.schema import REJECTIONS
from nextscale.infra.sql.queries import View, literal, quote, scan, scan_without_media
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import parse_table
from nextscale.infra.tables.records import TableRecord


def is_rejection(error: str) -> str:
    """Return the SQL condition that an error is a rejection, not a failure; null without error."""
    return f"{error}.type IN ({', '.join(map(literal, REJECTIONS))})"


def make_ledger(
    storage: Storage,
    tables: dict[str, list[TableRecord]],
    groups: list[str],
    absolute: bool,
    load: Callable[[str, str], TableRecord | None],
) -> list[View]:
    """Return the view with one row per dataset and sample: its final status, and why it failed.

    It does not exist without samples. ``load`` returns a table with other settings.
    """
    last = {record.table: record for records in tables.values() for record in records}

    def find(table: str, settings: str) -> TableRecord | None:
        record = last.get(table)
        is_used = record is not None and record.settings == settings
        return record if is_used else load(table, settings)

    def used(kind: str, group: str, columns: str, needs: str = "") -> str:
        """Return the rows of the tables that each dataset was computed from.

        ``needs`` is the name of a score that such a table must have.
        """
        # Recipes with other settings may have updated the tables since.
        records = (
            (literal(parse_table(dataset.table).name), find(table, settings))
            for dataset in tables["decisions"]
            for table, settings in dataset.inputs.items()
            if parse_table(table)[::2] == (kind, group)  # without the name of the source
        )
        selects = [
            f"SELECT {dataset} AS dataset, {columns} FROM {scan(storage, record, absolute)}"
            for dataset, record in records
            if record is not None and record.parts
            if not needs or needs in (name for name, *_ in record.metadata.get("columns", ()))
        ]
        return " UNION ALL ".join(selects)

    errors, joins, columns = ["s.error"], [], []
    samples = used("samples", "", "sample_id, source, key, error")
    if not samples:
        return []
    joins.append(f"JOIN ({samples}) AS s USING (dataset, sample_id)")
    for group in groups:
        if scores := used("scores", group, "sample_id, error"):
            name = quote(f"e_{group}")
            errors.append(f"{name}.error")
            joins.append(f"LEFT JOIN ({scores}) AS {name} USING (dataset, sample_id)")
    matches = [used("scores", group, "sample_id, reference", "reference") for group in groups]
    if any(matches):
        rows = " UNION ALL ".join(filter(None, matches))
        joins.append(f"LEFT JOIN ({rows}) AS matches USING (dataset, sample_id)")
        columns.append("matches.reference")
    has_documents = "documents" in tables

    def select(kind: str, record: TableRecord) -> str:
        # The errors of tokens from other documents, such as those of another level, do not apply.
        if kind == "tokens" and any(map(record.has_other_settings, tables.get("documents", ()))):
            return _COLUMNS[kind].replace("error", "if(false, error, NULL) AS error")
        return _COLUMNS[kind]

    def join(kind: str) -> str:
        scan_table = scan if kind == "tokens" else scan_without_media
        rows = " UNION ALL ".join(
            f"SELECT {literal(parse_table(record.table).name)} AS dataset, {select(kind, record)} "
            f"FROM {scan_table(storage, record, absolute)}"
            for record in tables[kind]
        )
        return (
            f"LEFT JOIN ({_PER_SAMPLE[kind].format(rows=rows)}) AS {kind}_of "
            f"ON {kind}_of.dataset = d.dataset AND {kind}_of.sample_id = d.sample_id"
        )

    if "frames" in tables:
        joins.append(join("frames"))
        # Documents contain the errors of the frames of their own level; other levels may differ.
        errors.append(
            "CASE WHEN documents_of.doc_id IS NULL THEN frames_of.error END"
            if has_documents
            else "frames_of.error"
        )
        columns.append("frames_of.num_kept")
    if "captions" in tables:
        joins.append(
            "LEFT JOIN captions AS c ON c.dataset = d.dataset AND c.sample_id = d.sample_id"
        )
        # A document may use other text if the caption is missing.
        errors.append(
            "CASE WHEN c.error.type = 'no_caption' AND documents_of.doc_id IS NOT NULL "
            "AND documents_of.error IS NULL THEN NULL ELSE c.error END"
            if has_documents
            else "c.error"
        )
        columns.append("c.text AS caption")
    status, reason, copies, rules = "d.status", "d.reason", "d.copies", "d.failed_rules"
    if "caption_decisions" in tables:
        joins.append(
            "LEFT JOIN caption_decisions AS cd "
            "ON cd.dataset = d.dataset AND cd.sample_id = d.sample_id"
        )
        # Caption decisions may be older than the decisions, and only apply to kept samples.
        if_kept = "CASE WHEN d.status = 'kept' THEN {} ELSE {} END".format
        status = if_kept("coalesce(cd.status, d.status)", "d.status")
        reason = if_kept("cd.reason", "d.reason")
        rules = if_kept("list_concat(d.failed_rules, cd.failed_rules)", "d.failed_rules")
        copies = "d.copies * coalesce(cd.copies, 1)"
    for kind, column in (("documents", "doc_id"), ("tokens", "num_tokens")):
        if kind in tables:
            joins.append(join(kind))
            errors.append(f"{kind}_of.error")
            columns.append(f"{kind}_of.{column}")
    failure = f"coalesce({', '.join(errors)})"
    listed = "".join(f", {column}" for column in columns)
    sql = (
        "SELECT d.dataset, d.sample_id, s.source, s.key,\n"
        f"  CASE WHEN {is_rejection(failure)} THEN 'rejected'\n"
        f"    WHEN {failure} IS NOT NULL THEN 'failed' ELSE {status} END AS status,\n"
        f"  coalesce({reason}, {failure}.stage || ':' || {failure}.type) AS reason,\n"
        f"  {rules} AS failed_rules, d.topic, {copies} AS copies,\n"
        f"  {failure}.stage AS failed_stage, {failure}.type AS failed_type,\n"
        f"  {failure}.message AS failed_message{listed}\n"
        "FROM decisions AS d\n" + "\n".join(joins)
    )
    return [View("ledger", sql)]


_COLUMNS = {
    "frames": "sample_id, num_kept, error",
    "documents": "sample_ids, doc_id, error",
    "tokens": "sample_ids, doc_id, num_tokens, error",
}
# Later tables with one row per sample: its first document, and the level with the highest count.
# The tables of frames and tokens are named <dataset>-<level>.
_PER_SAMPLE = {
    "frames": (
        "SELECT regexp_replace(dataset, '-[0-9]+$', '') AS dataset, sample_id, "
        "max(num_kept) AS num_kept, arg_min(error, dataset) FILTER (error IS NOT NULL) AS error "
        "FROM ({rows}) GROUP BY ALL"
    ),
    "documents": (
        "SELECT dataset, sample_id, min(doc_id) AS doc_id, "
        "arg_min(error, doc_id) FILTER (error IS NOT NULL) AS error "
        "FROM (SELECT *, unnest(sample_ids) AS sample_id FROM ({rows})) GROUP BY ALL"
    ),
    "tokens": (
        "SELECT regexp_replace(named, '-[0-9]+$', '') AS dataset, sample_id, "
        "max(num_tokens)::BIGINT AS num_tokens, "
        "arg_min(error, named) FILTER (error IS NOT NULL) AS error "
        "FROM (SELECT dataset AS named, sample_id, sum(num_tokens) AS num_tokens, "
        "arg_min(error, doc_id) FILTER (error IS NOT NULL) AS error "
        "FROM (SELECT *, unnest(sample_ids) AS sample_id FROM ({rows})) GROUP BY ALL) GROUP BY ALL"
    ),
}
