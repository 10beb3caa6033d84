"""The view `results` has the final status, the location and the scores of each sample."""

from dataclasses import replace
from pathlib import Path
from zipfile import ZipFile

import fsspec
import pyarrow as pa
import pytest

from nextscale.infra.schema import (
    CAPTIONS,
    DOCUMENTS,
    ERROR,
    PACK_LIMITS,
    REJECTIONS,
    SAMPLES,
    TOKENS,
)
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.decision_schemas import DECISIONS
from nextscale.infra.tables.records import load_record, save_record
from tests.infra.example_tables import BAD, INPUTS, SCORES, fill, put, put_frames, rows


@pytest.fixture(params=["local", "s3"])
def storage(request: pytest.FixtureRequest, tmp_path: Path) -> Storage:
    if request.param == "local":
        return Storage(str(tmp_path / "my 'workspace'"))
    return Storage(request.getfixturevalue("s3") + "/ws")


def test_tokens_of_two_levels_do_not_duplicate_samples(storage: Storage) -> None:
    fill(storage)
    for level, num_tokens in ((256, 900), (512, 3_700)):
        documents = [
            {"doc_id": "d0", "sample_ids": ["s0"], "num_tokens": num_tokens},
            {"doc_id": "d4", "sample_ids": ["s4"], "error": BAD if level == 512 else None},
        ]
        put(storage, f"tokens/d-{level}", TOKENS, [documents], "doc_id")
    results = rows(
        catalog.connect(storage), "SELECT key, status, num_tokens FROM results ORDER BY 1"
    )
    # Each of the 6 samples of `fill` has one row.
    assert len(results) == 6

    # The larger token count is shown, and the error at level 512 does not fail sample 4.
    assert results[0] == ("k0", "kept", 3_700)
    assert results[4] == ("k4", "kept", None)


@pytest.mark.parametrize("type_", sorted({*REJECTIONS, "truncated"} - {*PACK_LIMITS}))
def test_rejected_documents_are_rejections_in_the_results(tmp_path: Path, type_: str) -> None:
    storage = Storage(str(tmp_path))
    fill(storage)
    error = {"stage": "documents", "type": type_, "message": "no"}
    documents = [{"doc_id": "d0", "task": "t2i", "sample_ids": ["s0"], "error": error}]
    put(storage, "documents/d", DOCUMENTS, [documents], "doc_id")
    con = catalog.connect(storage)
    [result] = rows(con, "SELECT status, reason FROM results WHERE sample_id = 's0'")
    # "truncated" is not in `REJECTIONS`, and serves as a counterexample.
    status = "failed" if type_ == "truncated" else "rejected"
    assert result == (status, f"documents:{type_}")


