"""The store of paid results finds exactly its rows, with few files and few requests."""

import random
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import pytest

from nextscale.infra.store.s3 import S3Client
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import answer_files
from nextscale.infra.tables.answer_files import GROUP_ROWS, MERGED_FILES, AnswerFile, list_files
from nextscale.infra.tables.answer_store import AnswerStore


def make_rows(numbers):
    """Return a result for each number. Two results share a subject, and three a sample."""
    return [
        {"subject": f"subject {n // 2}", "sample_id": f"sample {n // 3}", "text": f"Answer {n}."}
        for n in numbers
    ]


def find_texts(store, numbers):
    return {row["text"] for row in store.find("subject", {f"subject {n // 2}" for n in numbers})}


def texts_of(numbers):
    return {f"Answer {number}." for number in numbers}


def test_random_writes_merges_and_deletions_agree_with_a_list(tmp_path):
    rng = random.Random(0)
    storage = Storage(str(tmp_path))
    writers = [AnswerStore(storage) for _ in range(2)]
    expected = []
    end = 0
    for step in range(120):
        numbers = range(end, end + rng.choice([1, 3, 40, 300]))
        end = numbers.stop
        writer = rng.choice(writers)
        writer.add(make_rows(numbers))
        writer.merge_own_files()
        expected += make_rows(numbers)
        assert find_texts(writer, numbers) >= texts_of(numbers)

        if step % 30 == 29:
            file = rng.choice(list_files(storage))
            removed = np.arange(0, file.num_rows, 2)
            texts = set(storage.read_table(file.path)["text"].take(removed).to_pylist())
            answer_files.delete_rows(storage, file, removed)
            expected = [row for row in expected if row["text"] not in texts]

    assert any(file.has_index for file in list_files(storage))
    for indexed in answer_files.INDEXED:
        values = {row[indexed] for row in make_rows(rng.sample(range(end + 500), 2000))}
        found = [row["text"] for row in AnswerStore(storage).find(indexed, values)]
        assert sorted(found) == sorted(row["text"] for row in expected if row[indexed] in values)


def test_a_billion_results_need_few_files():
    """This only plans the merges of one worker that saves 60 results at a time."""
    sizes = {60: 10**9 // 60}
    while len(sizes) < 20:
        size = max(sizes)
        files = [AnswerFile(f"{size:07d}-{number}") for number in range(MERGED_FILES)]
        if not answer_files.plan_merges(files):
            break
        sizes[MERGED_FILES * size], sizes[size] = divmod(sizes[size], MERGED_FILES)
    assert max(sizes) <= answer_files.MAX_ROWS
    assert sum(sizes.values()) < 4000


@pytest.mark.parametrize("is_remote", [False, pytest.param(True, marks=pytest.mark.integration)])
def test_a_reader_follows_the_merges_of_another_process(tmp_path, request, is_remote):
    storage = Storage(request.getfixturevalue("s3") if is_remote else str(tmp_path))
    writer = AnswerStore(storage)
    for number in range(MERGED_FILES):
        writer.add(make_rows(range(200 * number, 200 * number + 200)))
    reader = AnswerStore(storage)
    assert find_texts(reader, [0]) == texts_of([0, 1])
    writer.merge_own_files()
    assert len(list_files(storage)) == 1
    assert find_texts(reader, range(1600)) == texts_of(range(1600))


@pytest.mark.integration
def test_a_search_needs_no_request_for_each_result(s3, monkeypatch):
    storage = Storage(s3)
    AnswerStore(storage).add(make_rows(range(20 * GROUP_ROWS)))
    requests = []
    call = S3Client._call_s3

    def count(client, method, *arguments, **options):
        requests.append(method)
        return call(client, method, *arguments, **options)

    monkeypatch.setattr(S3Client, "_call_s3", count)
    store = AnswerStore(storage)
    for start in range(10**6, 10**6 + 4096, 64):
        assert not find_texts(store, range(start, start + 64))
    assert 0 < len(requests) <= 4  # They list the files, and read one index.
    for start in range(0, 4096, 64):
        assert len(find_texts(store, range(start, start + 64))) == 64
    assert len(requests) <= 20


@pytest.mark.parametrize("num_rows", [100, 3 * GROUP_ROWS])
def test_a_damaged_file_gives_no_wrong_result_and_only_costs_its_own(tmp_path, capsys, num_rows):
    storage = Storage(str(tmp_path))
    AnswerStore(storage).add(make_rows(range(num_rows)))
    [file] = list_files(storage)
    others = range(10_000, 10_010)
    AnswerStore(storage).add(make_rows(others))
    path = Path(storage.path(file.path))
    intact = path.read_bytes()

    # Only bytes of the pages change, because Parquet's footer has no checksum.
    footer_bytes = int.from_bytes(intact[-8:-4], "little") + 8
    contents = [b"", intact[: len(intact) // 2]]
    for position in random.Random(0).sample(range(len(intact) - footer_bytes), 12):
        contents.append(intact[:position] + bytes([intact[position] ^ 1]) + intact[position + 1 :])
    for content in contents:
        path.write_bytes(content)
        found = find_texts(AnswerStore(storage), [*range(num_rows), *others])
        assert texts_of(others) <= found <= texts_of([*range(num_rows), *others])
    [line] = capsys.readouterr().err.splitlines()
    assert f"{path} is damaged" in line


def test_deleting_a_row_of_a_damaged_file_keeps_its_intact_row_groups(tmp_path):
    storage = Storage(str(tmp_path))
    AnswerStore(storage).add(make_rows(range(3 * GROUP_ROWS)))
    [file] = list_files(storage)
    chunk = pq.read_metadata(storage.path(file.path)).row_group(1).column(1)
    content = bytearray(storage.read(file.path))
    content[chunk.data_page_offset - 5] ^= 1  # This is the end of the column's dictionary.
    storage.write(file.path, content)

    answer_files.delete_rows(storage, file, np.array([0]))
    kept = [*range(1, GROUP_ROWS), *range(2 * GROUP_ROWS, 3 * GROUP_ROWS)]
    assert find_texts(AnswerStore(storage), range(3 * GROUP_ROWS)) == texts_of(kept)


def test_a_merge_keeps_a_damaged_file_and_its_neighbours(tmp_path):
    storage = Storage(str(tmp_path))
    store = AnswerStore(storage)
    for number in range(MERGED_FILES):
        store.add(make_rows([number]))
    files = list_files(storage)
    storage.write(files[3].path, b"PAR1")
    store.merge_own_files()
    assert sorted(storage.names("answers")) == [file.name for file in files]


@pytest.mark.parametrize(
    "damage", [None, b"", bytes(16 * (2 * GROUP_ROWS + 1))], ids=["lost", "empty", "zeros"]
)
def test_a_lost_or_damaged_index_costs_no_result(tmp_path, damage):
    storage = Storage(str(tmp_path))
    numbers = range(2 * GROUP_ROWS)
    AnswerStore(storage).add(make_rows(numbers))
    [file] = list_files(storage)
    storage.remove(file.index_path)
    if damage is not None:
        storage.write(file.index_path, damage)
    assert find_texts(AnswerStore(storage), numbers) == texts_of(numbers)
