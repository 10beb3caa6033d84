"""The view `results`: status, location, caption and scores of every sample of every dataset."""

import re
from collections.abc import Callable, Mapping, Sequence

from nextscale.infra.schema import REJECTIONS, WORKSPACE
from nextscale.infra.sql.queries import literal, quote, scan, scan_without_media
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import TableRecord

KINDS = "samples scores decisions frames captions caption_decisions documents tokens".split()
"""The kinds of tables that the view reads."""
COLUMNS = frozenset(
    "dataset sample_id source key status reason location table_row caption failed_rules topic "
    "repeats failed_stage failed_type failed_message num_kept doc_id num_tokens".split()
)
"""The columns besides the scores. A score with one of these names becomes ``score_<name>``."""
NOT_SCORES = ("embedding", "embeddings", "tiny_thumbnail", "minhash")
"""Large columns of score groups, which only serve to compare samples."""
_FIRST_ERROR = "arg_min(error, {}) FILTER (error IS NOT NULL) AS error".format


def is_rejection(error: str) -> str:
    """Return the SQL condition that an error is a rejection, not a failure; null without error."""
    return f"{error}.type IN ({', '.join(map(literal, REJECTIONS))})"


def score_names(scores: TableRecord) -> list[str]:
    """Return the columns of a score group, without ``sample_id`` and ``error``."""
    return [name for name, *_ in scores.metadata.get("columns", ())]


def has_only_embeddings(scores: TableRecord) -> bool:
    """Return whether a group is left out of joined views. Its errors do not fail a sample."""
    return score_names(scores) == ["embedding"]


def results_sql(
    storage: Storage,
    tables: Mapping[str, TableRecord],
    absolute: bool,
    load: Callable[[str, str], TableRecord | None],
) -> str:
    """Return the query with one row per dataset and sample, or "" if there are no decisions.

    ``tables`` are those with parts, by path. ``load`` returns a table with other settings.
    """

    def find(table: str, settings: str) -> TableRecord | None:
        record = tables.get(table)  # recipes with other settings may have updated it since
        is_used = record is not None and record.settings == settings
        return record if is_used else load(table, settings)

    selects = []
    for decisions in (r for r in tables.values() if Tables.DECISIONS.includes(r.table)):
        found = (
            find(table, settings)
            for table, settings in sorted(decisions.inputs.items())
            if parse_table(table).kind in (Tables.SAMPLES, Tables.SCORES)
        )
        used = [r for r in found if r is not None and r.parts and not has_only_embeddings(r)]
        sources = [
            _source_sql(storage, record, used, absolute)
            for record in used
            if Tables.SAMPLES.includes(record.table)
        ]
        if sources:
            scored = "\nUNION ALL BY NAME\n".join(sources)
            selects.append(_dataset_sql(storage, decisions, scored, tables, absolute))
    return "\nUNION ALL BY NAME\n".join(selects)


def _source_sql(
    storage: Storage, samples: TableRecord, tables: Sequence[TableRecord], absolute: bool
) -> str:
    """Return the samples of a source with their scores in ``tables``, and their first error."""
    folder = Tables.SCORES.of(parse_table(samples.table).name) + "/"
    errors, scores, joins = ["s.error"], dict[str, str](), ""
    for number, group in enumerate(r for r in tables if r.table.startswith(folder)):
        joins += f"\nLEFT JOIN {scan(storage, group, absolute)} AS g{number} USING (sample_id)"
        errors.append(f"g{number}.error")
        for name in score_names(group):
            alias = f"score_{name}" if name.lower() in COLUMNS else name
            if name not in NOT_SCORES:
                scores.setdefault(alias.lower(), f", g{number}.{quote(name)} AS {quote(alias)}")
    return (
        f"SELECT s.sample_id, s.source, s.key, {_location_sql(storage, samples)} AS location,\n"
        f"  s.table_row, s.caption, coalesce({', '.join(errors)}) AS error"
        f"{''.join(scores.values())}\n"
        f"FROM {scan(storage, samples, absolute)} AS s{joins}"
    )


def _location_sql(storage: Storage, samples: TableRecord) -> str:
    """Return the absolute path or URL of a row ``s``, and its position if it shares its file."""
    kind, root = samples.metadata.get("kind", ""), samples.metadata.get("path", "")
    # Only the class of a custom source knows what its names are relative to.
    folder = "NULL" if ":" in kind else literal(root.rstrip("/") + "/")
    archive, member = (rf"regexp_extract(s.uri, '(?is)(.*?\.zip)/(.*)', {n})" for n in (1, 2))
    file = (
        "CASE WHEN starts_with(s.uri, '/') OR contains(s.uri, '://') THEN s.uri "
        f"WHEN starts_with(s.uri, '{WORKSPACE}') "
        f"THEN {literal(storage.path() + '/')} || s.uri[{len(WORKSPACE) + 1}:] "
        f"WHEN contains(lower(s.uri), '.zip/') THEN 'zip://' || {member} || '::' || {folder} "
        f"|| {archive} ELSE {folder} || s.uri END"
    )
    if kind in ("folder", "pairs") or ":" in kind:
        return file
    byte_range = """'#bytes=' || s."offset" || '-' || (s."offset" + s.length - 1)"""
    row = "NULL" if kind == "webdataset" else """'#row=' || s."offset\""""
    return f"{file} || coalesce({byte_range}, {row}, '')"


