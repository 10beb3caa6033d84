"""Deduplication gives the same groups with any tasks, and no task grows with a crowd."""

import re
from collections import Counter
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import load_record
from nextscale.pipelines.decisions.duplicates import blocks, embeddings, find, index, update
from nextscale.pipelines.decisions.duplicates.buckets import Search
from nextscale.pipelines.decisions.duplicates.crops import MAX_CANDIDATES
from nextscale.pipelines.decisions.duplicates.embeddings import EmbeddingSearch
from nextscale.pipelines.engine import dataflow, exchange
from nextscale.pipelines.engine.dataflow import Loop, RayData
from tests.pipelines.conftest import this_process
from tests.pipelines.decisions.duplicates.example_rows import (
    CONFIG,
    CROPPED,
    copies_of,
    group_in_a_loop,
    make_phase,
    make_rows,
    read_groups,
    same_image,
    search,
    use_small_tasks,
    write_tables,
)

pytestmark = pytest.mark.integration
all_kinds = pytest.mark.parametrize("kind", CONFIG.kinds)


@pytest.fixture
def group_sizes(monkeypatch):
    """The largest number of rows that a task of each step has received."""
    sizes = Counter()
    map_groups = Loop.map_groups

    def measure(self, function, rows):
        name = getattr(function, "func", function).__name__

        def call(group):
            sizes[name] = max(sizes[name], len(group))
            return function(group)

        return map_groups(self, call, rows)

    monkeypatch.setattr(Loop, "map_groups", measure)
    return sizes


def images_by_group(storage, record, rows):
    """Return the number of groups of each image, and check that no group has two images."""
    groups = read_groups(storage, record)
    pairs = {(groups[row["sample_id"]], row["sha256"]) for row in rows}
    assert len(pairs) == len(set(groups.values()))
    return Counter(image for _, image in pairs)


def test_similar_charts_need_few_comparisons_and_form_no_large_set(
    tmp_path, comparisons, group_sizes
):
    """All pairs are above the threshold. 100 charts have one copy, and one chart has 30."""
    rng = np.random.default_rng(0)
    charts = [*range(10_000), *range(50, 10_000, 100), *[7] * 30]
    # All embeddings are near (1, ..., 1), and copies differ only by a little noise.
    vectors = rng.normal(1, 0.07, (10_000, 32))[charts] + rng.normal(0, 0.005, (len(charts), 32))
    rows = copies_of(charts)
    for row, vector in zip(rows, vectors.tolist(), strict=True):
        row["embedding"] = vector

    storage = Storage(str(tmp_path))
    record = search(storage, "cropped", {"a": rows}, 4000, CROPPED)
    assert set(images_by_group(storage, record, rows).values()) == {1}
    # Each of the 130 copies is compared once more, with the row that is kept.
    assert len(comparisons) <= MAX_CANDIDATES * len(charts) + 130
    assert group_sizes["group_sets"] <= 231  # These are all copies with their originals.


def test_copies_of_an_image_and_copies_of_its_crop_form_one_group(tmp_path, comparisons):
    # Each row's 9 nearest neighbours are its own 9 copies.
    rng = np.random.default_rng(0)
    rows = copies_of([1] * 20)
    for number, row in enumerate(rows):
        row["embedding"] = [1.0, 0.4 * (number % 2), *rng.normal(0, 0.01, 6)]
    record = search(Storage(str(tmp_path)), "cropped", {"a": rows}, config=CROPPED)
    assert (record.metadata["groups"], record.metadata["copies"]) == (1, 19)


@pytest.mark.parametrize("kind", CROPPED.kinds)
def test_a_crowd_of_equal_rows_reaches_no_task(
    tmp_path, monkeypatch, kind, comparisons, group_sizes
):
    monkeypatch.setattr(blocks, "BLOCK_ROWS", 500)
    rows = copies_of([*range(1, 11), *[0] * 2990])
    for number, row in enumerate(rows[10:]):
        row |= {"smooth_thumbnail": b"0 placeholder", "caption": f"Product {number % 700}"}
    storage = Storage(str(tmp_path))
    record = search(storage, kind, {"a": rows}, 1000, CROPPED)

    best = min(rows[10:], key=lambda row: (-row["aesthetic"], row["sample_id"]))
    assert record.metadata["largest"] == [[best["sample_id"], 2990]]
    table = pa.concat_tables(storage.read_table(path) for path in record.paths())
    assert Counter(table["group_captions"].to_pylist()) == {700: 2990, 1: 10}
    # The six blocks have one row of the crowd each. A text has 16 entries.
    assert max(group_sizes.values()) <= 16 * (10 + 6)
    assert not comparisons


