"""Each document of the plan reaches its group once, and each part of the tokens is read once."""

from pathlib import Path
from typing import BinaryIO

import numpy as np
import pyarrow as pa
import pytest

from nextscale.infra.schema import TOKENS
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.packing.plan import PLAN
from nextscale.pipelines.stages.pack import shuffle
from nextscale.pipelines.stages.pack.shuffle import batch_parts, shuffle_documents

ROWS = 40
SEGMENTS = 3


@pytest.fixture(autouse=True)
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ray.is_initialized", lambda: False)
    monkeypatch.setattr("nextscale.infra.store.part_files.ROW_GROUP_ROWS", 16)
    monkeypatch.setattr(shuffle, "BATCH_ROWS", 5)
    monkeypatch.setattr(shuffle, "RUN_BYTES", 2_000)


def make(storage: Storage, used: range = range(ROWS)) -> tuple[TableRecord, list[dict[str, int]]]:
    """Write texts that start with their part, row and segment, and a plan with slices of them."""
    schema = pa.schema([field.remove_metadata() for field in TOKENS])
    rng = np.random.default_rng(1)
    planned = []
    parts = []
    for part in range(2):
        rows = [
            {
                "doc_id": f"{part}-{row:03d}",
                "task": "text",
                "source": "s",
                "segments": [
                    {
                        "kind": "text",
                        "loss": i % 2 == 0,
                        "text_ids": [part, row, i] + [0] * (row % 7),
                    }
                    for i in range(SEGMENTS)
                ],
            }
            for row in range(ROWS)
        ]
        file = f"part-{part}.parquet"
        storage.write_part(f"t/{file}", pa.Table.from_pylist(rows, schema=schema), TOKENS, "doc_id")
        parts.append(Part(file, ROWS))
        for row in used:
            for repeat in range(row % 3):
                first = int(rng.integers(SEGMENTS))
                where = {"component": 0, "part": part, "token_row": row, "repeat": repeat}
                length = int(rng.integers(1, SEGMENTS - first + 1))
                place = {"first_segment": first, "num_segments": length, "num_tokens": 5 * length}
                planned.append(where | place | {"without_text": row % 5 == 1})
    order = rng.permutation(len(planned))
    planned = [
        planned[i] | {"row": n, "pack": n // 3, "position": n % 3} for n, i in enumerate(order)
    ]
    storage.write_part("plan", pa.Table.from_pylist(planned, schema=PLAN), PLAN, "row")
    return TableRecord("t", "", "", "doc_id", tuple(parts)), planned


@pytest.mark.parametrize("num_codes", [64, 100_000])
def test_each_document_reaches_its_group_once(tmp_path: Path, num_codes: int) -> None:
    """The two values of `num_codes` need different dtypes for the codes."""
    storage = Storage(str(tmp_path))
    table, planned = make(storage)
    num_packs = planned[-1]["pack"] + 1
    # A group has 4 packs, and a pack has 3 documents.
    groups = shuffle_documents(storage, "x", ["plan"], [[table]], range(0, num_packs, 4), num_codes)
    # Each of the two parts is marked as finished, and they need more than two run files.
    assert len(storage.names("x/runs")) > len(storage.names("x/finished")) == 2

    seen_positions = []
    for group, section in enumerate(groups):
        rows = section.read(storage)
        positions = list(zip(rows["pack"].to_pylist(), rows["position"].to_pylist(), strict=True))
        for (pack, position), row in zip(positions, rows.to_pylist(), strict=True):
            assert pack // 4 == group
            plan_row = planned[3 * pack + position]
            assert (row["repeat"], row["first_segment"]) == (
                plan_row["repeat"],
                plan_row["first_segment"],
            )
            assert row["without_text"] == plan_row["without_text"]
            first = plan_row["first_segment"]
            # `make` starts each text with the numbers of its part, its row and its segment.
            assert [(segment["text_ids"] or [])[:3] for segment in row["segments"]] == [
                [plan_row["part"], plan_row["token_row"], first + i]
                for i in range(plan_row["num_segments"])
            ]
            assert row["doc_id"] == f"{plan_row['part']}-{plan_row['token_row']:03d}"
            seen_positions.append((pack, position))
    assert sorted(seen_positions) == [(row["pack"], row["position"]) for row in planned]


def test_a_resumed_run_reads_only_unfinished_parts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    storage = Storage(str(tmp_path))
    table, planned = make(storage)
    # Each group has 9 packs. Below, "x" is the temporary folder and 64 the number of codes.
    groups = range(0, planned[-1]["pack"] + 1, 9)
    sections = shuffle_documents(storage, "x", ["plan"], [[table]], groups, 64)
    files = {path: storage.read(path) for path, *_ in storage.find("x")}

    # Part 1 loses its marker and one of its files, as if the run had been killed.
    storage.remove(f"x/finished/{storage.names('x/finished')[1]}")
    storage.remove("x/runs/000001-0000")
    opened_paths = []
    original_open = Storage.open

    def watched(self: Storage, path: str) -> BinaryIO:
        opened_paths.append(path)
        return original_open(self, path)

    # The second run opens only part 1, and restores the same files.
    monkeypatch.setattr(Storage, "open", watched)
    assert shuffle_documents(storage, "x", ["plan"], [[table]], groups, 64) == sections
    assert opened_paths == ["t/part-1.parquet"]
    assert {path: storage.read(path) for path, *_ in storage.find("x")} == files


def test_parts_without_packed_documents_are_not_read(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))
    table, planned = make(storage, range(17, 18))
    # The plan has a single document, which is row 17 of part 1. Part 0 is deleted.
    plan_rows = [row | {"row": 0, "pack": 0, "position": 0} for row in planned if row["part"]][:1]
    storage.write_part("plan", pa.Table.from_pylist(plan_rows, schema=PLAN), PLAN, "row")
    storage.remove(table.path(0))
    # "x" is the temporary folder, `range(1)` gives one group, and 64 is the number of codes.
    [group] = shuffle_documents(storage, "x", ["plan"], [[table]], range(1), 64)
    assert group.read(storage)["doc_id"].to_pylist() == ["1-017"]


def test_parts_are_batched_by_their_packed_bytes() -> None:
    """Appended packs only use the last parts, which several tasks must share."""
    part_bytes = np.array([0] * 1000 + [1000] * 4)
    # A batch has 2,000 bytes (`RUN_BYTES` in this file), which are two of the used parts.
    assert batch_parts(part_bytes) == [range(1002), range(1002, 1004)]
    # Tiny parts are limited to roughly `MAX_BATCH_PARTS` (256) per batch.
    assert max(map(len, batch_parts(np.ones(1000, np.int64)))) < 300
