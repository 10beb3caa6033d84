"""Incremental deduplication equals a fresh search, and its work depends on what has changed."""

import random
import re
from collections import Counter
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest

from nextscale.infra.schema import sample_id
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import load_record
from nextscale.infra.tables.versions import remove_unused
from nextscale.pipelines.decisions.duplicates import embeddings, sorted_runs, steps, update
from nextscale.pipelines.decisions.duplicates.buckets import PART_SHIFT
from nextscale.pipelines.decisions.duplicates.embeddings import Semantic
from nextscale.pipelines.decisions.duplicates.find import Perceptual
from nextscale.pipelines.decisions.duplicates.signatures import NearText
from nextscale.pipelines.decisions.duplicates.state import load_state
from nextscale.pipelines.workspace.forget.purge_tables import affected_files, purge_table
from nextscale.pipelines.workspace.forget.removal import Removal
from tests.pipelines.conftest import this_process
from tests.pipelines.decisions.duplicates.test_find import (
    CONFIG,
    group_in_a_loop,
    make_phase,
    make_rows,
    read_groups,
    write_tables,
)

pytestmark = pytest.mark.integration
all_kinds = pytest.mark.parametrize("kind", CONFIG.kinds)


def copies_of(images, source="a"):
    """Return a row for each image. Rows are only similar if they have the same image."""
    rows = []
    for number, image in enumerate(images):
        draw = np.random.default_rng(image)
        id_ = sample_id(source, str(number))
        keys = {
            "sha256": str(image),
            "phash": int(draw.integers(2**63)),
            "minhash": draw.bytes(224),
        }
        scores = {"width": 1, "height": 1, "aesthetic": int(id_[:4], 16), "failed": ""}
        embedding = draw.choice([-1, 1], 32) / 32**0.5
        row = {"sample_id": id_, "source": source, "embedding": embedding.tolist()}
        rows.append(row | keys | scores)
    return rows


def search(storage, kind, sources, part_rows=10, config=CONFIG):
    return make_phase(write_tables(storage, sources, part_rows), kind, config).materialize(storage)


def result_of(record):
    counts = [record.metadata[name] for name in ("groups", "copies", "largest", "crowded")]
    return [part.version for part in record.parts], counts


def forget(storage, table, id_):
    removal = Removal(frozenset([id_]), *[frozenset()] * 4)
    for path in purge_table(storage, table, removal, affected_files(storage, table, removal)):
        storage.remove(path)


def use_small_tasks(patch, task_bytes=2_000):
    """Give each part its own task, and merge runs in several passes."""
    patch.setattr(steps.Job, "task_bytes", task_bytes)
    patch.setattr(sorted_runs, "MAX_RUNS", 2)


@all_kinds
def test_updates_with_small_tasks_equal_a_fresh_search(tmp_path, monkeypatch, kind):
    storage = Storage(str(tmp_path / "grown"))
    rng = random.Random(1)
    config = CONFIG
    all_rows = [row | {"aesthetic": rng.random()} for row in make_rows(3, 60, "a")]  # No ties.
    for row in all_rows:  # Pad the embeddings to the 32 values of `copies_of`.
        row["embedding"] = row["embedding"] and row["embedding"] + [0.0] * 29
    sources = {"a": all_rows[:15], "b": copies_of([1, 2, 3, 1, 4, 5, 6, 7, 8, 9, 2, 4], "b")}
    for step in ("first", "add", "replace", "prefer", "remove", "source", "return", "threshold"):
        rows = sources["a"]
        if step == "add":
            rows += all_rows[15:30]
        elif step == "replace":  # A sample gets another file.
            rows[3] = all_rows[-1] | {"sample_id": rows[3]["sample_id"]}
        elif step == "prefer":
            rows[10:20] = [row | {"aesthetic": 1 + rng.random()} for row in rows[10:20]]
        elif step == "remove":
            del rows[20:]
            sources["b"][0] |= {"height": 0}
        elif step == "source":
            sources = {"c": copies_of([2, 5, 77], "c"), "a": rows}
        elif step == "return":
            rows += all_rows[20:30]
        elif step == "threshold":
            stricter_settings = {
                "perceptual": Perceptual(radius=2),
                "semantic": Semantic(threshold=0.95),
            }
            config = replace(CONFIG, near_text=NearText(threshold=0.9), **stricter_settings)

        # After each change, the update must equal a search in an empty workspace.
        with monkeypatch.context() as patch:
            use_small_tasks(patch)
            record = search(storage, kind, sources, config=config)
        expected = search(Storage(str(tmp_path / step)), kind, sources, config=config)
        assert result_of(record) == result_of(expected), step
        # New preferences change the groups without a new search.
        assert step != "prefer" or record.metadata["searched"] == 0

        # After a cleanup, only the state files that the record lists remain.
        # The last two arguments let the cleanup remove unused files at once.
        remove_unused(storage, record.table, 0, 1e12)
        # `use_small_tasks` limits the number of sorted runs to 2.
        assert len(load_state(storage, record).runs) <= 2
        state_files = [path for path, *_ in storage.find(f"{record.table}/_state")]
        assert state_files == sorted(record.metadata["files"])