@all_kinds
def test_a_linked_set_that_is_too_large_is_cut_and_reported(
    tmp_path, monkeypatch, kind, group_sizes
):
    monkeypatch.setattr(Search, "max_set_rows", 10)
    monkeypatch.setattr(blocks, "GROUP_ROWS", 1)
    # Each of 40 slightly different versions of one image is in two parts. Image 2 has one copy.
    rows = copies_of([*[1] * 80, 2, 2])
    for number, row in enumerate(rows[:80]):
        version = number % 40
        row["phash"] ^= 1 << version
        row["minhash"] = row["minhash"][:-1] + bytes([version])
        row["embedding"][0] += version / 1000
    storage = Storage(str(tmp_path))
    record = search(storage, kind, {"a": rows}, 10)

    num_pieces = 1 if kind == "exact" else 4  # Equal contents are never separated.
    assert images_by_group(storage, record, rows) == {"1": num_pieces, "2": 1}
    assert record.metadata["crowded"] == (0 if kind == "exact" else 80)
    assert group_sizes["group_sets"] < 80


@pytest.mark.parametrize("kind", ["cropped", "semantic"])
def test_known_copies_stay_together_when_their_part_gets_more_blocks(tmp_path, monkeypatch, kind):
    monkeypatch.setattr(embeddings, "EXACT_ROWS", 10)
    monkeypatch.setattr(blocks, "BLOCK_ROWS", 40)
    storage = Storage(str(tmp_path))
    for images in ([*range(20)] * 2, [*range(20)] * 3):
        rows = [row | {"smooth_thumbnail": b"equal"} for row in copies_of(images)]
        record = search(storage, kind, {"a": rows}, 100, CROPPED)
        assert read_groups(storage, record) == group_in_a_loop(rows, "exact")


def test_new_rows_that_would_fill_one_cluster_get_new_centroids(tmp_path, monkeypatch):
    monkeypatch.setattr(embeddings, "EXACT_ROWS", 10)
    monkeypatch.setattr(index, "MAX_CLUSTER_GROWTH", 8)
    storage = Storage(str(tmp_path))
    # From 128 to 511 rows have 32 clusters.
    sources = {"a": copies_of(range(130))}
    first = search(storage, "semantic", sources, 100)
    sources["b"] = copies_of(range(200, 300), "b")
    second = search(storage, "semantic", sources, 100)
    sources["c"] = copies_of(range(300, 500), "c")
    for row in sources["c"]:
        row["embedding"] = [value + 1 for value in row["embedding"]]
    third = search(storage, "semantic", sources, 100)

    centroids = [record.metadata["files"][0] for record in (first, second, third)]
    assert centroids[0] == centroids[1] != centroids[2]
    known = pa.concat_tables(map(storage.read_table, third.metadata["files"][1:]))
    assert max(Counter(known["cluster"].to_pylist()).values()) < 100


class Killed(BaseException):
    """Simulates the end of the process, so product code must not catch it."""


@pytest.mark.nightly
@all_kinds
def test_an_update_that_is_killed_after_every_write_gives_the_same_files(
    tmp_path, kind, monkeypatch
):
    monkeypatch.setattr(blocks, "BLOCK_ROWS", 6)
    monkeypatch.setattr(embeddings, "EXACT_ROWS", 15)  # Embeddings then get their first centroids.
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
        is_new = not self.exists(relative)
        write(self, relative, data)
        # These files are written again until the table's record exists.
        if (is_new or relative.endswith("_table.json")) and not re.search(
            "/_(versions|settings)/|^runs/", relative
        ):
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
    assert any("/distinct-" in path for path in written)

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