def test_the_results_show_the_status_and_kept_frames_of_clips(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    fill(storage)
    too_small = {"stage": "frames", "type": "too_small_for_level", "message": "8x8"}
    # Unless they fail, the clips s0, s3 and s4 have 3, 2 and 0 kept frames.
    put_frames(storage, 256, {"s3": BAD, "s4": too_small})
    sql = "SELECT sample_id, status, reason, num_kept FROM results ORDER BY sample_id"
    # Documents take precedence: d3 failed, and d4 exists although these frames are too small.
    assert rows(catalog.connect(storage), sql) == [
        ("s0", "kept", None, 3),
        ("s1", "failed", "probe:cut", None),
        ("s2", "rejected", "small", None),
        ("s3", "failed", "probe:cut", None),
        ("s4", "kept", None, None),
        ("s5", "rejected", "small", None),
    ]

    # Without documents, the frames of both levels determine the status.
    storage.remove("documents/d")
    put_frames(storage, 512, {"s4": too_small})
    results = rows(catalog.connect(storage), sql)
    assert results[3:5] == [
        ("s3", "failed", "probe:cut", 2),
        ("s4", "kept", None, None),
    ]


def test_only_scores_that_the_decision_used_fail_a_sample(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    fill(storage)
    late_scores = [{"sample_id": f"s{n}", "width": n, "error": BAD} for n in range(4)]
    put(storage, "scores/a/late", SCORES, [late_scores], "sample_id")
    other_scores = [{"sample_id": "s4", "width": 4, "error": BAD}]
    put(storage, "scores/it's b/late", SCORES, [other_scores], "sample_id")
    kept = [{"sample_id": f"s{n}", "status": "kept", "repeats": 1} for n in range(6)]
    # Only the dataset "of a" uses failed late scores. In `fill`, s1 has already failed.
    for name, inputs in (("bare", INPUTS), ("of a", [*INPUTS, "scores/a/late"])):
        put(storage, f"decisions/{name}", DECISIONS, [kept], "sample_id", inputs)
    failed_samples = rows(
        catalog.connect(storage),
        "SELECT dataset, list(sample_id ORDER BY sample_id) FROM results "
        "WHERE status = 'failed' AND dataset <> 'd' GROUP BY dataset ORDER BY dataset",
    )
    assert failed_samples == [
        ("bare", ["s1"]),
        ("of a", ["s0", "s1", "s2", "s3"]),
    ]


def test_caption_decisions_apply_to_kept_samples_only(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    fill(storage)
    # In `fill`, the rules keep s0 and s4, and reject s2 and s5 as small.
    decisions = [
        {
            "sample_id": "s0",
            "status": "rejected",
            "reason": "short",
            "failed_rules": ["short"],
            "repeats": 0,
        },
        # This decision is from an earlier run, in which the rules kept the sample.
        {"sample_id": "s2", "status": "kept", "repeats": 1},
        {"sample_id": "s4", "status": "kept", "repeats": 1},
        {
            "sample_id": "s5",
            "status": "rejected",
            "reason": "short",
            "failed_rules": ["short"],
            "repeats": 0,
        },
    ]
    put(storage, "caption_decisions/d", DECISIONS, [decisions], "sample_id")
    results = rows(
        catalog.connect(storage),
        "SELECT sample_id, status, reason, failed_rules, repeats FROM results "
        "WHERE sample_id NOT IN ('s1', 's3') ORDER BY 1",
    )
    assert results == [
        ("s0", "rejected", "short", ["short"], 0),
        ("s2", "rejected", "small", ["small"], 0),
        ("s4", "kept", None, [], 1),
        ("s5", "rejected", "small", ["small"], 0),
    ]


def test_each_dataset_has_its_own_scores_and_captions(storage: Storage) -> None:
    fill(storage)
    # The column `Status` of this gated group clashes with a column of the view.
    gated = pa.schema([("sample_id", "string"), ("Status", "int32"), ("rare", "int32"), ERROR])
    scores = [{"sample_id": "s0", "Status": 7, "rare": 8}]
    put(storage, "scores/a/gated", gated, [scores], "sample_id")
    kept = [{"sample_id": f"s{n}", "status": "kept", "repeats": 1} for n in (0, 2, 4)]
    put(storage, "decisions/other", DECISIONS, [kept], "sample_id", [*INPUTS, "scores/a/gated"])
    put(storage, "captions/other", CAPTIONS, [[{"sample_id": "s2", "text": "new"}]], "sample_id")
    # Only "other" has the gated scores and the new caption. `Status` appears as `score_status`.
    sql = "SELECT dataset, key, width, score_status, rare, caption FROM results "
    assert rows(catalog.connect(storage), f"{sql} WHERE status = 'kept' ORDER BY ALL") == [
        ("d", "k0", 0, None, None, "given"),
        ("d", "k4", 4, None, None, "given"),
        ("other", "k0", 0, 7, 8, "given"),
        ("other", "k2", 2, None, None, "new"),
        ("other", "k4", 4, None, None, "given"),
    ]


@pytest.mark.parametrize(
    ("kind", "uri", "offset", "length", "expected"),
    [
        ("folder", "b/c.jpg", None, 9, "{root}/b/c.jpg"),
        ("folder", "b.ZIP/c/d.jpg", None, 9, "zip://c/d.jpg::{root}/b.ZIP"),
        ("webdataset", "b.tar", 512, 9, "{root}/b.tar#bytes=512-520"),
        ("parquet", "b.parquet", 3, None, "{root}/b.parquet#row=3"),
        ("parquet", "/b/c.jpg", None, None, "/b/c.jpg"),
        ("csv", "s3://b/c.mp4", None, None, "s3://b/c.mp4"),
        ("csv", "workspace:media/b.bin", 0, 9, "{root}/ws/media/b.bin#bytes=0-8"),
    ],
)
def test_the_location_of_a_sample_depends_on_the_kind_of_its_source(
    tmp_path: Path, kind: str, uri: str, offset: int, length: int, expected: str
) -> None:
    storage = Storage(str(tmp_path / "ws"))
    fill(storage)
    sample = {"sample_id": "s0", "source": "a", "uri": uri, "offset": offset, "length": length}
    put(storage, "samples/a", SAMPLES, [[sample]], "sample_id")
    record = load_record(storage, "samples/a")
    assert record is not None
    save_record(storage, replace(record, metadata={"kind": kind, "path": str(tmp_path)}))
    [(location,)] = rows(
        catalog.connect(storage), "SELECT location FROM results WHERE source = 'a'"
    )
    assert location == expected.format(root=tmp_path)

    # fsspec can open the location of a file inside a ZIP archive.
    if "ZIP" in uri:
        with ZipFile(tmp_path / "b.ZIP", "w") as archive:
            archive.writestr("c/d.jpg", "the image")
        with fsspec.open(location) as file:
            assert file.read() == b"the image"