@all_kinds
def test_only_parts_of_changed_groups_are_read_and_written(tmp_path, monkeypatch, kind):
    storage = Storage(str(tmp_path))
    # The 40 rows are in four parts of 10. The last row is a copy of row 25.
    images = [*range(39), 25]
    old_record = search(storage, kind, {"a": copies_of(images)})
    # Three rows are added. The last is a copy of row 15, which is in part 1.
    rows = copies_of([*images, 100, 101, 15])
    phase = make_phase(write_tables(storage, {"a": rows}, 10), kind)

    # Damage the files that the update must not read, and keep backups of them.
    untouched_inputs = {
        f"{table.table}/{table.parts[n].file}" for table in phase.inputs for n in (2, 3)
    }
    for path in (*untouched_inputs, old_record.path(0), old_record.path(2), old_record.path(3)):
        storage.write(f"hidden/{path}", storage.read(path))
        storage.write(path, b"damaged")
    record = phase.materialize(storage)
    assert record.metadata["searched"] == 3
    # Of the four old parts, only part 1 gets a new file.
    is_same = [a.file == b.file for a, b in zip(old_record.parts, record.parts, strict=False)]
    assert is_same == [True, False, True, True]

    # Restore the files. Images 15 and 25 now have one copy each.
    for path, *_ in storage.find("hidden"):
        storage.copy(path, path.removeprefix("hidden/"))
    assert read_groups(storage, record) == group_in_a_loop(rows, kind)
    assert (record.metadata["groups"], record.metadata["copies"]) == (2, 2)


