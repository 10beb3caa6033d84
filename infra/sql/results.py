"""The view `results`: status, location, caption, metadata and scores of every sample.

For each dataset, the view joins the decisions with the samples, their scores and the tables of all
later phases. The first error along this data flow determines a sample's final status. Limits of
our own trainer leave the status as it is, and appear in the column ``not_packed``.
"""

import re
from collections.abc import Callable, Mapping, Sequence

from nextscale.infra.schema import (
    CONTENT_HASHES,
    IMAGE_HASHES,
    PACK_LIMITS,
    REJECTIONS,
    SIGNATURES,
    SOURCE_TEXT_SCORES,
    WORKSPACE,
)
from nextscale.infra.sql.queries import literal, quote, scan, scan_files, scan_without_media
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import VALIDATION_SUFFIX, Tables, parse_table
from nextscale.infra.tables.records import TableRecord, group_by_source

KINDS = (
    "samples scores decisions frames captions caption_decisions documents tokens packs"
).split()
"""The kinds of tables that the view reads."""
COLUMNS = frozenset(
    "dataset sample_id source key status reason location table_row caption metadata failed_rules "
    "topic repeats failed_stage failed_type failed_message not_packed num_kept doc_id "
    "num_tokens".split()
)
"""The columns besides the scores. A score with one of these names becomes ``score_<name>``."""
NOT_SCORES = (CONTENT_HASHES.name, IMAGE_HASHES, SOURCE_TEXT_SCORES, *SIGNATURES)
"""Columns of score groups that only serve to compare samples or to choose their captions."""
ERROR_REASON = "error.stage || ':' || error.type"
"""SQL for the reason that the column ``error`` gives, or null."""

FindTable = Callable[[str, str], TableRecord | None]
"""A function that returns the record for a table path and a settings hash, if it exists."""


def is_rejection(error: str) -> str:
    """Return the SQL condition that an error rejects a row for its content, and is not a failure.

    ``error`` is the SQL expression of the error. If it is null, the condition is null too.
    """
    return f"{error}.type IN ({', '.join(map(literal, REJECTIONS))})"


def is_loss(error: str) -> str:
    """Return the SQL condition that an error of a later phase removes a sample from the dataset.

    With `PACK_LIMITS`, it only loses its document. If ``error`` is null, so is the condition.
    """
    return f"{error}.type NOT IN ({', '.join(map(literal, PACK_LIMITS))})"


def score_names(scores: TableRecord) -> list[str]:
    """Return the columns of a score group, without ``sample_id`` and ``error``."""
    return [name for name, *_ in scores.metadata.get("columns", ())]


def has_only_embeddings(scores: TableRecord) -> bool:
    """Return whether a score group only stores embeddings.

    Such a group is left out of joined views, and its errors do not fail a sample.
    """
    return score_names(scores) == ["embedding"]


def input_tables(record: TableRecord, kind: Tables, find: FindTable) -> list[TableRecord]:
    """Return the non-empty tables of one kind from which a table was computed, by name."""
    inputs = [
        find(table, settings)
        for table, settings in sorted(record.inputs.items())
        if kind.includes(table)
    ]
    return [table for table in inputs if table is not None and table.parts]


def results_sql(storage: Storage, tables: Mapping[str, TableRecord], find: FindTable) -> str:
    """Return the query with one row per dataset and sample, or "" if there are no decisions.

    Args:
        storage: The workspace.
        tables: The records of all tables that have parts, by table path.
        find: Finds the record for a table path and a settings hash. It is needed if a recipe with
            other settings has updated a shared table since a dataset's decisions were made.
    """
    all_decisions = (
        record for record in tables.values() if Tables.DECISIONS.includes(record.table)
    )
    datasets = (joined_tables(decisions, tables, find) for decisions in all_decisions)
    return "\nUNION ALL BY NAME\n".join(
        dataset_sql(storage, joined) for joined in datasets if joined
    )


def joined_tables(
    decisions: TableRecord,
    tables: Mapping[str, TableRecord],
    find: FindTable,
    *,
    only_outcomes: bool = False,
) -> list[TableRecord]:
    """Return a dataset's decisions and the tables to join with them, or none if it has no samples.

    ``only_outcomes`` leaves out the tables that do not affect `schema.OUTCOMES`. The other
    arguments are those of `results_sql`.
    """
    dataset = parse_table(decisions.table).name
    samples = input_tables(decisions, Tables.SAMPLES, find)
    if not samples:
        return []
    scores = input_tables(decisions, Tables.SCORES, find)
    scores = [record for record in scores if not has_only_embeddings(record)]

    kinds = (Tables.CAPTIONS, Tables.CAPTION_DECISIONS, Tables.DOCUMENTS)
    later = [tables[kind.of(dataset)] for kind in kinds if kind.of(dataset) in tables]
    later += _tables_of_all_levels(tables, Tables.FRAMES, dataset)
    documents = tables.get(Tables.DOCUMENTS.of(dataset))
    for tokens in _tables_of_all_levels(tables, Tables.TOKENS, dataset):
        if not only_outcomes:
            packs = Tables.PACKS.of(parse_table(tokens.table).name)
            later += [tables[name] for name in (packs, packs + VALIDATION_SUFFIX) if name in tables]
        if not only_outcomes or not (documents and tokens.has_other_settings(documents)):
            later.append(tokens)
    return [decisions, *samples, *scores, *later]


