"""``nextscale explain SAMPLE``: one sample in all tables that it passes through."""

import shlex
from collections.abc import Iterator
from typing import Any, cast

import duckdb

from nextscale.infra.errors import ConfigError
from nextscale.infra.plain_text import one_line
from nextscale.infra.schema import FORGOTTEN, OVERRIDE, UNCERTAIN_COPY
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import quote, scan, scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import TableRecord
from nextscale.infra.tables.traces import list_runs
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.decisions.decide import Stage
from nextscale.tools.reports.explain_layout import TableRow, describe_values, shorten_history

MAX_STEPS = 10  # Number of steps that are listed for each training run.
MAX_MATCHES = 5  # Number of samples that the error for an ambiguous name lists.


def explain(
    storage: Storage, sample: str, dataset: str = "", *, full: bool = False
) -> Iterator[str]:
    """Yield lines with a sample's result, its rows in all tables, its packs and training steps.

    Args:
        storage: The workspace.
        sample: A sample id or its prefix, or a key or its suffix, such as a file name.
        dataset: The dataset whose scores are shown if several datasets share a score table.
        full: Whether to show each column on its own line, instead of what fits on a screen.

    Raises:
        ConfigError: Unless exactly one sample matches.
    """
    records = catalog.records(storage, dataset=dataset)
    with catalog.connect(storage, query="results") as con:
        sample_id, key = _find_sample(con, storage, records, sample)
        outcomes = _read_outcomes(con, sample_id)
        heading = [f"{sample_id}  {one_line(key)}", *map(_describe_outcome, outcomes)]
        rows = list(_read_rows(con, storage, records, sample_id))
    _mark_later_losses(rows, outcomes)
    runs = list(_describe_training(storage, sample_id)) if list_runs(storage) else []

    if not full:
        yield from shorten_history(heading, rows, runs)
        return
    yield from heading
    for table, row in rows:
        yield f"\n{table}"
        for name, text in describe_values(row):
            yield f"  {name:<24} {text}"
    for title, *steps in runs:
        yield f"\n{title}"
        yield from steps


def _read_outcomes(con: duckdb.DuckDBPyConnection, sample_id: str) -> list[dict[str, Any]]:
    """Return the sample's result in each dataset."""
    if ("results",) not in con.execute("SHOW TABLES").fetchall():
        return []
    query = "SELECT dataset, status, reason, not_packed, location FROM results WHERE sample_id = ?"
    return _fetch_dicts(con, query, [sample_id])


def _describe_outcome(outcome: dict[str, Any]) -> str:
    text = outcome["status"]
    if outcome["reason"]:
        text += f" ({one_line(outcome['reason'])})"
    if outcome["not_packed"]:
        text += f", but not packed ({outcome['not_packed']})"
    return f"  {outcome['dataset']}: {text}  {one_line(outcome['location'] or '')}"


def _mark_later_losses(rows: list[TableRow], outcomes: list[dict[str, Any]]) -> None:
    """Add a remark to the decisions that keep a sample which a later stage has lost."""
    lost_in = {outcome["dataset"] for outcome in outcomes if outcome["status"] != "kept"}
    for table, row in rows:
        if row.get("status") == "kept" and parse_table(table).name in lost_in:
            row["status"] = "kept until a later stage"


def _read_rows(
    con: duckdb.DuckDBPyConnection, storage: Storage, records: list[TableRecord], sample_id: str
) -> Iterator[TableRow]:
    """Yield the sample's rows in the order of the data flow, with remarks on their decisions."""
    # Packs are searched by document, so the document ids are collected from earlier tables.
    documents: set[str] = set()
    for record in records:
        if Tables.PACKS.includes(record.table):
            rows = _find_in_packs(con, storage, record, documents)
        else:
            rows = _read_sample_rows(con, storage, record, sample_id)
        documents.update(row["doc_id"] for row in rows if "doc_id" in row)

        for row in rows:
            if row.get("topic") and row.get("reason") == f"balance:{row['topic']}":
                row["reason"] += describe_cap(record, row["topic"])
            if row.get("failed_rules"):
                row["failed_rules"] = _describe_failed_rules(storage, record, row["failed_rules"])
            if row.get("representative") is False:
                # A group of duplicates is named by its representative's id. Add its key.
                for _, representative_key in _match_samples(con, storage, records, row["group"]):
                    row["group"] += f" {representative_key}"
            yield record.table, row


def describe_cap(decisions: TableRecord, topic: str) -> str:
    """Return a remark with the number of samples to which resampling has reduced a topic."""
    num_rows = decisions.metadata.get("topic_rows", {}).get(topic)
    if num_rows is None:
        return ""
    num_uses = decisions.metadata["topic_uses"][topic]
    return f" (resampling has a cap of {num_uses:,} for the {num_rows:,} samples of this topic)"


def _describe_training(storage: Storage, sample_id: str) -> Iterator[list[str]]:
    """Yield a title and lines for each run, with the first steps that have trained on a sample."""
    query = (
        "SELECT training_run, count(*), max(step), "
        f"min((step, epoch, pinned_pack, loss, without_text), {MAX_STEPS}) FROM training_samples "
        "WHERE sample_id = ? GROUP BY ALL ORDER BY training_run"
    )
    with catalog.connect(storage, query=query) as con:
        runs = con.execute(query, [sample_id]).fetchall()

    for run, num_uses, last_step, uses in runs:
        lines = [f"training run {run}"]
        for step, epoch, pack, loss, without_text in uses:
            outcome = "no targets" if loss is None else f"loss {loss:.4g}"
            note = ", without its prompt" if without_text else ""
            lines.append(f"  step {step:<19} epoch {epoch}, pack {pack}, {outcome}{note}")
        if num_uses > len(uses):
            lines.append(f"  and {num_uses - len(uses):,} more times, up to step {last_step}")
        yield lines


