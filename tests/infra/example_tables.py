"""Small tables for the tests of SQL views."""

from collections.abc import Sequence
from typing import Any

import duckdb
import pyarrow as pa

from nextscale.infra.schema import DOCUMENTS, ERROR, FRAMES, SAMPLES
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.decision_schemas import DECISIONS
from nextscale.infra.tables.records import Part, TableRecord, save_record

SCORES = pa.schema([("sample_id", pa.string()), ("width", pa.int32()), ERROR])
BAD = {"stage": "probe", "type": "cut", "message": "it's cut"}
INPUTS = ["samples/a", "samples/it's b", "scores/a/cheap", "scores/it's b/cheap"]


def put(
    storage: Storage,
    table: str,
    schema: pa.Schema,
    parts: list[list[dict[str, Any]]],
    key: str,
    inputs: Sequence[str] = (),
) -> None:
    bare = pa.schema([field.remove_metadata() for field in schema])
    written = []
    for number, rows in enumerate(parts):
        file = f"v-abcdefabcdef/part-{number:05d}.parquet"
        data = pa.Table.from_pylist(rows, schema=bare)
        storage.write_part(f"{table}/{file}", data, schema, key)
        written.append(Part(file, len(rows)))
    finger = "abcdefabcdef" + "0" * 20
    used = dict.fromkeys(inputs, "settings")
    scores = [[score.name, str(score.type), "", ""] for score in list(schema)[1:-1]]
    metadata = {"columns": scores} if "scores/" in table else {}
    save_record(storage, TableRecord(table, finger, "spec", key, tuple(written), metadata, used))


def fill(storage: Storage) -> None:
    for source, numbers in (("a", range(4)), ("it's b", range(4, 6))):
        samples = [
            {"sample_id": f"s{n}", "source": source, "key": f"k{n}", "caption": "given"}
            for n in numbers
        ]
        put(storage, f"samples/{source}", SAMPLES, [samples[:2], samples[2:]], "sample_id")
        scores = [
            {"sample_id": f"s{n}", "width": None if n == 1 else n, "error": BAD if n == 1 else None}
            for n in numbers
        ]
        put(storage, f"scores/{source}/cheap", SCORES, [scores], "sample_id")
    decisions = [
        {
            "sample_id": f"s{n}",
            "status": status,
            "reason": reason,
            "failed_rules": [reason] if status == "rejected" else None,
            "repeats": int(status == "kept"),
        }
        for n, status, reason in (
            (0, "kept", None),
            (1, "failed", "probe:cut"),
            (2, "rejected", "small"),
            (3, "kept", None),
            (4, "kept", None),
            (5, "rejected", "small"),
        )
    ]
    put(storage, "decisions/d", DECISIONS, [decisions], "sample_id", INPUTS)
    documents = [
        {"doc_id": "d0", "task": "t2i", "sample_ids": ["s0"], "segments": [segment("s0")] * 2},
        {"doc_id": "d3", "task": "t2i", "sample_ids": ["s3"], "error": BAD},
        {"doc_id": "d4", "task": "t2i", "sample_ids": ["s4"], "segments": [segment("s4")]},
    ]
    put(storage, "documents/d", DOCUMENTS, [documents], "doc_id")
    # A killed run leaves tables without a record, and files that are not in a record.
    storage.write("samples/half/v-1/part-00000.parquet", b"half")
    storage.write("samples/a/v-abcdefabcdef/part-00009.parquet", b"half")
    storage.write("decisions/e/v-1/part-00000.parquet", b"half")


def segment(sample: str) -> dict[str, Any]:
    return {"kind": "image", "loss": True, "role": "target", "sample_id": sample}


def candidate(time_s: float, class_: str, kept: bool = False) -> dict[str, Any]:
    image = b"jpeg" if kept else None
    return {"timestamp_s": time_s, "class": class_, "kept": kept, "flow": [0.5], "image": image}


def put_frames(storage: Storage, level: int, errors: dict[str, dict[str, str]]) -> None:
    rows = [
        {
            "sample_id": name,
            "candidates": None if name in errors else [candidate(0.0, "object", kept=True)] * kept,
            "num_candidates": None if name in errors else kept,
            "num_kept": None if name in errors else kept,
            "error": errors.get(name),
        }
        for name, kept in (("s0", 3), ("s3", 2), ("s4", 0))
    ]
    put(storage, f"frames/d-{level}", FRAMES, [rows], "sample_id")


def rows(con: duckdb.DuckDBPyConnection, sql: str) -> list[Any]:
    return con.execute(sql).fetchall()