def test_requests_grow_less_than_quadratically_with_the_rows(tmp_path, monkeypatch):
    """With a request for each pair of tasks, 4 times the rows would need 16 times as many."""
    use_small_tasks(monkeypatch, 400)
    monkeypatch.setattr(sorted_runs, "MAX_RUNS", 4)
    open_file = Storage.open
    counts = Counter()

    def count(storage, path):
        counts[storage.root] += 1
        return open_file(storage, path)

    monkeypatch.setattr(Storage, "open", count)
    for size in (80, 320):
        # Each image appears twice.
        rows = copies_of([*range(size // 2)] * 2)
        record = search(Storage(str(tmp_path / str(size))), "exact", {"a": rows})
        assert record.metadata["copies"] == size // 2
    small_requests, large_requests = counts.values()
    # The limit lies between linear growth (4 times) and quadratic growth (16 times).
    assert large_requests < 8 * small_requests


class Killed(BaseException):
    """Simulates the end of the process, so product code must not catch it."""


@all_kinds
def test_an_update_that_is_killed_after_every_write_gives_the_same_files(
    tmp_path, kind, monkeypatch
):
    use_small_tasks(monkeypatch, 12_000 if kind == "near_text" else 4_000)
    monkeypatch.setattr(embeddings, "EXACT_ROWS", 15)  # The update then needs centroids.
    sources = {"a": make_rows(2, 20, "a"), "b": make_rows(2, 5, "b")}
    reference = Storage(str(tmp_path / "whole"))
    storage = Storage(str(tmp_path / "killed"))
    # Both workspaces start with a finished search of the first 10 rows.
    for workspace in (reference, storage):
        search(workspace, kind, {"a": sources["a"][:10]})
        phase = make_phase(write_tables(workspace, sources, 10), kind)
    record = phase.materialize(reference)
    write = Storage.write
    written = []

    def write_once(self, relative, data):
        write(self, relative, data)
        # These files are written again until the table's record exists.
        if not re.search("/_(versions|settings)/|^runs/", relative):
            written.append(relative)
            raise Killed

    # Restart the update until it finishes. Each attempt dies after its first new file.
    monkeypatch.setattr(Storage, "write", write_once)
    for _ in range(100):
        try:
            phase.materialize(storage)
            break
        except Killed:
            continue
    assert load_record(storage, record.table) == record
    assert any("merge-entries" in path for path in written)
    assert len(written) == len(set(written)), "a finished step was repeated"

    # The files equal those of the update that was not killed.
    files, expected = (
        {
            path: store.read(path)
            for path, *_ in store.find("duplicates")
            if "/_versions/" not in path
        }
        for store in (storage, reference)
    )
    assert files == expected
    assert not any("_units" in path for path in files)


@all_kinds
def test_forget_removes_a_sample_from_the_index(tmp_path, kind):
    storage = Storage(str(tmp_path / "grown"))
    # The 30 rows are in three parts. Image 3 appears once in part 0, and twice in part 2.
    rows = copies_of([*range(28), 3, 3])
    search(storage, kind, {"a": rows[:20]}, config=replace(CONFIG, prefer=("width",)))
    old_record = search(storage, kind, {"a": rows})
    # Forget the representative of image 3.
    removed_id = read_groups(storage, old_record)[rows[3]["sample_id"]]
    forget(storage, old_record.table, removed_id)
    state = load_state(storage, load_record(storage, old_record.table))
    assert list(state.parts) == ["a/00001"]  # The other parts had rows of its group.

    # No state file contains the id, and the index only has entries of the remaining part.
    files = {path for path, *_ in storage.find(f"{old_record.table}/_state")}
    assert files == {old_record.metadata["state"], *state.files}
    assert not any(removed_id.encode() in storage.read(path) for path in files)
    entries = pa.concat_tables(storage.read_table(f) for run in state.runs for f in run.files)
    # The high bits of a row's number are the number of its part.
    assert set(entries["row"].to_numpy() >> PART_SHIFT) == {state.parts["a/00001"].number}

    # The next update searches the 20 rows of the other two parts, except the removed one.
    rows = [row | {"height": int(row["sample_id"] != removed_id)} for row in rows]
    record = search(storage, kind, {"a": rows})
    assert record.metadata["searched"] == 19
    fresh = search(Storage(str(tmp_path / "fresh")), kind, {"a": rows})
    assert result_of(record) == result_of(fresh)


def test_forget_removes_centroids_that_depend_on_the_sample(tmp_path, monkeypatch):
    # With this limit, the 30 rows are clustered, so the state contains centroids.
    monkeypatch.setattr(embeddings, "EXACT_ROWS", 10)
    storage = Storage(str(tmp_path))
    rows = copies_of([*range(29), 3])
    record = search(storage, "semantic", {"a": rows})
    assert read_groups(storage, record) == group_in_a_loop(rows, "semantic")
    forget(storage, record.table, rows[0]["sample_id"])
    assert storage.find(f"{record.table}/_state") == []


def test_another_encoder_gets_its_own_centroids(tmp_path, monkeypatch):
    # With this limit, the 30 rows are clustered, so the state contains centroids.
    monkeypatch.setattr(embeddings, "EXACT_ROWS", 10)
    storage = Storage(str(tmp_path))
    rows = copies_of([*range(29), 3])
    search(storage, "semantic", {"a": rows})

    # The new encoder's embeddings have one more value, so the old centroids would not fit.
    rows = [row | {"embedding": [*row["embedding"], 0.0]} for row in rows]
    phase = make_phase(write_tables(storage, {"a": rows}, 10), "semantic")
    tables = tuple(replace(table, row_spec="wider") for table in phase.embeddings)
    record = replace(phase, embeddings=tables).materialize(storage)
    assert read_groups(storage, record) == group_in_a_loop(rows, "semantic")


def test_a_sample_that_moves_to_another_part_stays_the_representative(tmp_path):
    storage = Storage(str(tmp_path))
    # Among these three equally good copies, a fresh search would keep the lowest id, `rows[0]`.
    rows = sorted(copies_of([1] * 3), key=lambda row: row["sample_id"])
    rows = [row | {"aesthetic": 1} for row in rows]
    # The first search has only this copy: `rows[2]`, in part 1. Each part has one row.
    search(storage, "exact", {"a": [*copies_of([2], "other"), rows[2]]}, 1)
    # Then all three copies are in part 0.
    groups = read_groups(storage, search(storage, "exact", {"a": rows}, 3))
    assert set(groups.values()) == {rows[2]["sample_id"]}


def test_ray_workers_write_the_same_files_as_a_single_process(tmp_path, ray_session, monkeypatch):
    # Each part gets its own task.
    monkeypatch.setattr(update, "MAX_TASK_PARTS", 1)
    reference = Storage(str(tmp_path / "alone"))
    storage = Storage(str(tmp_path / "workers"))
    sources = {"a": make_rows(2, 20, "a")}
    for kind in CONFIG.kinds:
        with this_process():
            expected = search(reference, kind, sources)
        assert search(storage, kind, sources) == expected
        assert all(
            storage.read(path) == reference.read(path) for path in expected.metadata["files"]
        )


def test_an_update_on_s3_writes_the_same_files(tmp_path, s3):
    local = Storage(str(tmp_path))
    remote = Storage(f"{s3}/duplicates")
    rows = copies_of([*range(18), 3, 12, 5])
    # Search 20 rows, and then update the result with one more row.
    for count in (20, 21):
        expected, record = (search(s, "perceptual", {"a": rows[:count]}) for s in (local, remote))
        assert record == expected
    assert record.metadata["searched"] == 1
    files = [[path for path, *_ in s.find(f"{record.table}/_state")] for s in (local, remote)]
    assert files[0] == files[1]
    assert remote.find(f"{record.table}/_units") == []
