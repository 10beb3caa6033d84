"""What phases read: gated samples, kept samples and documents, in parts and slices."""

import io
import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from PIL import Image

from nextscale.infra.draws import Purpose, uniform
from nextscale.infra.schema import CAPTIONS, DOCUMENTS, ERROR, SAMPLES, doc_id, sample_id
from nextscale.infra.store.part_files import ROW_GROUP_ROWS_WITH_MEDIA
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.decision_schemas import DECISIONS
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.image.image_document import ImageText
from nextscale.pipelines.sources.parts import dataset_parts
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.stages.extract_codes.document_inputs import DocumentInput
from nextscale.pipelines.stages.inputs import (
    DocumentTasks,
    KeptInput,
    SampleInput,
    ScoreColumns,
)
from tests.pipelines.small_tables import write_parts

SCORES = pa.schema([("sample_id", pa.string()), ("width", pa.int32()), ERROR])
BAD = {"stage": "probe", "type": "cut", "message": "m"}


@pytest.fixture
def storage(tmp_path: Path) -> Storage:
    return Storage(str(tmp_path / "ws"))


def source_of(tmp_path: Path, name: str, count: int) -> tuple[Source, list[dict[str, Any]]]:
    """Write a folder of files that contain their own names. Return their rows of `samples`."""
    (tmp_path / name).mkdir()
    rows = []
    for number in range(count):
        key = f"{number:04d}.jpg"
        (tmp_path / name / key).write_text(f"{name}/{key}")
        rows.append(
            {
                "sample_id": sample_id(name, key),
                "source": name,
                "key": key,
                "uri": key,
                "offset": 0,
                "length": len(f"{name}/{key}"),
                "caption": f"caption {number}",
                "metadata": json.dumps({"number": number}),
            }
        )
    return Source(name=name, kind="folder", path=str(tmp_path / name)), rows


@pytest.mark.parametrize(
    ("gate", "expected"),
    [
        (None, [0, 3, 4, 5]),
        ("width > 3", [4, 5]),
        ("width > 3 or caption = 'caption 0'", [0, 4, 5]),
        # An integer overflow and a failed cast select nothing, instead of raising an error.
        ("width * 1000000000 > 1", []),
        ("caption::integer > 1", []),
        # Row 3 is selected although the second condition divides by zero.
        ("width = 3 or 10 // (width - 3) > 5", [3, 4]),
        ("source = 'a' and key < '0004' -- and more", [0, 3]),
    ],
)
def test_a_gate_selects_the_matching_rows_without_errors(
    tmp_path: Path, storage: Storage, gate: str | None, expected: list[int]
) -> None:
    source, rows = source_of(tmp_path, "a", 6)
    rows[2]["error"] = BAD
    samples = write_parts(storage, "samples/a", SAMPLES, [rows[:4], rows[4:]], "sample_id")
    # Row 0 has no width, row 1 failed in an earlier group, and row 2 failed in the index.
    scores = [
        {
            "sample_id": row["sample_id"],
            "width": number or None,
            "error": {1: BAD, 2: BAD}.get(number),
        }
        for number, row in enumerate(rows)
    ]
    earlier_scores = write_parts(
        storage, "scores/a/heuristics", SCORES, [scores[:4], scores[4:]], "sample_id"
    )
    gated_input = SampleInput(source, samples, earlier=(earlier_scores,), gate=gate)
    tables = [gated_input.rows(storage, part) for part in range(2)]
    # A file name starts with the number of its row, which is also its width.
    numbers = [int(uri[:4]) for table in tables for uri in table["uri"].to_pylist()]
    assert numbers == expected

    # Each test file contains its own path.
    loaded = gated_input.load(storage, tables[0])
    assert loaded.column_names == list(gated_input.columns)
    for row in loaded.to_pylist():
        assert row["bytes"] == f"a/{row['key']}".encode()


def test_without_a_gate_all_rows_are_read(tmp_path: Path, storage: Storage) -> None:
    source, rows = source_of(tmp_path, "a", 3)
    rows[1]["error"] = BAD
    samples = write_parts(storage, "samples/a", SAMPLES, [rows], "sample_id")
    ungated_input = SampleInput(source, samples)
    loaded = ungated_input.load(storage, ungated_input.rows(storage, 0)).to_pylist()
    assert [row["key"] for row in loaded] == ["0000.jpg", "0001.jpg", "0002.jpg"]
    # Each test file contains its own path. The file of the failed row is not read.
    assert [row["bytes"] for row in loaded] == [b"a/0000.jpg", None, b"a/0002.jpg"]
    assert loaded[1]["error"] == BAD


