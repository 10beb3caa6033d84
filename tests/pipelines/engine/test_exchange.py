"""Each row reaches its group, in any number of passes, and with the counted requests."""

import numpy as np
import pyarrow as pa
import pytest

from nextscale.infra.store.storage import Storage
from nextscale.pipelines.engine import exchange
from nextscale.pipelines.engine.exchange import (
    count_requests,
    gather_groups,
    group_by_size,
    write_run,
)


def write_runs(storage, groups, num_groups):
    """Write a run for each row of ``groups``, with consecutive numbers as its values."""
    values = np.arange(groups.size).reshape(groups.shape)
    for run, group in enumerate(groups):
        write_run(storage, f"runs/{run}", pa.table({"value": values[run]}), group, num_groups)
    return [f"runs/{run}" for run in range(len(groups))]


@pytest.mark.parametrize("run_rows", [0, 2, 300])
@pytest.mark.parametrize("num_groups", [1, 4, 5, 16, 23])
def test_rows_reach_their_groups_in_order(tmp_path, monkeypatch, num_groups, run_rows):
    # More than 4 groups now need several passes.
    monkeypatch.setattr(exchange, "MAX_SECTIONS", 4)
    storage = Storage(str(tmp_path))

    # Count all reads and writes.
    requests = []
    for name in ("read", "write"):
        plain = getattr(Storage, name)
        monkeypatch.setattr(Storage, name, lambda *a, plain=plain: requests.append(1) or plain(*a))

    # Each row of the 7 runs gets a random group. Its value is its position among all rows.
    groups = np.random.default_rng(0).integers(num_groups, size=(7, run_rows))
    sections = gather_groups(storage, "x", write_runs(storage, groups, num_groups), num_groups)
    tables = [section.read(storage) for section in sections]
    assert [rows["value"].to_pylist() if rows else [] for rows in tables] == [
        np.flatnonzero(groups == group).tolist() for group in range(num_groups)
    ]
    if run_rows == 300:  # Smaller runs have empty sections, which take one read instead of two.
        assert len(requests) == count_requests(7, num_groups)


def test_a_resumed_pass_only_writes_missing_files(tmp_path, monkeypatch):
    # The 9 groups exceed this limit, so a pass merges the 7 runs into intermediate files.
    monkeypatch.setattr(exchange, "MAX_SECTIONS", 3)
    storage = Storage(str(tmp_path))
    runs = write_runs(storage, np.random.default_rng(0).integers(9, size=(7, 50)), 9)
    sections = gather_groups(storage, "x", runs, 9)

    # Remove one intermediate file, and record what the second call writes.
    lost_path = sections[4].runs[1]
    data = storage.read(lost_path)
    written = []
    storage.remove(lost_path)
    monkeypatch.setattr(Storage, "write", lambda _, *file: written.append(file))
    assert gather_groups(storage, "x", runs, 9) == sections
    assert written == [(lost_path, data)]


@pytest.mark.parametrize(
    ("sizes", "min_size", "expected"),
    [
        ([10] * 5, 25, [range(3), range(3, 5)]),
        ([10] * 5, 1000, [range(5)]),
        ([10] * 3, 1, [range(1), range(1, 2), range(2, 3)]),
        ([0, 0, 7], 5, [range(3)]),
        ([7, 0, 0], 5, [range(1), range(1, 3)]),
        ([], 5, []),
    ],
)
def test_all_ranges_but_the_last_reach_the_minimum_size(sizes, min_size, expected):
    assert group_by_size(sizes, min_size) == expected