def test_an_interrupted_search_for_crops_only_repeats_one_section(tmp_path, monkeypatch):
    use_small_tasks(monkeypatch)
    monkeypatch.setattr(blocks.Job, "task_bytes", 5_000)  # Both shuffles go through files.
    sources = {"a": copies_of([*range(30)] * 2)}
    compared = []
    last_comparison = None

    def compare(thumbnail, others):
        compared.append((thumbnail, *others))
        if len(compared) == last_comparison:
            raise Killed
        return same_image(thumbnail, others)

    monkeypatch.setattr(find, "crop_differences", compare)
    expected = search(Storage(str(tmp_path / "whole")), "cropped", sources, 30, CROPPED)
    num_comparisons = len(compared)

    compared.clear()
    last_comparison = 25
    storage = Storage(str(tmp_path / "killed"))
    phase = make_phase(write_tables(storage, sources, 30), "cropped", CROPPED)
    with pytest.raises(Killed):
        phase.materialize(storage)
    assert phase.materialize(storage) == expected
    assert len(compared) <= num_comparisons + blocks.BLOCK_ROWS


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


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["perceptual", "cropped"])
def test_ray_data_writes_the_same_files_as_a_loop(tmp_path, ray_session, monkeypatch, kind):
    monkeypatch.setattr(blocks, "BLOCK_ROWS", 20)
    monkeypatch.setattr(blocks, "GROUP_ROWS", 8)
    monkeypatch.setattr(embeddings, "EXACT_ROWS", 10)
    monkeypatch.setattr(find, "crop_differences", same_image)
    # Source "b" has no links, and no row of "closed" passes the gate.
    images = [*range(30), *range(0, 30, 3), *[4] * 10]
    sources = {
        "a": copies_of(images),
        "b": copies_of([77], "b"),
        "closed": copies_of([1], "closed"),
    }
    reference = Storage(str(tmp_path / "alone"))
    # The update removes a part and a copy, and adds copies of a single image and of a linked one.
    updated = {"a": copies_of([*images[:-1], 1, 3, 88]), "closed": sources["closed"]}
    with this_process():
        expected = [search(reference, kind, rows, 30, CROPPED) for rows in (sources, updated)]
    assert [record.metadata["copies"] for record in expected] == [20, 21]
    assert expected[1].metadata["searched"] < 25

    monkeypatch.setattr(update, "MAX_LOOP_BYTES", 0)
    monkeypatch.setattr(dataflow, "PARTITIONS_PER_CPU", 1)  # Each shuffle has four partitions.
    monkeypatch.setattr(EmbeddingSearch, "row_bytes", 1 << 20)
    monkeypatch.setattr(RayData, "shuffle_bytes", 30 << 20)  # The embeddings go through files.
    storage = Storage(str(tmp_path / "workers"))
    for rows, record in zip((sources, updated), expected, strict=True):
        assert search(storage, kind, rows, 30, CROPPED) == record
        for path in record.metadata["files"]:
            assert storage.read(path) == reference.read(path)


def test_an_update_on_s3_writes_the_same_files(tmp_path, s3, monkeypatch):
    monkeypatch.setattr(embeddings, "EXACT_ROWS", 10)
    local = Storage(str(tmp_path))
    remote = Storage(f"{s3}/duplicates")
    rows = copies_of([*range(18), 3, 12, 5])
    # Search 20 rows, and then update the result with one more row.
    for count in (20, 21):
        expected, record = (search(s, "semantic", {"a": rows[:count]}) for s in (local, remote))
        assert record == expected
    assert record.metadata["searched"] == 1
    files = [[path for path, *_ in s.find(f"{record.table}/_state")] for s in (local, remote)]
    assert files[0] == files[1]
    assert remote.find(f"{record.table}/_units") == []


def test_the_search_for_crops_reads_each_block_equally_often_in_any_dataset(tmp_path, monkeypatch):
    use_small_tasks(monkeypatch)
    monkeypatch.setattr(blocks.Job, "task_bytes", 5_000)  # Both shuffles go through files.
    monkeypatch.setattr(exchange, "MAX_SECTIONS", 4)  # They need several passes.
    monkeypatch.setattr(find, "crop_differences", same_image)
    reads = Counter()
    read = blocks.Job.read_distinct

    def count(job, block, columns=None):
        reads[block] += 1
        return read(job, block, columns)

    monkeypatch.setattr(blocks.Job, "read_distinct", count)
    most_reads = []
    for num_images in (12, 48):
        reads.clear()
        rows = copies_of([*range(num_images)] * 2)
        storage = Storage(str(tmp_path / str(num_images)))
        record = search(storage, "cropped", {"a": rows}, 24, CROPPED)
        assert record.metadata["copies"] == num_images
        assert storage.find(f"{record.table}/_units") == []
        most_reads.append(max(reads.values()))
    assert most_reads[0] == most_reads[1] <= 6