def _source_sql(storage: Storage, samples: TableRecord, score_groups: Sequence[TableRecord]) -> str:
    """Return a query that joins one source's samples with their scores.

    The column ``error`` is the sample's own error, or else the first error in its scores.
    """
    errors = ["s.error"]
    scores: dict[str, str] = {}
    joins = ""
    for number, group in enumerate(score_groups):
        joins += f"\nLEFT JOIN {scan(storage, group)} AS g{number} USING (sample_id)"
        errors.append(f"g{number}.error")
        for name in score_names(group):
            # Prefix a score whose name is taken by a fixed column. SQL names ignore case.
            alias = f"score_{name}" if name.lower() in COLUMNS else name
            if name not in NOT_SCORES:
                scores.setdefault(alias.lower(), f", g{number}.{quote(name)} AS {quote(alias)}")

    return (
        f"SELECT s.sample_id, s.source, s.key, {_location_sql(storage, samples)} AS location,\n"
        f"  s.table_row, s.caption, s.metadata, coalesce({', '.join(errors)}) AS error"
        f"{''.join(scores.values())}\n"
        f"FROM {scan(storage, samples)} AS s{joins}"
    )


def _location_sql(storage: Storage, samples: TableRecord) -> str:
    """Return the SQL expression for the absolute path or URL of the sample with the alias ``s``.

    If the file contains several samples, the location ends in ``#bytes=`` or ``#row=``.
    """
    kind = samples.metadata.get("kind", "")
    root = samples.metadata.get("path", "")
    folder = literal(root.rstrip("/") + "/")

    zip_pattern = r"'(?is)(.*?\.zip)/(.*)'"
    archive = f"regexp_extract(s.uri, {zip_pattern}, 1)"
    member = f"regexp_extract(s.uri, {zip_pattern}, 2)"
    file = (
        "CASE WHEN starts_with(s.uri, '/') OR contains(s.uri, '://') THEN s.uri "
        f"WHEN starts_with(s.uri, '{WORKSPACE}') "
        f"THEN {literal(storage.path() + '/')} || s.uri[{len(WORKSPACE) + 1}:] "
        f"WHEN contains(lower(s.uri), '.zip/') THEN 'zip://' || {member} || '::' || {folder} "
        f"|| {archive} ELSE {folder} || s.uri END"
    )
    # For these kinds of sources, the path alone is the location.
    if kind in ("folder", "pairs"):
        return file

    # `offset` is a byte offset if the sample has a `length`. Otherwise, `byte_range` is NULL, and
    # `offset` is a row number in a table.
    byte_range = """'#bytes=' || s."offset" || '-' || (s."offset" + s.length - 1)"""
    row = "NULL" if kind == "webdataset" else """'#row=' || s."offset\""""
    return f"{file} || coalesce({byte_range}, {row}, '')"