def _dataset_sql(
    storage: Storage,
    decisions: TableRecord,
    scored: str,
    tables: Mapping[str, TableRecord],
    absolute: bool,
) -> str:
    """Return the rows of one dataset. ``scored`` is the union of its `_source_sql`."""
    dataset = parse_table(decisions.table).name
    captions, judged, documents = (
        tables.get(kind.of(dataset))
        for kind in (Tables.CAPTIONS, Tables.CAPTION_DECISIONS, Tables.DOCUMENTS)
    )
    frames, tokens = (
        [r for path, r in tables.items() if re.fullmatch(rf"{kind}/{re.escape(dataset)}-\d+", path)]
        for kind in (Tables.FRAMES, Tables.TOKENS)
    )
    errors, joins, columns = ["s.error"], {}, []
    has_document = "documents.doc_id IS NOT NULL" if documents else "false"
    status, reason, repeats, rules = "d.status", "d.reason", "d.repeats", "d.failed_rules"
    if frames:
        levels = " UNION ALL ".join(
            f"SELECT {literal(record.table)} AS level, sample_id, num_kept, error "
            f"FROM {scan_without_media(storage, record, absolute)}"
            for record in frames
        )
        values = f"max(num_kept) AS num_kept, {_FIRST_ERROR('level')}"
        joins["frames"] = f"(SELECT sample_id, {values} FROM ({levels}) GROUP BY ALL)"
        # Documents contain the errors of the frames of their own level; other levels may differ.
        errors.append(f"CASE WHEN NOT ({has_document}) THEN frames.error END")
        columns.append("frames.num_kept")
    caption = "s.caption"
    if captions:
        caption = "if(c.engine = 'none', NULL, coalesce(c.text, s.caption))"
        joins["c"] = scan(storage, captions, absolute)
        # A document may use other text if the caption is missing.
        is_complete = f"{has_document} AND documents.error IS NULL" if documents else "false"
        errors.append(f"if(c.error.type = 'no_caption' AND {is_complete}, NULL, c.error)")
    if judged:
        joins["cd"] = scan(storage, judged, absolute)
        # Caption decisions may be older than the decisions, and only apply to selected samples.
        if_selected = "CASE WHEN d.status = 'kept' THEN {} ELSE {} END".format
        status = if_selected("coalesce(cd.status, d.status)", "d.status")
        reason = if_selected("cd.reason", "d.reason")
        rules = if_selected("list_concat(d.failed_rules, cd.failed_rules)", "d.failed_rules")
        repeats = "d.repeats * coalesce(cd.repeats, 1)"
    if documents:
        rows = _by_sample(scan_without_media(storage, documents, absolute))
        values = f"min(doc_id) AS doc_id, {_FIRST_ERROR('doc_id')}"
        joins["documents"] = f"(SELECT sample_id, {values} FROM {rows} GROUP BY ALL)"
        errors.append("documents.error")
        columns.append("documents.doc_id")
    if tokens:
        levels = " UNION ALL ".join(
            f"SELECT {literal(record.table)} AS level, sample_id, sum(num_tokens) AS num_tokens, "
            # Errors of tokens from other documents, such as those of another level, do not apply.
            f"min(error) FILTER ({not (documents and record.has_other_settings(documents))}) "
            f"AS error FROM {_by_sample(scan(storage, record, absolute))} GROUP BY sample_id"
            for record in tokens
        )
        values = f"max(num_tokens)::BIGINT AS num_tokens, {_FIRST_ERROR('level')}"
        joins["tokens"] = f"(SELECT sample_id, {values} FROM ({levels}) GROUP BY ALL)"
        errors.append("tokens.error")
        columns.append("tokens.num_tokens")
    failure = f"coalesce({', '.join(errors)})"
    return (
        f"SELECT {literal(dataset)} AS dataset, d.sample_id, s.source, s.key,\n"
        f"  CASE WHEN {is_rejection(failure)} THEN 'rejected'\n"
        f"    WHEN {failure} IS NOT NULL THEN 'failed' ELSE {status} END AS status,\n"
        f"  coalesce({reason}, {failure}.stage || ':' || {failure}.type) AS reason, s.location,\n"
        f"  s.table_row, {caption} AS caption,\n"
        f"  {rules} AS failed_rules, d.topic, {repeats} AS repeats,\n"
        f"  {failure}.stage AS failed_stage, {failure}.type AS failed_type,\n"
        f"  {', '.join([f'{failure}.message AS failed_message', *columns])},\n"
        "  s.* EXCLUDE (sample_id, source, key, location, table_row, caption, error)\n"
        f"FROM {scan(storage, decisions, absolute)} AS d JOIN ({scored}) AS s USING (sample_id)"
    ) + "".join(f"\nLEFT JOIN {rows} AS {name} USING (sample_id)" for name, rows in joins.items())


def _by_sample(documents: str) -> str:
    """Return the rows of documents or tokens once for each of their samples."""
    return f"(SELECT *, unnest(sample_ids) AS sample_id FROM {documents})"
