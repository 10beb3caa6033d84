"""The report's section on captions: engines, styles, checks, failures, tokens and latencies."""

import time
from pathlib import Path
from typing import Any

import pyarrow as pa

from nextscale.infra.schema import CAPTIONS
from nextscale.infra.sql import databases
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.tools.reports.sections import CaptionSection, caption_section


def section(storage: Storage, rows: list[dict[str, Any]]) -> CaptionSection:
    table = pa.Table.from_pylist(
        [{"sample_id": f"{i:032x}", **row} for i, row in enumerate(rows)], schema=CAPTIONS
    )
    storage.write_part("captions/d/v/part-00000.parquet", table, CAPTIONS, "sample_id")
    part = Part("v/part-00000.parquet", len(rows))
    record = TableRecord("captions/d", "f", "r", "sample_id", (part,))
    records.finish(storage, record, {}, (), time.time())
    with databases.borrow(storage) as con:
        return caption_section(con, storage, record)


def caption(style: str, latency_s: float, *checks: str) -> dict[str, Any]:
    counts = {"num_tokens": 10, "num_prompt_tokens": 500}
    return {"style": style, "text": "x", "latency_s": latency_s, "checks": checks, **counts}


def test_captions_are_counted_by_engine_style_check_and_failure(tmp_path: Path) -> None:
    error = {"stage": "caption", "type": "timeout", "message": "<script>"}
    # `caption` takes the style, the latency in seconds, and the failed checks.
    # Each such caption has 500 input tokens and 10 output tokens.
    long = caption("long", 2.0)
    short = caption("short", 1.0, "too_short", "echo")
    failed_variant = {"style": "long", "error": error}
    engine = {"engine": "openai", "model": "<b>seer</b>"}
    given = {"style": "given", "text": "A cat.", "checks": ["too_short"], "engine": "given"}
    # Each row is a sample with its chosen caption. `variants` has all its requested captions.
    rows = [
        {**long, **engine, "variants": [short, long]},
        {**short, **engine, "variants": [failed_variant, short]},
        {**given, "variants": [given, long]},
        {**long, **engine},
        {"error": error, "variants": [failed_variant, {**failed_variant, "style": "short"}]},
        {"error": {**error, "type": "no_image"}},
        {"engine": "none", "checks": []},  # This sample is kept without a caption.
        {"checks": []},  # This is a clip without any text.
    ]
    result = section(Storage(str(tmp_path)), rows)
    # The columns are the engine, the model, captions, errors, and captions with failed checks.
    assert result.engines == [
        ("openai", "<b>seer</b>", 3, 0, 1),
        ("given", "", 1, 0, 1),
        ("none", "", 0, 2, 0),
    ]
    assert result.checks == [("too_short", 2), ("echo", 1)]
    assert result.failures == [("no_image", 1), ("timeout", 1)]
    # After the style, the columns count requested, used and failed captions, captions with failed
    # checks, and input and output tokens. The last two are the median and 95% latency.
    assert result.styles == [
        ("long", 5, 3, 2, 0, 1500, 30, 2.0, 2.0),
        ("short", 3, 1, 1, 2, 1000, 20, 1.0, 1.0),
        ("given", 1, 1, 0, 1, 0, 0, None, None),
    ]


def test_the_section_of_an_empty_table_is_empty(tmp_path: Path) -> None:
    result = section(Storage(str(tmp_path)), [])
    assert result == CaptionSection([], [], [], [], None)