def dataset_sql(
    storage: Storage, joined: Sequence[TableRecord], *, only_outcomes: bool = False
) -> str:
    """Return the query for one dataset's rows of `results`, or ``only_outcomes`` of them.

    It joins the decisions (alias ``d``) with the samples and scores of all sources (``s``). Each
    later table among the `joined_tables` adds a join, columns and an error.
    """
    decisions = joined[0]
    tables = {record.table: record for record in joined}
    scores = group_by_source(record for record in joined if Tables.SCORES.includes(record.table))
    scored = "\nUNION ALL BY NAME\n".join(
        _source_sql(storage, record, scores.get(parse_table(record.table).name, []))
        for record in joined
        if Tables.SAMPLES.includes(record.table)
    )
    dataset = parse_table(decisions.table).name
    captions = tables.get(Tables.CAPTIONS.of(dataset))
    caption_decisions = tables.get(Tables.CAPTION_DECISIONS.of(dataset))
    documents = tables.get(Tables.DOCUMENTS.of(dataset))
    frames = _tables_of_all_levels(tables, Tables.FRAMES, dataset)
    tokens = _tables_of_all_levels(tables, Tables.TOKENS, dataset)

    errors = ["s.error"]
    not_packed = ["NULL::VARCHAR"]
    # These pairs of a condition and a kind of table show where a selected sample is lost.
    losses: list[tuple[str, Tables]] = []
    limits: list[tuple[str, Tables]] = []  # With these, it only loses its tokens.
    joins = {}
    columns = []
    has_document = "documents.sample_id IS NOT NULL" if documents else "false"
    status = "d.status"
    reason = "d.reason"
    repeats = "d.repeats"
    rules = "d.failed_rules"

    if frames:
        levels = " UNION ALL ".join(
            f"SELECT {literal(record.table)} AS level, sample_id, num_kept, error "
            f"FROM {scan_without_media(storage, record)}"
            for record in frames
        )
        values = f"max(num_kept) AS num_kept, {_first_error_sql('level')}"
        joins["frames"] = f"(SELECT sample_id, {values} FROM ({levels}) GROUP BY ALL)"
        # Frame errors only count if the sample has no document. A document already includes the
        # errors of its own level (resolution), and errors at other levels must not fail it.
        errors.append(f"CASE WHEN NOT ({has_document}) THEN frames.error END")
        not_packed.append(f"CASE WHEN NOT ({has_document}) THEN frames.not_packed END")
        losses.append((f"{errors[-1]} IS NOT NULL", Tables.FRAMES))
        limits.append((f"{not_packed[-1]} IS NOT NULL", Tables.FRAMES))
        columns.append("frames.num_kept")

    caption = "s.caption"
    if captions:
        caption = f"if(c.engine = 'none', NULL, coalesce(c.text, {caption}))"
        joins["c"] = scan(storage, captions)
        # A missing caption is not an error if the document was built with other text.
        has_valid_document = f"{has_document} AND documents.error IS NULL" if documents else "false"
        errors.append(f"if(c.error.type = 'no_caption' AND {has_valid_document}, NULL, c.error)")
        losses.append((f"{errors[-1]} IS NOT NULL", Tables.CAPTIONS))

    if caption_decisions:
        joins["cd"] = scan(storage, caption_decisions)
        # Caption decisions may be older than the decisions, and only apply to selected samples.
        status = _if_selected_sql("coalesce(cd.status, d.status)", "d.status")
        reason = _if_selected_sql("cd.reason", "d.reason")
        rules = _if_selected_sql("list_concat(d.failed_rules, cd.failed_rules)", "d.failed_rules")
        repeats = "d.repeats * coalesce(cd.repeats, 1)"
        losses.append(("cd.status <> 'kept'", Tables.CAPTION_DECISIONS))

    if documents:
        by_sample = _by_sample(scan_without_media(storage, documents))
        doc_id = f"min(doc_id) FILTER (error IS NULL OR {is_loss('error')})"
        values = f"{doc_id} AS doc_id, {_first_error_sql('doc_id')}"
        joins["documents"] = f"(SELECT sample_id, {values} FROM {by_sample} GROUP BY ALL)"
        errors.append("documents.error")
        not_packed.append("documents.not_packed")
        losses.append(("documents.error IS NOT NULL", Tables.DOCUMENTS))
        limits.append(("documents.not_packed IS NOT NULL", Tables.DOCUMENTS))
        columns.append("documents.doc_id")

    if tokens:
        # `joined_tables` has already left out the tokens whose errors do not apply to outcomes.
        joins["tokens"] = _tokens_sql(storage, tokens, None if only_outcomes else documents)
        not_packed.append("tokens.not_packed")
        limits.append(("tokens.not_packed IS NOT NULL", Tables.TOKENS))
        columns.append("tokens.num_tokens")

    oversized = _oversized_sql(storage, tables, tokens)
    if oversized:
        joins["oversized"] = oversized
        not_packed.append("oversized.not_packed")

    # A later table may be older than the decisions, and still have a sample that they reject.
    later_errors = [_if_selected_sql(error, "NULL") for error in errors[1:]]
    failure = f"coalesce({', '.join([errors[0], *later_errors])})"
    # A kept sample may also have a reason, which gives way to that of a later failure.
    rejection = f"if({status} = 'kept', NULL, {reason})"
    reason = f"coalesce({rejection}, {failure}.stage || ':' || {failure}.type, {reason})"
    is_kept = f"{failure} IS NULL AND {status} = 'kept'"
    final_status = (
        f"CASE WHEN {is_rejection(failure)} THEN 'rejected'\n"
        f"    WHEN {failure} IS NOT NULL THEN 'failed' ELSE {status} END"
    )
    not_packed_reason = f"if({is_kept}, coalesce({', '.join(not_packed)}), NULL)"
    rows = f"{scan(storage, decisions)} AS d JOIN ({scored}) AS s USING (sample_id)"
    rows += "".join(
        f"\nLEFT JOIN {table} AS {name} USING (sample_id)" for name, table in joins.items()
    )
    if only_outcomes:
        ends = [("d.status <> 'kept' OR s.error IS NOT NULL", Tables.DECISIONS), *losses, *limits]
        ended_in = " ".join(f"WHEN {condition} THEN '{kind}'" for condition, kind in ends)
        return (
            f"SELECT d.sample_id, s.source, {final_status} AS status, {reason} AS reason,\n"
            f"  d.topic, {repeats} AS repeats, {not_packed_reason} AS no_tokens,\n"
            f"  CASE {ended_in} END AS ended_in\nFROM {rows}"
        )

    columns.insert(0, f"{not_packed_reason} AS not_packed")
    last_columns = ", ".join([f"{failure}.message AS failed_message", *columns])
    return (
        f"SELECT {literal(dataset)} AS dataset, d.sample_id, s.source, s.key,\n"
        f"  {final_status} AS status,\n"
        f"  {reason} AS reason, s.location,\n"
        f"  s.table_row, {caption} AS caption, s.metadata,\n"
        f"  {rules} AS failed_rules, d.topic, {repeats} AS repeats,\n"
        f"  {failure}.stage AS failed_stage, {failure}.type AS failed_type,\n"
        f"  {last_columns},\n"
        "  s.* EXCLUDE (sample_id, source, key, location, table_row, caption, metadata, error)\n"
        f"FROM {rows}"
    )


