"""An update only searches the rows that its changes affect, and ends like a full search."""

import math
import os
import random
import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from nextscale.infra.schema import sample_id
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.versions import remove_unused
from nextscale.pipelines.decisions.duplicates import blocks, update
from nextscale.pipelines.decisions.duplicates.buckets import Search
from nextscale.pipelines.decisions.duplicates.crops import MAX_CANDIDATES, Cropped
from nextscale.pipelines.decisions.duplicates.embeddings import EmbeddingSearch, Semantic
from nextscale.pipelines.decisions.duplicates.index import (
    blank_rows,
    has_known_rows,
    list_tainted_files,
)
from nextscale.pipelines.engine.id_search import Ids, find_rows
from tests.pipelines.decisions.duplicates.example_rows import (
    CONFIG,
    CROPPED,
    copies_of,
    group_in_a_loop,
    make_phase,
    read_groups,
    result_of,
    search,
    use_small_tasks,
    write_tables,
)

pytestmark = pytest.mark.integration
SEEDS = range(int(os.environ.get("NEXTSCALE_HISTORIES", "0")))
all_kinds = pytest.mark.parametrize("kind", CROPPED.kinds)
# With all clusters as probes, the search of embeddings misses no pair.
THOROUGH = replace(
    CONFIG, cropped=Cropped(threshold=0.9, probes=256), semantic=Semantic(threshold=0.9, probes=256)
)


@pytest.fixture(autouse=True)
def with_index(monkeypatch, comparisons):
    """Give few embeddings an index, whose number of clusters stays while a test adds rows."""
    monkeypatch.setattr(Semantic, "count_clusters", lambda _, num_rows: 4 if num_rows > 10 else 1)


@pytest.fixture
def copied(monkeypatch):
    """The ids of the rows whose keys and thumbnails are written to temporary files."""
    ids = []

    def write(job, block):
        result = blocks.write_distinct(job, block)
        ids.extend(job.storage.read_table(job.path("members", block))["sample_id"].to_pylist())
        return result

    monkeypatch.setattr(update, "write_distinct", write)
    return ids


def version_of(image, step, id_, aesthetic):
    """Return a row that only resembles those of its image whose step differs by at most one."""
    [row] = copies_of([image])
    base = np.array(row["embedding"])
    turned = np.stack([-base[1::2], base[::2]], axis=1).ravel()  # This is orthogonal to `base`.
    signature = np.frombuffer(row["minhash"], np.uint16).copy()
    signature[: 21 * step] += 1
    return row | {
        "sample_id": id_,
        "aesthetic": aesthetic,
        "sha256": f"{image} {step}",
        "phash": row["phash"] ^ ((1 << 3 * step) - 1),
        "minhash": signature.tobytes(),
        "smooth_thumbnail": f"{image} {step}".encode(),
        "embedding": (base * math.cos(0.35 * step) + turned * math.sin(0.35 * step)).tolist(),
    }