def _find_sample(
    con: duckdb.DuckDBPyConnection, storage: Storage, records: list[TableRecord], sample: str
) -> tuple[str, str]:
    """Return (sample id, key) for the user's text. Raise ConfigError unless one sample matches."""
    matches = _match_samples(con, storage, records, sample)
    if not matches:
        raise ConfigError(
            f"no sample has the id or key `{sample}`: look it up with "
            f'`nextscale sql "SELECT sample_id, key FROM samples" -w {shlex.quote(storage.root)}`'
        )
    if len(matches) > 1:
        listed = ", ".join(f"{id_} ({one_line(key)})" for id_, key in matches[:MAX_MATCHES])
        more = ", ..." if len(matches) > MAX_MATCHES else ""
        raise ConfigError(f"`{sample}` matches several samples: choose one of {listed}{more}")
    return matches[0]


def _match_samples(
    con: duckdb.DuckDBPyConnection, storage: Storage, records: list[TableRecord], sample: str
) -> list[tuple[str, str]]:
    """Return (sample id, key) for a few samples that match by id prefix, path suffix or table row.

    An exact match of the key hides all other matches.
    """
    scans = [
        scan(storage, record)
        for record in records
        if Tables.SAMPLES.includes(record.table) and record.parts
    ]
    if not scans:
        raise ConfigError(f"{storage.path()} does not contain any samples: check --workspace")

    samples = " UNION ALL ".join(f"SELECT sample_id, key, table_row FROM {rows}" for rows in scans)
    # If any key equals the text, QUALIFY drops the samples that only match in another way.
    return con.execute(
        f"SELECT sample_id, key FROM ({samples}) WHERE starts_with(sample_id, $text) "
        "OR ends_with('/' || key, '/' || $text) OR ends_with($text, '/' || key) "
        "OR table_row = $text QUALIFY rank() OVER (ORDER BY key = $text DESC) = 1 "
        f"ORDER BY sample_id LIMIT {MAX_MATCHES + 1}",
        {"text": sample},
    ).fetchall()


def _describe_failed_rules(storage: Storage, record: TableRecord, failed: list[str]) -> str:
    """Format the ``failed`` rules of a decisions table as "name (condition); ..."."""
    stage, dataset, _ = parse_table(record.table)
    rules = snapshot.rules(storage, dataset, cast(Stage, stage))
    conditions = {rule.name: rule.text for rule in rules}
    conditions[OVERRIDE] = "a person has dropped the sample"
    conditions[FORGOTTEN] = "a takedown has removed the sample from this tag"
    conditions[UNCERTAIN_COPY] = "it may show a dropped image, and `keep` admits it"

    descriptions = []
    for reason in failed:
        rule_name = reason.partition(":")[0]  # A reason may have the suffix ":missing".
        descriptions.append(f"{reason} ({conditions[rule_name]})")
    return "; ".join(descriptions)


def _read_sample_rows(
    con: duckdb.DuckDBPyConnection, storage: Storage, record: TableRecord, sample_id: str
) -> list[dict[str, Any]]:
    """Return the sample's rows of a table, without images and other binary columns."""
    if not record.parts:
        return []

    table_scan = scan(storage, record)
    columns = {
        name: type_ for name, type_, *_ in con.execute(f"DESCRIBE FROM {table_scan}").fetchall()
    }
    if "sample_id" not in columns and "sample_ids" not in columns:
        return []  # Tables such as evaluations do not describe samples.

    shown = ", ".join(quote(name) for name, type_ in columns.items() if "BLOB" not in type_)
    condition = "sample_id = ?" if "sample_id" in columns else "list_contains(sample_ids, ?)"
    return _fetch_dicts(con, f"SELECT {shown} FROM {table_scan} WHERE {condition}", [sample_id])


def _find_in_packs(
    con: duckdb.DuckDBPyConnection, storage: Storage, record: TableRecord, documents: set[str]
) -> list[dict[str, Any]]:
    """Return the pack, position and shard for every repeat of the given document ids."""
    plan = scan_files(storage, record.metadata["plan"])
    return _fetch_dicts(
        con,
        "SELECT p.doc_id, p.repeat, p.pack, p.position, i.shard "
        f"FROM {plan} AS p JOIN {scan(storage, record)} AS i USING (pack) "
        "WHERE p.doc_id IN (SELECT unnest(?::VARCHAR[])) ORDER BY p.doc_id, p.repeat, p.pack",
        [sorted(documents)],
    )


def _fetch_dicts(
    con: duckdb.DuckDBPyConnection, sql: str, values: list[Any]
) -> list[dict[str, Any]]:
    """Run a query with the parameters ``values``, and return its rows as dictionaries."""
    result = con.execute(sql, values)
    names = [column[0] for column in result.description or ()]
    return [dict(zip(names, row, strict=True)) for row in result.fetchall()]
