"""Record where a folder of packs comes from, in its ``provenance.json``.

The facts come from the records of the input tables, because a mixture may name tokens without a
recipe. Checkpoints and models copy them to places that no takedown reaches. They must therefore not
identify a sample, and only include selected settings, because others may contain credentials.
"""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from nextscale import __version__
from nextscale.infra.cards import public_name
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.accounting import current_account
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.own_files import own_parquet_files
from nextscale.infra.tables.records import TableRecord, lineage, load_record, runs_of
from nextscale.packing.provenance import OTHER_LICENCE, PROVENANCE, Provenance
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.engine.table import build_described
from nextscale.pipelines.stages.pack.packed_versions import VERSIONS, block_name_of
from nextscale.pipelines.stages.pack.spec import PackPhase
from nextscale.pipelines.summary.card_facts import (
    METADATA_FIELDS,
    describe_rule,
    licence_sql,
    quote_sql,
)

# A licence is only quoted if it consists of these words and of version numbers.
_LICENCE_WORDS = (
    "cc|by|nc|nd|sa|creative|commons|attribution|non|commercial|no|derivs|derivatives|share|alike|"
    "zero|public|domain|pdm?|mark|dedication|international|generic|unported|universal|deed|en|"
    "legalcode|mit|apache|bsd|clause|isc|gnu|[al]?gpl|gfdl|mpl|odc|odbl|pddl|cdla|permissive|"
    "sharing|open|rail|unlicense|unsplash|pexels|pixabay|licen[cs]e[sd]?|https?|www|org|v|version|"
    "or|and|later|only|all|rights|reserved|known|copyright|restrictions|proprietary|internal|"
    "editorial|research|use|royalty|free|united|states|government|work|unknown|none|not|stated"
)
_STANDARD_LICENCE = rf"(?i)({_LICENCE_WORDS}|\d\d?\b|[[:punct:] ])+"
_HUB_MODEL = re.compile(r"[\w.-]+/[\w.-]+@[0-9a-f]{40}")

Row = dict[str, Any]


def write_provenance(storage: Storage, packs: PackPhase, plan: Mapping[str, Any]) -> None:
    """Write the provenance of new packs, whose plan and document versions are already stored."""
    inputs = _load_inputs(storage, packs)
    configs = {record.table: _load_config(storage, record) for record in inputs}
    samples = [record for record in inputs if Tables.SAMPLES.includes(record.table)]
    tokens = packs.components[packs.leading].tokens
    sample_files = _packed_sample_files(storage, packs.folder, samples)

    provenance = {
        "name": packs.name,
        "version": packs.folder.rpartition("/")[2],
        "recipe": public_name(current_account().recipe),
        "nextscale": __version__,
        "num_packs": plan["num_packs"],
        "components": [_describe_component(component) for component in plan["components"]],
        "sources": [_describe_source(storage, record) for record in samples],
        "licences": _count_licences(storage, packs.folder, sample_files),
        "rules": list(_list_rules(configs)),
        "tokenizers": _list_tokenizers(tokens, configs[tokens.table]),
        "operators": list(_list_operators(configs)),
        "tables": [_describe_table(record) for record in inputs],
    }
    # Unlike `write_json`, this keeps the order of the keys, which are the card's columns.
    text = json.dumps(provenance, indent=1)
    storage.write(f"{packs.folder}/{PROVENANCE}", f"{text}\n".encode())


def load_provenance(storage: Storage, folders: Sequence[str]) -> list[Provenance]:
    """Return the provenance of each folder of packs, or [] unless all of them have one."""
    try:
        return [storage.read_json(f"{folder}/{PROVENANCE}") for folder in folders]
    except FileNotFoundError:
        return []


def _load_inputs(storage: Storage, packs: PackPhase) -> list[TableRecord]:
    """Return the records of all tables that the packs depend on, in the order of the data flow."""
    direct = {record.table: record for record in packs.inputs}
    records = [
        direct.get(table) or load_record(storage, table, settings)
        for table, settings in sorted(lineage(packs.inputs).items())
    ]
    return sorted(filter(None, records), key=lambda record: len(record.inputs))


def _load_config(storage: Storage, record: TableRecord) -> Row:
    """Return the settings that a table was computed with, or {} if its runs were deleted."""
    runs = (run for _, run in runs_of(storage, record.table))
    return next((run["config"] for run in runs if run["row_spec"] == record.row_spec), {})


def _describe_component(planned: Row) -> Row:
    return {
        "component": planned["name"],
        "table": planned["tables"][0],
        "tasks": ", ".join(planned["tasks"]) or "all",
        "tokens": planned["num_tokens"],
        "share": f"{planned['share']:.1%}",
        "passes_over_the_data": round(planned["epochs"], 2),
    }