def change_randomly(rng, sources, new_id):
    """Apply one change of a random kind to the rows of a source."""
    name = rng.choice(sorted(sources))
    rows = sources[name]
    position = rng.randrange(len(rows))
    new = version_of(rng.randrange(12), rng.randrange(4), new_id, rng.randrange(3))
    match rng.choice(["add", "add", "remove", "replace", "score", "caption", "gate", "source"]):
        case "add":
            rows.append(new)
        case "remove" if len(rows) > 1:  # The last row moves to another part.
            rows[position] = rows[-1]
            rows.pop()
        case "replace":
            rows[position] = new | {"sample_id": rows[position]["sample_id"]}
        case "score":
            rows[position] = rows[position] | {"aesthetic": rng.randrange(4)}
        case "caption":
            rows[position] = rows[position] | {"caption": f"Caption {rng.randrange(3)}"}
        case "gate":
            rows[position] = rows[position] | {"height": 1 - rows[position]["height"]}
        case "source" if sources.pop("b", None) is None:
            sources["b"] = [new]


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed + 1, marks=pytest.mark.nightly) for seed in {0, *SEEDS})]
)
@all_kinds
def test_random_nights_end_like_a_full_search(tmp_path, monkeypatch, copied, kind, seed):
    rng = random.Random(f"{seed} {kind}")
    ids = (sample_id("a", str(number)) for number in range(1000))
    rows = [version_of(rng.randrange(12), rng.randrange(4), next(ids), 1) for _ in range(30)]
    sources = {"a": rows[:26], "b": rows[26:]}
    storage = Storage(str(tmp_path / "nights"))
    search(storage, kind, sources, 15, THOROUGH)

    for night in range(8 if seed else 2):
        for _ in range(rng.randint(2, 4)):
            change_randomly(rng, sources, next(ids))
        # Ties depend on the earlier groups, so the full search also starts from them.
        full = Storage(str(shutil.copytree(storage.root, tmp_path / str(night))))
        full.remove(f"duplicates/d/{kind}/_state")
        expected = search(full, kind, sources, 15, THOROUGH)

        copied.clear()
        with monkeypatch.context() as patch:
            if night % 2:
                use_small_tasks(patch)
            record = search(storage, kind, sources, 15, THOROUGH)
        assert result_of(record) == result_of(expected), night
        assert len(copied) < record.num_rows


@pytest.mark.parametrize("kind", ["near_text", "perceptual", "semantic"])
def test_a_new_row_joins_two_groups_and_its_removal_divides_them(tmp_path, kind):
    storage = Storage(str(tmp_path))
    steps = [0, 0, 2, 2, 1]
    chain = [version_of(1, step, sample_id("b", str(n)), n) for n, step in enumerate(steps)]
    for count, num_groups in ((4, 2), (5, 1), (4, 2)):
        sources = {"a": copies_of(range(2, 12)), "b": chain[:count]}
        record = search(storage, kind, sources, 10, THOROUGH)
        assert record.metadata["groups"] == num_groups
        assert read_groups(storage, record) == group_in_a_loop(sources["a"] + sources["b"], kind)


def test_a_copy_of_two_equally_good_rows_moves_as_in_a_full_search(tmp_path):
    """The earlier row gets the copy at first. Once both were kept before, the lower id wins."""
    chain = [version_of(1, 0, "b", 1), version_of(1, 1, "c", 0), version_of(1, 2, "a", 1)]
    others = copies_of([2, 3])
    storage = Storage(str(tmp_path))
    for rows, group in ((chain[:2], "b"), (chain, "b"), (chain + others, "a")):
        assert read_groups(storage, search(storage, "perceptual", {"a": rows}))["c"] == group


@pytest.mark.nightly
@all_kinds
def test_an_update_only_copies_and_compares_affected_rows(tmp_path, kind, copied, comparisons):
    storage = Storage(str(tmp_path))

    def update_to(rows):
        """Return the record, and the images of the rows that the update has copied."""
        copied.clear()
        comparisons.clear()
        record = search(storage, kind, {"a": rows}, 15, CROPPED)
        assert read_groups(storage, record) == group_in_a_loop(rows, "exact")
        return record, sorted(int(row["sha256"]) for row in rows if row["sample_id"] in copied)

    images = [*range(20), 5, 6, 7]
    first, _ = update_to(copies_of(images))

    # The second part gets two new images, and a copy of a row in the first part.
    rows = copies_of([*images, 100, 101, 3])
    record, searched = update_to(rows)
    assert searched == [3, 3, 100, 101]
    assert {pair[0].split()[0] for pair in comparisons} == ({b"3"} if kind == "cropped" else set())

    # Each group gets a better copy. The details of the single rows decide nothing.
    rows = [row | {"aesthetic": -row["aesthetic"]} for row in rows]
    assert update_to(rows)[1] == [3, 3, 5, 5, 6, 6, 7, 7]

    del rows[6]
    record, searched = update_to(rows)
    assert searched == [6, 15]  # Row 15 has moved to the first part.

    # The last two arguments let the cleanup remove unused files at once.
    remove_unused(storage, record.table, 0, 1e12)
    files = [path for path, *_ in storage.find(f"{record.table}/_state")]
    assert files == sorted(record.metadata["files"])
    assert first.metadata["files"] != record.metadata["files"]

    # A takedown blanks its row, so only the copy of this row is searched again.
    removed = rows.pop(5)["sample_id"]
    wanted = {"sample_id": Ids(frozenset([removed])), "sample_ids": Ids(frozenset([removed]))}
    affected = find_rows(storage, files, wanted)
    for path in filter(has_known_rows, affected):
        blank_rows(storage, path, affected[path])
    has_centroids = kind in CROPPED.embedding_kinds
    assert sorted(list_tainted_files(storage, record.table, affected)) == has_centroids * files
    assert len(find_rows(storage, files, wanted)) == has_centroids
    assert update_to(rows)[1] == [5, 16]  # Row 16 has moved to the first part.

    storage.remove(f"{record.table}/_state")
    assert len(update_to(rows[1:])[1]) == len(rows) - 1


