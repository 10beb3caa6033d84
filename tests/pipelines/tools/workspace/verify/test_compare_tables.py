"""``workspace verify A B`` reports every difference between two tables, and nothing else."""

import dataclasses
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import DECISIONS, TOKENS
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.pipelines.tools.workspace.verify.compare_tables import verify_equal

BARE = pa.schema([field.remove_metadata() for field in TOKENS])


def row(number: int) -> dict[str, Any]:
    codes = [(number + i) % 50 for i in range(10)]
    segments = [
        {"kind": "text", "loss": True, "text_ids": [number, 7]},
        {"kind": "image", "role": "target", "input_codes": codes, "target_codes": codes[:]},
    ]
    return {"doc_id": f"{number:03d}", "task": "t2i", "segments": segments, "num_tokens": 12}


def write(root: Path, parts: list[list[dict[str, Any]]], name: str = "tokens/photos-256") -> Path:
    storage = Storage(str(root))
    written_parts = []
    for number, rows in enumerate(parts):
        file = f"v/part-{number:05d}.parquet"
        storage.write_part(f"{name}/{file}", pa.Table.from_pylist(rows, BARE), TOKENS, "doc_id")
        written_parts.append(Part(file, len(rows)))
    metadata = {"tokenizer_id": "t", "level": 256}
    records.save_record(
        storage, TableRecord(name, "f", "f", "doc_id", tuple(written_parts), metadata)
    )
    return root


def lines_of(
    ours: Path, theirs: Path, capsys: pytest.CaptureFixture[str], name: str = "tokens/photos-256"
) -> tuple[int, list[str]]:
    status = verify_equal(name, str(theirs / name), str(ours))
    return status, [line.strip() for line in capsys.readouterr().out.splitlines()[1:]]


def test_tables_with_the_same_rows_in_different_parts_are_equal(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    rows = [row(n) for n in range(30)]
    first_workspace = write(tmp_path / "a", [rows])
    second_workspace = write(tmp_path / "elsewhere" / "b", [rows[20:], rows[:20]])
    # The exit status is 0, and no differences are printed.
    assert lines_of(first_workspace, second_workspace, capsys) == (0, [])


def test_every_difference_is_counted(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    # The first table has the rows 0 to 29. The second has the rows 3 to 30, and three of them
    # change.
    changed_rows = [row(n) for n in range(3, 31)]
    changed_rows[0]["segments"][1]["input_codes"][:3] = [51, 52, 53]
    changed_rows[1]["segments"][1]["target_codes"][4] = 51
    changed_rows[2]["segments"][0]["text_ids"] = [5, 7, 9]
    changed_rows[2]["num_tokens"] = 13
    first_workspace = write(tmp_path / "a", [[row(n) for n in range(30)]])
    second_workspace = write(tmp_path / "b", [changed_rows])

    # The second table also gets the tokenizer "u" instead of "t".
    record = records.load_record(Storage(str(second_workspace)), "tokens/photos-256")
    assert record is not None
    changed_record = dataclasses.replace(record, metadata={"tokenizer_id": "u", "level": 256})
    records.save_record(Storage(str(second_workspace)), changed_record)

    status, lines = lines_of(first_workspace, second_workspace, capsys)
    assert status == 1
    # The tables share the 27 rows 3 to 29. The three changed documents have 3 x 10 codes, and 2 + 2
    # + 3 text ids in the second table.
    assert lines == [
        "tokenizer_id: t and u",
        "rows only in the first: 3, for example 000",
        "rows only in the second: 1, for example 030",
        "segments differs in 3 of 27 rows",
        "num_tokens differs in 1 of 27 rows",
        "text_ids in these documents: 1 of 7 differ",
        "input_codes in these documents: 3 of 30 differ",
        "target_codes in these documents: 1 of 30 differ",
    ]


def test_columns_of_only_one_table_are_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    first_workspace = write(tmp_path / "a", [[row(0)]])
    second_workspace = write(tmp_path / "b", [[row(0)]])
    file = Storage(str(second_workspace)).path("tokens/photos-256/v/part-00000.parquet")
    table = Storage(str(second_workspace)).read_table("tokens/photos-256/v/part-00000.parquet")
    pq.write_table(table.drop_columns(["source"]), file)
    status, lines = lines_of(first_workspace, second_workspace, capsys)
    assert status == 1
    assert "columns only in the first: source" in lines


def test_missing_tables_and_other_kinds_are_refused(tmp_path: Path) -> None:
    workspace = write(tmp_path / "a", [[row(0)]])
    with pytest.raises(ConfigError, match="nowhere is neither a table of the workspace"):
        verify_equal("tokens/photos-256", "nowhere", str(workspace))
    storage = Storage(str(workspace))
    rows = pa.Table.from_pylist([{"sample_id": "x"}], DECISIONS)
    storage.write_part("decisions/photos/v/part-00000.parquet", rows, DECISIONS, "sample_id")
    part = (Part("v/part-00000.parquet", 1),)
    records.save_record(storage, TableRecord("decisions/photos", "f", "f", "sample_id", part))
    with pytest.raises(ConfigError, match="Name two tables of the same kind"):
        verify_equal("tokens/photos-256", "decisions/photos", str(workspace))