def _describe_source(storage: Storage, samples: TableRecord) -> Row:
    name = parse_table(samples.table).name
    # Clips and downloads are computed from another table, which has listed the source.
    earlier = (load_record(storage, table, settings) for table, settings in samples.inputs.items())
    candidates = (record.metadata for record in (*earlier, samples) if record)
    listing: Row = next((metadata for metadata in candidates if "path" in metadata), {})
    kind = listing.get("kind", "")
    location = public_name(listing.get("path", ""))
    return {"source": name, "kind": kind, "location": location}


def _describe_table(record: TableRecord) -> Row:
    return {
        "table": record.table,
        "rows": record.num_rows,
        "content_hash": record.version[:12],
        "settings_hash": record.settings[:12],
    }


def _list_rules(configs: Mapping[str, Row]) -> Iterator[Row]:
    """Yield the rules of datasets, captions and mixture components, given each table's settings."""
    for table, config in configs.items():
        dataset = parse_table(table).name
        # A selection's other rules are those of its dataset.
        decide = config.get("selection") or config.get("decide", {})
        for rule in decide.get("rules", ()):
            keeps = describe_rule(build_described(Rule, rule))
            yield {"dataset": dataset, "rule": rule["name"], "keeps": keeps}
        if decide.get("balance"):
            keeps = f"a selection that is balanced by {quote_sql(decide['balance']['by'])}"
            yield {"dataset": dataset, "rule": "balance", "keeps": keeps}


def _list_operators(configs: Mapping[str, Row]) -> Iterator[Row]:
    """Yield the operators of all tables with their models, given each table's settings."""
    for table, config in configs.items():
        for operator in config.get("operators", ()):
            has_given_captions = operator.get("engine") == "given"
            yield {
                "table": table,
                "operator": operator.get("function") or operator["class"],
                "version": str(operator.get("version", "")),
                "model": "none: given by the source" if has_given_captions else _model(operator),
            }


def _model(operator: Row) -> str:
    """Return the name of a described operator's model, with its revision if known, or ""."""
    settings = operator.get("encoder") or operator.get("tokenizer")
    if not isinstance(settings, dict):
        settings = operator
    hub_model = _HUB_MODEL.search(str(settings.get("identity")))
    if hub_model:
        return hub_model[0]
    name = settings.get("model")
    return public_name(name) if isinstance(name, str) else ""


def _list_tokenizers(tokens: TableRecord, config: Row) -> list[Row]:
    """Describe the visual and the text tokenizer, given a tokens table and its settings."""
    metadata = tokens.metadata
    operators = config.get("operators", ())
    operator: Row = next((operator for operator in operators if "vocabulary" in operator), {})
    return [
        {
            "input": f"images of about {metadata['level']} x {metadata['level']} pixels",
            "tokenizer": _model(operator) or metadata["tokenizer_id"].rpartition("-")[0],
            "id": metadata["tokenizer_id"],
            "vocabulary_size": metadata["num_codes"],
        },
        {
            "input": "text",
            "tokenizer": public_name(operator.get("vocabulary", "not recorded")) or "Qwen2.5",
            "id": metadata["vocabulary_id"],
            "vocabulary_size": metadata["text_vocab_size"],
        },
    ]


def _packed_sample_files(
    storage: Storage, folder: str, samples: Sequence[TableRecord]
) -> list[str]:
    """Return the parts of the samples from which new packs derive, so that appending reads few."""
    blocks = {block_name_of(path) for path in own_parquet_files(storage, f"{folder}/{VERSIONS}")}
    block_by_path = {
        record.path(number): part.origin.replace("/", ".")
        for record in samples
        for number, part in enumerate(record.parts)
    }
    if not blocks.issubset(block_by_path.values()):  # The tokens are divided in another way.
        return list(block_by_path)
    return [path for path, block in block_by_path.items() if block in blocks]


def _count_licences(storage: Storage, folder: str, sample_files: Sequence[str]) -> list[Row]:
    """Count a folder's packed samples by source and licence."""
    if not sample_files:
        return []
    versions = scan_files(storage, own_parquet_files(storage, f"{folder}/{VERSIONS}"))
    plan = scan_files(storage, own_parquet_files(storage, f"{folder}/plan"))
    samples = scan_files(storage, sample_files, by_name=True)
    with databases.borrow(storage) as con:
        # Only a document's first repeat counts, because later ones may be appended to the packs.
        rows = con.execute(f"""
            WITH packed AS (
                SELECT DISTINCT unnest(sample_ids) AS sample_id FROM {versions}
                SEMI JOIN (SELECT doc_id FROM {plan} WHERE pack IS NOT NULL) USING (doc_id)
                WHERE repeat = 0
            ), stated AS (
                SELECT source, {licence_sql(METADATA_FIELDS)} AS licence, count(*) AS n
                FROM packed LEFT JOIN {samples} USING (sample_id) GROUP BY ALL
            )
            SELECT coalesce(source, 'no longer in a source'),
                if(regexp_full_match(licence, '{_STANDARD_LICENCE}'), licence, '{OTHER_LICENCE}'),
                sum(n)
            FROM stated GROUP BY ALL ORDER BY ALL
        """).fetchall()
    return [dict(zip(("source", "licence", "samples"), row, strict=True)) for row in rows]
