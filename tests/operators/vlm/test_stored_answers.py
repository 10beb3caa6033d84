"""Stored answers: found by sample by every process, merged once, and never lost."""

from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from nextscale.infra.store.storage import Storage
from nextscale.operators.vlm.stored_answers import Answer, StoredAnswers, merge_answers


def test_answers_are_found_by_sample_and_merged(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path))

    # Two instances share a folder, as two processes do. Keys are (sample id, question key).
    first, second = (StoredAnswers(storage, "responses/captions/d/web/00000") for _ in range(2))
    assert first.find(["a"]) == second.find(["a"]) == {}
    first.add({("a", "k"): Answer("A.", 2, "stop", 7, 0.1), ("a", "l"): Answer("", None, None)})
    first.add({})
    second.add({("a", "k"): Answer("Later.", 1, None), ("b", "k"): Answer("B.", 1, None)})
    assert first.find(["a"])["a"].keys() == {"k", "l"}

    # The second round reads the merged file, which must contain the same answers.
    for _ in range(2):
        names, rows = StoredAnswers(storage, first.folder).read()

        expected = {("a", "k"), ("a", "l"), ("b", "k")}
        assert {*zip(rows["sample_id"].to_pylist(), rows["key"].to_pylist(), strict=True)} == (
            expected
        )
        merge_answers(first, [], pa.chunked_array([["a", "b"]]))

    # Only the merged file remains.
    assert len(names) == 1

    # A part that has rows of other parts also has their answers.
    other_part = StoredAnswers(storage, "responses/captions/d/web/c1-00000")
    for _ in range(2):
        merge_answers(other_part, [first], pa.chunked_array([["b", "c"]]))
        assert StoredAnswers(storage, other_part.folder).find("abc") == {
            "b": {"k": Answer("B.", 1, None)}
        }
    assert len(storage.names(other_part.folder)) == 1


def test_files_are_merged_while_another_process_reads_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    storage = Storage(str(tmp_path))
    answers = StoredAnswers(storage, "responses/captions/d/web/00000")
    for sample in "abc":
        answers.add({(sample, "k"): Answer(sample, 1, None)})
    read_table = Storage.read_table
    calls: list[str] = []

    def read(self: Storage, relative: str, columns: list[str] | None = None) -> pa.Table:
        calls.append(relative)
        # Merge the files after the reader has listed them and read the first one.
        if len(calls) == 2:
            merge_answers(answers, [], pa.chunked_array([[]], pa.string()))
        return read_table(self, relative, columns)

    monkeypatch.setattr(Storage, "read_table", read)

    # The reader still finds the answers of all three samples "a", "b" and "c".
    assert len(StoredAnswers(storage, answers.folder).find("abc")) == 3


def test_a_file_without_the_limit_of_tokens_is_read(tmp_path: Path) -> None:
    answers = StoredAnswers(Storage(str(tmp_path)), "responses")
    path = tmp_path / answers.add({("a", "k"): Answer("A.", 2, "stop", max_tokens=9)})
    pq.write_table(pq.read_table(path).drop_columns("max_tokens"), path)
    assert answers.find(["a"])["a"]["k"].max_tokens is None
