"""Give a kept image the captions of the rows that repeat its file in the same table.

Tables with one row for each caption contain an image several times. Each row is a sample with its
own scores, and deduplication keeps one of them. The others have therefore been judged already, and
pass on their captions if they are only rejected as duplicates. Rows in other tables do not count,
because the part to which a table belongs depends on when it has arrived.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.sources.parts import DatasetPart
from nextscale.pipelines.stages.inputs import read_sample_rows

Choices = Mapping[str, Sequence[Mapping[str, Any]]]  # Maps sample ids to lists of {text, weight}.

VERSION = "repeated rows 1"
_COLUMNS = ["sample_id", "key", "content_hash", "table_row", "caption"]


def name_duplicate_rules(rules: Iterable[Rule]) -> tuple[str, ...]:
    """Return the names of the rules that only ask whether a sample is a duplicate."""
    return tuple(
        rule.name
        for rule in rules
        if rule.columns and all(name.endswith("_duplicate") for name in rule.columns)
    )


def read_rejected_copies(
    storage: Storage, part: DatasetPart, decisions: TableRecord, duplicate_rules: Collection[str]
) -> pa.Table:
    """Return a part's rows of tables that fail nothing but ``duplicate_rules``."""
    decided = storage.read_table(decisions.path(part.index))
    has_failed = pc.greater(pc.list_value_length(decided["failed_rules"]), 0)
    rejected = decided.filter(pc.and_(pc.equal(decided["status"], "rejected"), has_failed))
    ids = [
        row["sample_id"]
        for row in rejected.select(["sample_id", "failed_rules"]).to_pylist()
        if all(name in duplicate_rules for name in row["failed_rules"])
    ]
    rows = read_sample_rows(storage, part.samples, part.part)
    rows = rows.filter(pc.is_in(rows["sample_id"], pa.array(ids, pa.string())))
    return rows.filter(rows["table_row"].is_valid())


def share_captions(kept: pa.Table, copies: pa.Table, choices: Choices) -> Choices:
    """Return the captions of the ``kept`` rows that get further ones from their ``copies``.

    ``choices`` has the usable captions of the rows of both, unless it is just their ``caption``.
    """
    captions_by_file: dict[tuple[str, str], list[Mapping[str, Any]]] = defaultdict(list)
    for row in copies.select(_COLUMNS).to_pylist():
        captions_by_file[_identify_file(row)] += _list_captions(row, choices)

    shared = {}
    for row in kept.filter(kept["table_row"].is_valid()).select(_COLUMNS).to_pylist():
        further = captions_by_file.get(_identify_file(row))
        if not further:
            continue
        own = _list_captions(row, choices)
        weights: dict[str, float] = defaultdict(float)
        for caption in (*own, *sorted(further, key=lambda caption: caption["text"])):
            weights[caption["text"]] += caption["weight"]
        if len(weights) > len(own):
            shared[row["sample_id"]] = [{"text": text, "weight": weights[text]} for text in weights]
    return shared


def _identify_file(row: Mapping[str, Any]) -> tuple[str, str]:
    """Return a row's table, and the hash or the name of its image file."""
    table, _, _ = row["table_row"].rpartition("#")
    return table, row["content_hash"] or row["key"]


def _list_captions(row: Mapping[str, Any], choices: Choices) -> Sequence[Mapping[str, Any]]:
    caption = (row["caption"] or "").strip()
    return choices.get(row["sample_id"], [{"text": caption, "weight": 1.0}] if caption else [])