def count_read_bytes():
    """Return the bytes that this process has read so far, including those of DuckDB."""
    return int(Path("/proc/self/io").read_text().split()[1])


@pytest.mark.skipif(not Path("/proc/self/io").exists(), reason="needs Linux")
def test_an_update_reads_few_of_the_old_thumbnails(tmp_path):
    storage = Storage(str(tmp_path))
    rows = copies_of([*range(640), 100, 500])
    for row in rows:
        row["smooth_thumbnail"] += b" " + os.urandom(10_000)
    search(storage, "cropped", {"a": rows[:640]}, 640, CROPPED)
    phase = make_phase(write_tables(storage, {"a": rows}, 640), "cropped", CROPPED)

    bytes_before = count_read_bytes()
    assert phase.materialize(storage).metadata["copies"] == 2
    assert count_read_bytes() - bytes_before < 640 * 10_000 / 2


def test_a_new_image_selects_few_of_many_similar_charts(tmp_path, copied):
    rng = np.random.default_rng(0)
    rows = copies_of([*range(60), 7])
    vectors = rng.normal(1, 0.07, (60, 32))  # All pairs are above the threshold.
    for row in rows:
        row["embedding"] = vectors[int(row["sha256"])].tolist()
    storage = Storage(str(tmp_path))
    first = search(storage, "cropped", {"a": rows[:60]}, 12, CROPPED)
    copied.clear()
    record = search(storage, "cropped", {"a": rows}, 12, CROPPED)
    assert record.metadata["copies"] == 1
    assert len(copied) == 1 + MAX_CANDIDATES
    # Only the part with the original changes its file of the index.
    assert len(set(first.metadata["files"]) - set(record.metadata["files"])) == 1


@pytest.mark.parametrize("part_rows", [12, 20])  # The rows get a new part, or change an old one.
def test_more_new_keys_than_a_task_holds_are_the_only_queries_among_all_rows(
    tmp_path, monkeypatch, copied, part_rows
):
    monkeypatch.setattr(EmbeddingSearch, "query_bytes", 2**28)  # A task holds two keys.
    storage = Storage(str(tmp_path))
    rows = copies_of([*range(12), 3, 50, 51])
    search(storage, "semantic", {"a": rows[:12]}, part_rows)
    copied.clear()
    record = search(storage, "semantic", {"a": rows}, part_rows)
    assert read_groups(storage, record) == group_in_a_loop(rows, "semantic")
    assert len(copied) == len(rows)
    assert record.metadata["searched"] <= 3


def test_a_change_in_one_piece_of_a_cut_set_cuts_the_whole_set_again(tmp_path, monkeypatch):
    monkeypatch.setattr(Search, "max_set_rows", 4)
    rows = [version_of(1, step, sample_id("a", str(step)), step) for step in range(14)]
    storage = Storage(str(tmp_path / "nights"))
    search(storage, "perceptual", {"a": rows[:13]})
    record = search(storage, "perceptual", {"a": rows})
    expected = search(Storage(str(tmp_path / "fresh")), "perceptual", {"a": rows})
    assert result_of(record) == result_of(expected)
    assert record.metadata["crowded"] == 14