@pytest.mark.parametrize("per_slice", [7, 1000])
def test_kept_samples_of_two_sources_are_each_read_once_in_slices(
    tmp_path: Path, storage: Storage, per_slice: int
) -> None:
    source_a, rows_a = source_of(tmp_path, "a", 20)
    source_b, rows_b = source_of(tmp_path, "b", 10)
    samples = (
        write_parts(storage, "samples/a", SAMPLES, [rows_a[:15], rows_a[15:]], "sample_id"),
        write_parts(storage, "samples/b", SAMPLES, [rows_b], "sample_id"),
    )
    part_rows = [rows_a[:15], rows_a[15:], rows_b]

    def is_kept(row: dict[str, Any]) -> bool:
        # Every third sample is rejected. A key starts with the number of its row.
        return int(row["key"][:4]) % 3 != 0

    decisions = write_parts(
        storage,
        "decisions/d",
        DECISIONS,
        [
            [
                {"sample_id": r["sample_id"], "status": "kept" if is_kept(r) else "rejected"}
                for r in rows_of_part
            ]
            for rows_of_part in part_rows
        ],
        "sample_id",
    )

    # Each kept sample has a caption, except for 0001.jpg, whose caption has failed.
    captions = write_parts(
        storage,
        "captions/d",
        CAPTIONS,
        [
            [
                {
                    "sample_id": r["sample_id"],
                    "text": None if r["key"] == "0001.jpg" else f"text of {r['sample_id']}",
                    "error": BAD if r["key"] == "0001.jpg" else None,
                }
                for r in rows_of_part
                if is_kept(r)
            ]
            for rows_of_part in part_rows
        ],
        "sample_id",
    )
    parts = dataset_parts((source_a, source_b), samples, per_slice)
    # Parts of 15, 5 and 10 rows need 3, 1 and 2 slices of 7 rows.
    assert len(parts) == (3 + 1 + 2 if per_slice == 7 else 3)
    kept_input = KeptInput(parts, decisions, captions, document=DocumentTasks("d", "t2i"))
    seen_ids = []
    for part in range(len(parts)):
        rows = kept_input.rows(storage, part)
        # Load the slice in two batches: the first four rows, and any others.
        loaded = kept_input.load(storage, rows.slice(0, 4)).to_pylist()
        loaded += kept_input.load(storage, rows.slice(4)).to_pylist() if len(rows) > 4 else []
        for row in loaded:
            assert row["task"] == "t2i"
            assert row["doc_id"] == doc_id("d", "t2i", [row["sample_id"]])
            has_failed = row["key"] == "0001.jpg"
            assert row["text"] == (None if has_failed else f"text of {row['sample_id']}")
            assert (row["error"] == BAD) == has_failed
            # Each test file contains its own path. The file of a failed row is not read.
            assert row["bytes"] == (
                None if has_failed else f"{row['source']}/{row['key']}".encode()
            )
        seen_ids += [row["sample_id"] for row in loaded]
    assert sorted(seen_ids) == sorted(
        r["sample_id"] for rows_of_part in part_rows for r in rows_of_part if is_kept(r)
    )


def test_a_row_stays_in_its_slice_when_other_rows_are_not_kept(
    tmp_path: Path, storage: Storage
) -> None:
    source, rows = source_of(tmp_path, "a", 20)
    samples = write_parts(storage, "samples/a", SAMPLES, [rows], "sample_id")
    # Split the 20 rows into slices of about 5 rows.
    parts = dataset_parts((source,), (samples,), 5)
    slice_by_id: list[dict[str, int]] = []
    # Record the slice of each id twice: with all rows kept, and with only eight of them.
    for kept_rows in (rows, rows[3:11]):
        status = [{"sample_id": r["sample_id"], "status": "kept"} for r in kept_rows]
        decisions = write_parts(storage, "decisions/d", DECISIONS, [status], "sample_id")
        kept_input = KeptInput(parts, decisions, media=False)
        slice_by_id.append(
            {
                id_: part
                for part in range(len(parts))
                for id_ in kept_input.rows(storage, part)["sample_id"].to_pylist()
            }
        )
    assert len(slice_by_id[0]) == 20
    assert slice_by_id[1] == {r["sample_id"]: slice_by_id[0][r["sample_id"]] for r in rows[3:11]}


