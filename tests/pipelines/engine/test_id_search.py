"""Rows are found by their ids as a plain loop finds them."""

import random

import pyarrow as pa
import pytest

from nextscale.infra.schema import digest
from nextscale.infra.store import part_files
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.engine import id_search
from nextscale.pipelines.engine.id_search import Ids, drop_rows, find_rows

IDS = sorted(digest(str(number)) for number in range(60))


@pytest.mark.parametrize("files_per_task", [1, 256])
@pytest.mark.parametrize("count", [0, 1, 3, 40])
def test_rows_are_found_and_dropped_by_id_as_in_a_plain_loop(
    tmp_path, monkeypatch, files_per_task, count
):
    monkeypatch.setattr(part_files, "ROW_GROUP_ROWS", 7)
    monkeypatch.setattr(id_search, "FILES_PER_TASK", files_per_task)
    storage = Storage(str(tmp_path))
    rng = random.Random(count)
    lists = [None, [], *(rng.sample([*IDS, None], 2) for _ in IDS)]
    # The tables have sorted ids, shuffled ids with nulls, lists of ids, a numeric id, or no rows.
    tables = {
        "sorted": pa.table({"id": IDS}),
        "nulls": pa.table({"id": [None] * 9 + rng.sample(IDS, 30)}),
        "lists": pa.table({"ids": lists, "id": rng.choices(IDS, k=len(lists))}),
        "numbers": pa.table({"id": [1], "other": IDS[:1]}),
        "empty": pa.table({"id": pa.array([], pa.string())}),
    }
    for path, table in tables.items():
        storage.write_rows(path, table)
    selected_ids = frozenset(rng.sample(IDS, count))
    ids_by_column = {"id": Ids(selected_ids), "ids": Ids(selected_ids)}

    def matches(row):
        return not selected_ids.isdisjoint([row["id"], *(row.get("ids") or ())])

    matching_rows = find_rows(storage, [*tables], ids_by_column)
    for _ in range(2):  # A task may run again.
        drop_rows(storage, matching_rows, ids_by_column)
    for path, table in tables.items():
        rows = table.to_pylist()
        assert [*matching_rows.get(path, ())] == [n for n, row in enumerate(rows) if matches(row)]
        assert storage.read_table(path).to_pylist() == [row for row in rows if not matches(row)]
