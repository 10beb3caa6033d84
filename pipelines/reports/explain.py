"""``nextscale explain SAMPLE``: one sample in all tables that it passes through."""

from collections.abc import Iterator
from typing import Any, cast

import duckdb

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import quote, scan, scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.decisions.decide import Stage

MAX_CHARACTERS = 200  # of a value
MAX_MATCHES = 5  # samples that an error message lists


def explain(storage: Storage, sample: str, dataset: str = "") -> Iterator[str]:
    """Yield the sample's result, its rows in the order of the data flow, and its packs.

    ``sample`` is a sample_id, its beginning, a key, or the end of one, such as the name of a file.
    Shared scores are those of ``dataset``. Raises ConfigError unless exactly one sample matches.
    """
    records = catalog.records(storage, dataset=dataset)
    with catalog.connect(storage, query="results") as con:
        sample_id, key = _find_sample(con, storage, records, sample)
        yield f"{sample_id}  {key}"
        if ("results",) in con.execute("SHOW TABLES").fetchall():
            sql = "SELECT dataset, status, reason, location FROM results WHERE sample_id = ?"
            for name, status, reason, location in con.execute(sql, [sample_id]).fetchall():
                yield f"  {name}: {status}{f' ({reason})' if reason else ''}  {location or ''}"
        documents: set[str] = set()
        for record in records:
            if Tables.PACKS.includes(record.table):
                rows = _packs(con, storage, record, documents)
            else:
                rows = _rows(con, storage, record, sample_id)
            documents.update(row["doc_id"] for row in rows if "doc_id" in row)
            for row in rows:
                if row.get("status") == "kept":  # by these decisions, but later tables may lose it
                    row["status"] = "selected"
                if row.get("failed_rules"):
                    row["failed_rules"] = _conditions(storage, record, row["failed_rules"])
                if row.get("representative") is False:
                    kept = _match_samples(con, storage, records, row["group"])
                    row["group"] = " ".join([row["group"], *(key for _, key in kept)])
                yield f"\n{record.table}"
                for name, value in row.items():
                    if name == "variants":
                        yield from map(_describe_variant, value or ())
                    elif value is not None and name != "sample_id":
                        yield f"  {name:<24} {_shorten(value)}"


def _describe_variant(variant: dict[str, Any]) -> str:
    """Return the line of one of several captions."""
    problems = [variant["error"]["type"]] if variant["error"] else variant["checks"]
    weight = f"weight {variant['weight']:.3g}" if variant.get("weight") else None
    facts = ", ".join(filter(None, (variant["style"], weight, *problems)))
    return f"  {'variant':<24} ({facts}) {_shorten(variant['text'] or '')}"


def _find_sample(
    con: duckdb.DuckDBPyConnection, storage: Storage, records: list[TableRecord], sample: str
) -> tuple[str, str]:
    """Return sample_id and key of the only sample that matches."""
    matches = _match_samples(con, storage, records, sample)
    if not matches:
        raise ConfigError(
            f"no sample has the id or key `{sample}`: look it up with "
            f'`nextscale sql "SELECT sample_id, key FROM samples" -w {storage.root}`'
        )
    if len(matches) > 1:
        listed = ", ".join(f"{id_} ({key})" for id_, key in matches[:MAX_MATCHES])
        more = ", ..." if len(matches) > MAX_MATCHES else ""
        raise ConfigError(f"`{sample}` matches several samples: choose one of {listed}{more}")
    return matches[0]


def _match_samples(
    con: duckdb.DuckDBPyConnection, storage: Storage, records: list[TableRecord], sample: str
) -> list[tuple[str, str]]:
    """Return sample_id and key of the samples that match, or only of those with this key."""
    scans = [scan(storage, r) for r in records if Tables.SAMPLES.includes(r.table) and r.parts]
    if not scans:
        raise ConfigError(f"{storage.path()} does not contain any samples: check --workspace")
    samples = " UNION ALL ".join(f"SELECT sample_id, key, table_row FROM {rows}" for rows in scans)
    return con.execute(
        f"SELECT sample_id, key FROM ({samples}) WHERE starts_with(sample_id, $text) "
        "OR ends_with('/' || key, '/' || $text) OR ends_with($text, '/' || key) "
        "OR table_row = $text QUALIFY rank() OVER (ORDER BY key = $text DESC) = 1 "
        f"ORDER BY sample_id LIMIT {MAX_MATCHES + 1}",
        {"text": sample},
    ).fetchall()


def _conditions(storage: Storage, record: TableRecord, failed: list[str]) -> str:
    """Return the rules that a sample fails, with their conditions."""
    stage, dataset, _ = parse_table(record.table)
    rules = snapshot.rules(storage, dataset, cast(Stage, stage))
    conditions = {rule.name: rule.keep or f"top {rule.top} by {rule.by}" for rule in rules}
    return "; ".join(f"{name} ({conditions[name.partition(':')[0]]})" for name in failed)


def _rows(
    con: duckdb.DuckDBPyConnection, storage: Storage, record: TableRecord, sample_id: str
) -> list[dict[str, Any]]:
    """Return the sample's rows of a table, without images and other binary columns."""
    if not record.parts:
        return []
    table_scan = scan(storage, record)
    columns = {
        name: type_ for name, type_, *_ in con.execute(f"DESCRIBE FROM {table_scan}").fetchall()
    }
    if not columns.keys() & {"sample_id", "sample_ids"}:  # such as clusters and evaluations
        return []
    shown = ", ".join(quote(name) for name, type_ in columns.items() if "BLOB" not in type_)
    condition = "sample_id = ?" if "sample_id" in columns else "list_contains(sample_ids, ?)"
    return _fetch(con, f"SELECT {shown} FROM {table_scan} WHERE {condition}", [sample_id])


def _packs(
    con: duckdb.DuckDBPyConnection, storage: Storage, record: TableRecord, documents: set[str]
) -> list[dict[str, Any]]:
    """Return the packs that contain the documents."""
    plan = scan_files(storage, record.metadata["plan"])
    return _fetch(
        con,
        "SELECT p.doc_id, p.repeat, p.pack, p.position, i.shard "
        f"FROM {plan} AS p JOIN {scan(storage, record)} AS i USING (pack) "
        "WHERE p.doc_id IN (SELECT unnest(?::VARCHAR[])) ORDER BY p.doc_id, p.repeat, p.pack",
        [sorted(documents)],
    )


def _fetch(con: duckdb.DuckDBPyConnection, sql: str, values: list[Any]) -> list[dict[str, Any]]:
    result = con.execute(sql, values)
    names = [column[0] for column in result.description or ()]
    return [dict(zip(names, row, strict=True)) for row in result.fetchall()]


def _shorten(value: Any) -> str:
    text = f"{value:.7g}" if isinstance(value, float) else " ".join(str(value).split())
    if len(text) <= MAX_CHARACTERS:
        return text
    return f"{text[:MAX_CHARACTERS]}... ({len(text):,} characters)"