def kept_of(storage: Storage, table: str, rows: list[dict[str, Any]]) -> TableRecord:
    status = [{"sample_id": r["sample_id"], "status": "kept"} for r in rows]
    return write_parts(storage, table, DECISIONS, [status], "sample_id")


def test_inversion_turns_a_stable_share_of_samples_into_captioning_tasks(
    tmp_path: Path, storage: Storage
) -> None:
    source, rows = source_of(tmp_path, "a", 400)
    samples = write_parts(storage, "samples/a", SAMPLES, [rows], "sample_id")
    decisions = kept_of(storage, "decisions/d", rows)
    parts = dataset_parts((source,), (samples,))

    def tasks(task: str, share: float, seed: int) -> dict[str, str]:
        kept_input = KeptInput(parts, decisions, document=DocumentTasks("d", task, share, seed))
        table = kept_input.rows(storage, 0)
        assert set(table.column_names) >= set(kept_input.columns) - {"bytes"}
        for row in table.to_pylist():
            assert row["doc_id"] == doc_id("d", row["task"], [row["sample_id"]])
        return dict(zip(table["sample_id"].to_pylist(), table["task"].to_pylist(), strict=True))

    # A sample becomes a captioning task ("i2t") if its random number is below the share 0.1.
    inverted = tasks("t2i", 0.1, 3)
    assert {id_ for id_, task in inverted.items() if task == "i2t"} == {
        row["sample_id"] for row in rows if uniform(Purpose.INVERSION, row["sample_id"], 3) < 0.1
    }
    # About 40 of the 400 samples are expected.
    assert 20 <= list(inverted.values()).count("i2t") <= 60
    # A larger share keeps all earlier inversions.
    more_inverted = tasks("t2i", 0.3, 3)
    assert all(more_inverted[id_] == "i2t" for id_, task in inverted.items() if task == "i2t")

    # The shares 0 and 1 invert no sample and all samples. Captioning tasks are never inverted.
    assert set(tasks("t2i", 0.0, 3).values()) == {"t2i"}
    assert set(tasks("t2i", 1.0, 3).values()) == {"i2t"}
    assert set(tasks("i2t", 0.5, 3).values()) == {"i2t"}


def test_scores_are_read_as_text(tmp_path: Path, storage: Storage) -> None:
    source_a, rows_a = source_of(tmp_path, "a", 6)
    source_b, rows_b = source_of(tmp_path, "b", 3)
    samples = (
        write_parts(storage, "samples/a", SAMPLES, [rows_a[:2], rows_a[2:]], "sample_id"),
        write_parts(storage, "samples/b", SAMPLES, [rows_b], "sample_id"),
    )
    ocr_schema = pa.schema([("sample_id", pa.string()), ("ocr_text", pa.string()), ERROR])
    share_schema = pa.schema([("sample_id", pa.string()), ("share", pa.float32()), ERROR])
    parts_by_source = {"a": [rows_a[:2], rows_a[2:]], "b": [rows_b]}
    groups = []
    for name, parts in parts_by_source.items():
        # The first row of each part has no OCR score.
        texts = [
            [r | {"ocr_text": f"SIGN {r['key']}"} for r in rows_of_part[1:]]
            for rows_of_part in parts
        ]
        groups.append(write_parts(storage, f"scores/{name}/ocr", ocr_schema, texts, "sample_id"))
        shares = [[r | {"share": 0.5} for r in rows_of_part] for rows_of_part in parts]
        groups.append(
            write_parts(storage, f"scores/{name}/models", share_schema, shares, "sample_id")
        )
    status = [
        [{"sample_id": row["sample_id"], "status": "kept"} for row in rows_of_part]
        for rows_of_part in (*parts_by_source["a"], rows_b)
    ]
    kept_input = KeptInput(
        dataset_parts((source_a, source_b), samples),
        write_parts(storage, "decisions/d", DECISIONS, status, "sample_id"),
        scores=ScoreColumns(("ocr_text", "share"), tuple(groups)),
    )
    loaded_rows = [
        row
        for part in range(3)
        for row in kept_input.load(storage, kept_input.rows(storage, part)).to_pylist()
    ]

    # All 6 + 3 rows are read. The float score becomes a string, and a missing score stays None.
    assert len(loaded_rows) == 9
    unscored = {
        rows_of_part[0]["sample_id"] for parts in parts_by_source.values() for rows_of_part in parts
    }
    for row in loaded_rows:
        assert row["ocr_text"] == (None if row["sample_id"] in unscored else f"SIGN {row['key']}")
        assert row["share"] == "0.5"

    # A column that no score group has is an error.
    with pytest.raises(KeyError, match="no score group of a has a column missing"):
        replace(kept_input, scores=ScoreColumns(("missing",), tuple(groups))).rows(storage, 0)