def _tables_of_all_levels(
    tables: Mapping[str, TableRecord], kind: Tables, dataset: str
) -> list[TableRecord]:
    """Return a dataset's tables ``<kind>/<dataset>-<level>`` for all levels (image resolutions)."""
    pattern = rf"{kind}/{re.escape(dataset)}-\d+"
    return [record for path, record in tables.items() if re.fullmatch(pattern, path)]


def _tokens_sql(
    storage: Storage,
    tokens: Sequence[TableRecord],
    documents: TableRecord | None,
) -> str:
    """Return a subquery with each sample's highest token count and its first tokenization error.

    ``tokens`` has one table for each level (image resolution) of the dataset.
    """
    selects = []
    for record in tokens:
        # Tokens may have been computed from a documents table with other settings, such as another
        # level. Their errors do not apply to the current `documents`.
        errors_apply = not (documents and record.has_other_settings(documents))
        selects.append(
            f"SELECT {literal(record.table)} AS level, sample_id, sum(num_tokens) AS num_tokens, "
            f"min(error) FILTER ({errors_apply}) "
            f"AS error FROM {_by_sample(scan(storage, record))} GROUP BY sample_id"
        )

    levels = " UNION ALL ".join(selects)
    values = f"max(num_tokens)::BIGINT AS num_tokens, arg_min({ERROR_REASON}, level) AS not_packed"
    return f"(SELECT sample_id, {values} FROM ({levels}) GROUP BY ALL)"


def _oversized_sql(
    storage: Storage,
    tables: Mapping[str, TableRecord],
    tokens: Sequence[TableRecord],
) -> str:
    """Return a subquery for the samples of which nothing fits into a pack, or "" if all fit.

    It covers the training and validation packs of each table in ``tokens``, but no mixtures.
    """
    selects = []
    for record in tokens:
        name = Tables.PACKS.of(parse_table(record.table).name)
        for packs in (tables.get(name), tables.get(name + VALIDATION_SUFFIX)):
            if packs is None or not packs.metadata.get("rejected"):
                continue
            plan = scan_files(storage, packs.metadata["plan"])
            # A document is packed if any of its repeats is, for example with a shorter caption.
            selects.append(
                f"SELECT sample_id, reason FROM (FROM {plan} WHERE pack IS NULL) "
                f"ANTI JOIN (FROM {plan} WHERE pack IS NOT NULL) USING (doc_id) "
                f"JOIN {_by_sample(scan(storage, record))} USING (doc_id)"
            )
    if not selects:
        return ""
    rows = " UNION ALL ".join(selects)
    return f"(SELECT sample_id, 'pack:' || min(reason) AS not_packed FROM ({rows}) GROUP BY ALL)"


def _first_error_sql(order_column: str) -> str:
    """Return two SQL aggregates over a group's errors, which are ordered by a column.

    ``error`` is the first that `is_loss`, and ``not_packed`` is the reason of the first of all.
    """
    return (
        f"arg_min(error, {order_column}) FILTER ({is_loss('error')}) AS error, "
        f"arg_min({ERROR_REASON}, {order_column}) AS not_packed"
    )


def _if_selected_sql(value: str, otherwise: str) -> str:
    """Return SQL that gives ``value`` if the decisions (alias ``d``) have selected the sample."""
    return f"CASE WHEN d.status = 'kept' THEN {value} ELSE {otherwise} END"


def _by_sample(documents: str) -> str:
    """Return a subquery that repeats each row of documents or tokens for each of its samples."""
    return f"(SELECT *, unnest(sample_ids) AS sample_id FROM {documents})"
