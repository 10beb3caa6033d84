"""Columns that operators share: numbers in metadata, and the kept frames of clips."""

import json
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from nextscale.infra.image.pixels import DecodeError
from nextscale.infra.schema import CANDIDATE, ERROR, ERROR_TYPE
from nextscale.operators.columns import KeptFrame, compute_rows, given_numbers, kept_frames

FAILED = {"stage": "frames", "type": "too_few_frames", "message": "earlier"}


def read_numbers(*metadata: str | None) -> list[float | None]:
    errors = pa.nulls(len(metadata), ERROR.type)
    batch = pa.table({"metadata": pa.array(metadata, pa.string()), "error": errors})
    return given_numbers(batch, "motion score")


@pytest.mark.parametrize(
    ("value", "number"),
    [
        (4.5, 4.5),
        (4, 4.0),
        (0, 0.0),
        (-1.5, -1.5),
        ("4.5", 4.5),
        (" 4.5 ", 4.5),
        ("4,5", None),
        ("", None),
        ("high", None),
        ("nan", None),
        ("inf", None),
        (float("nan"), None),
        (1e400, None),
        (10**400, None),
        (True, None),
        (None, None),
        ([4.5], None),
        ({"mean": 4.5}, None),
    ],
)
def test_only_finite_numbers_and_numeric_strings_are_read_from_metadata(
    value: object, number: float | None
) -> None:
    assert read_numbers(json.dumps({"motion score": value, "other": 1})) == [number]


def test_metadata_without_the_field_gives_none() -> None:
    # Each argument is the metadata of one row, and none has the field "motion score".
    assert read_numbers(None, "{}", '{"other": 1}', "[1]", "1") == [None] * 5
    assert read_numbers() == []


def test_failed_rows_do_not_have_numbers() -> None:
    failure = {"stage": "probe", "type": "empty", "message": ""}
    batch = pa.table(
        {
            "metadata": pa.array(['{"a": 1}', '{"a": 2}']),
            "error": pa.array([failure, None], ERROR.type),
        }
    )
    assert given_numbers(batch, "a") == [None, 2.0]


def test_compute_rows_skips_failed_rows_and_records_new_errors() -> None:
    def halve(number: int) -> int:
        if number % 2:
            raise DecodeError("odd", f"{number} is odd")
        return number // 2

    errors: list[Any] = [FAILED, None, None]
    assert compute_rows(errors, "halves", [8, 4, 3], halve) == [None, 2, None]
    assert errors == [FAILED, None, {"stage": "halves", "type": "odd", "message": "3 is odd"}]


def candidate(rng: np.random.Generator, time_s: float) -> dict[str, Any]:
    kept = bool(rng.random() < 0.5)
    return {
        "timestamp_s": time_s,
        "class": "object",
        "evidence": "",
        "kept": kept if rng.random() < 0.9 else None,
        "rank": 0,
        "flow": [0.0] * 8,
        "width": 32,
        "height": 16,
        "cropped": 0.25,
        "image": rng.bytes(5) if kept else None,
    }


@pytest.mark.parametrize("seed", range(10))
def test_kept_frames_do_not_depend_on_chunks_and_slices(seed: int) -> None:
    rng = np.random.default_rng(seed)

    # Twelve clips get up to five random candidates. Some have no list or have failed.
    rows = []
    for _ in range(12):
        times = np.sort(rng.random(rng.integers(0, 6)) * 20)
        frames = [candidate(rng, float(time_s)) for time_s in times]
        rows.append(
            {
                "candidates": frames if rng.random() < 0.9 else None,
                "error": FAILED if rng.random() < 0.2 else None,
            }
        )
    expected = [
        None
        if row["error"]
        else [
            KeptFrame(f["timestamp_s"], f["image"], f["width"], f["height"], f["cropped"])
            for f in row["candidates"] or ()
            if f["kept"]
        ]
        for row in rows
    ]
    schema = pa.schema([("candidates", pa.list_(CANDIDATE)), ("error", ERROR_TYPE)])
    table = pa.Table.from_pylist(rows, schema=schema)
    assert kept_frames(table) == expected

    # A random slice gives the frames of its own rows.
    start, end = sorted(rng.integers(0, 13, 2).tolist())
    assert kept_frames(table.slice(start, end - start)) == expected[start:end]

    # The rows are rotated into three chunks, of which one is empty.
    rechunked = pa.concat_tables([table.slice(start), table.slice(0, 0), table.slice(0, start)])
    assert kept_frames(rechunked) == expected[start:] + expected[:start]
    assert kept_frames(table.slice(0, 0)) == []