def test_scores_may_replace_a_missing_caption(tmp_path: Path, storage: Storage) -> None:
    source, rows = source_of(tmp_path, "a", 4)
    samples = write_parts(storage, "samples/a", SAMPLES, [rows], "sample_id")
    schema = pa.schema([("sample_id", pa.string()), ("ocr_text", pa.string()), ERROR])
    ocr_rows = [
        r | {"ocr_text": t} for r, t in zip(rows, ("EXIT", None, "EXIT", "EXIT"), strict=True)
    ]
    ocr = write_parts(storage, "scores/a/ocr", schema, [ocr_rows], "sample_id")

    # This maps a row's number to the error of its caption. Only row 3 has a caption.
    error_types = {0: "no_caption", 1: "no_caption", 2: "timeout"}
    captions = [
        {
            "sample_id": row["sample_id"],
            "text": None if number in error_types else "A door.",
            "error": {**BAD, "stage": "caption", "type": error_types[number]}
            if number in error_types
            else None,
        }
        for number, row in enumerate(rows)
    ]
    kept = KeptInput(
        dataset_parts((source,), (samples,)),
        kept_of(storage, "decisions/d", rows),
        write_parts(storage, "captions/d", CAPTIONS, [captions], "sample_id"),
        media=False,
        document=DocumentTasks("d", "t2i", has_other_text=True),
        scores=ScoreColumns(("ocr_text",), (ocr,)),
    )

    def failed(kept: KeptInput) -> dict[str, str | None]:
        table = kept.load(storage, kept.rows(storage, 0))
        return {row["key"]: row["error"] and row["error"]["type"] for row in table.to_pylist()}

    # Other text clears the error `no_caption`, but not a timeout.
    names = [row["key"] for row in rows]
    assert failed(kept) == dict(zip(names, (None, None, "timeout", None), strict=True))
    assert failed(replace(kept, document=DocumentTasks("d", "t2i"))) == dict(
        zip(names, (*error_types.values(), None), strict=True)
    )

    # Row 1 has neither a caption nor an OCR text, so its document fails.
    image = io.BytesIO()
    Image.new("RGB", (300, 300)).save(image, "PNG")
    loaded = kept.load(storage, kept.rows(storage, 0)).sort_by("key")
    bytes_ = pa.array([image.getvalue()] * 4, pa.large_binary())
    documents = ImageText(text=("{text}", " {ocr_text}"))(loaded.append_column("bytes", bytes_))
    assert [e and e["type"] for e in documents["error"].to_pylist()] == [
        None,
        "no_text",
        "timeout",
        None,
    ]
    # Row 0 has only its OCR text, and row 3 has its caption and its OCR text.
    segments = documents["segments"].to_pylist()
    assert [segments[n][0]["text"] for n in (0, 3)] == [" EXIT", "A door. EXIT"]


def test_slices_of_documents_keep_their_order(storage: Storage) -> None:
    count = ROW_GROUP_ROWS_WITH_MEDIA * 2 + 5
    rows = [
        {"doc_id": f"{n:04d}", "task": "t2i", "source": "a", "sample_ids": [], "segments": None}
        for n in range(count)
    ]
    # Part 0 is empty, and part 1 has all rows, in three row groups.
    record = write_parts(storage, "documents/d", DOCUMENTS, [[], rows], "doc_id")
    documents = DocumentInput(record)
    assert len(documents.rows(storage, 0)) == 0
    listed_rows = documents.rows(storage, 1)
    # Row groups have 64 rows, so the slices at 60 and 127 cross a boundary.
    for start, length in ((0, count), (60, 10), (127, 3), (count - 1, 1)):
        loaded = documents.load(storage, listed_rows.slice(start, length))
        assert loaded["doc_id"].to_pylist() == [f"{n:04d}" for n in range(start, start + length)]
        assert set(documents.columns) <= set(loaded.column_names)
