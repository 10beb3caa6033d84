"""Published captions, scores, subsets and embeddings reach exactly their samples."""

import hashlib
import io
import json
import random
from pathlib import Path

import numpy as np
import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.part_files import PARQUET_SUFFIXES
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.sources import join, joined_tables
from nextscale.pipelines.sources.index import list_source
from nextscale.pipelines.sources.source import Annotations, Source
from tests.pipelines.projects import HASHES, command, save_image, save_recipe, save_rows, select
from tests.pipelines.sources.test_pair_formats import lines, parquet, tar

BY_UID = {"by": "id", "column": "uid", "id_column": "uid"}
UIDS = [hashlib.md5(bytes([number])).hexdigest() for number in range(6)]


def joined(root, workspace, *annotations, kind="folder", **settings):
    """Return the samples of a source by their keys."""
    annotations = tuple(Annotations(**entry) for entry in annotations)
    source = Source(name="s", kind=kind, path=root, annotations=annotations, **settings)
    storage = Storage(str(workspace))
    record = joined_tables.index_and_join(
        storage, source, list_source(source), materialize, "samples/s"
    )
    rows = [row for path in record.paths() for row in storage.read_table(path).to_pylist()]
    return {row["key"]: row for row in rows}


def captions(samples):
    return {key: row["caption"] for key, row in samples.items()}


def check_against_a_dictionary(root, workspace, monkeypatch):
    """Tars and tables are divided differently, and each has rows that the other lacks."""
    rng = random.Random(0)
    published = {uid: f"Text {uid}." for uid in rng.sample(range(400), 250)}
    storage = Storage(root)
    for shard in range(5):
        members = {}
        for uid in range(shard * 60, shard * 60 + 60):
            members |= {f"{uid}.jpg": b"image", f"{uid}.json": json.dumps({"uid": uid}).encode()}
        storage.write(f"shards/{shard}.tar", tar(members))
    rows = [{"uid": uid, "caption": text} for uid, text in published.items()]
    for number in range(7):
        storage.write(f"tables/{number}.parquet", parquet(*rows[number::7]))

    monkeypatch.setattr(joined_tables, "GROUP_BYTES", 20_000)
    entry = {"path": "../tables"} | BY_UID
    samples = joined(f"{root}/shards", workspace, entry, kind="webdataset", part_files=2)
    assert captions(samples) == {f"{uid // 60}.tar/{uid}": published.get(uid) for uid in range(300)}


def test_a_folder_of_tables_is_joined_like_a_dictionary(put, workspace, monkeypatch):
    opened = []
    read_notes = join.read_notes

    def count(source, settings, table):
        opened.append(table.uri)
        return read_notes(source, settings, table)

    monkeypatch.setattr(join, "read_notes", count)
    monkeypatch.setattr(
        joined_tables, "parallel_map", lambda work, tasks: [work(*task) for task in tasks]
    )
    check_against_a_dictionary(put({}), workspace, monkeypatch)
    assert sorted(opened) == [f"{number}.parquet" for number in range(7)]


@pytest.mark.integration
def test_ray_data_gives_the_same_bytes(ray_session, tmp_path, monkeypatch):
    check_against_a_dictionary(str(tmp_path / "data"), tmp_path / "loop", monkeypatch)
    monkeypatch.setattr(joined_tables, "MAX_LOOP_BYTES", 0)
    monkeypatch.delattr(joined_tables, "Loop")
    check_against_a_dictionary(str(tmp_path / "data"), tmp_path / "ray", monkeypatch)
    parts = [sorted((tmp_path / name).glob("samples/s/_parts/*.pq")) for name in ("loop", "ray")]
    assert len(parts[0]) == 3
    assert sorted(map(Path.read_bytes, parts[0])) == sorted(map(Path.read_bytes, parts[1]))


def test_the_most_specific_name_wins_and_a_whole_path_means_one_file(put, workspace):
    rows = [{"file_name": name, "caption": name} for name in ("1.jpg", "2.jpg", "b/2", "3")]
    names = ("1.jpg", "a/1.jpg", "a/2.jpg", "a/b/2.jpg", "a/b/3.jpg", "a/b/33.jpg")
    root = put(dict.fromkeys(names, b"image") | {"t.jsonl": lines(*rows)})
    expected = ["1.jpg", None, "2.jpg", "b/2", "3", None]
    assert captions(joined(root, workspace, {"path": "t.jsonl"})) == dict(
        zip(names, expected, strict=True)
    )


def test_a_name_with_its_extension_wins_over_its_stem(tmp_path):
    rows = [{"file_name": name, "caption": name} for name in ("1", "1.jpg", "2.jpg", "2")]
    source = Storage(str(tmp_path / "source"))
    for name, data in {"1.jpg": b"a", "a/2.jpg": b"b", "t.jsonl": lines(*rows)}.items():
        source.write(name, data)
    samples = joined(source.root, tmp_path / "workspace", {"path": "t.jsonl"})
    assert captions(samples) == {"1.jpg": "1.jpg", "a/2.jpg": "2.jpg"}


@pytest.mark.parametrize("kind", ["folder", "webdataset"])
def test_a_name_of_several_samples_is_an_error_in_any_row(put, workspace, kind):
    files = {"a/7.jpg": b"a", "b/7.jpg": b"b"}
    if kind == "webdataset":
        files = {f"{name}.tar": tar({"7.jpg": b"image"}) for name in "ab"}
    rows = [{"file_name": f"{number}.jpg", "caption": "A cat."} for number in range(500, 0, -1)]
    root = put(files | {"t.jsonl": lines(*rows)})
    with pytest.raises(ConfigError, match=r"7(\.jpg)? may be a(\.tar)?/7 or b(\.tar)?/7"):
        joined(root, workspace, {"path": "t.jsonl"}, kind=kind)


def test_each_tar_only_gets_the_rows_of_its_own_table(put, workspace):
    files = {f"{name}.tar": tar({"0.jpg": b"image"}) for name in "abc"}
    files |= {f"{name}.jsonl": lines({"file_name": "0.jpg", "caption": name}) for name in "bc"}
    samples = joined(put(files), workspace, {"path": "*.jsonl"}, kind="webdataset")
    assert captions(samples) == {"a.tar/0": None, "b.tar/0": "b", "c.tar/0": "c"}
    assert samples["a.tar/0"]["error"]["message"] == "a.jsonl is missing"


@pytest.mark.parametrize(
    ("column", "caption", "other"),
    [("caption", "New.", {"alt_text": "Old."}), ("", "Old.", {"joined_caption": "New."})],
)
def test_a_named_caption_wins_and_the_other_stays_available(put, workspace, column, caption, other):
    row = {"file_name": "a.jpg", "caption": "New.", "score": 1, "owner": "table"}
    files = {"a.jpg": b"a", "a.txt": b"Old.", "a.json": b'{"owner": "own"}', "t.jsonl": lines(row)}
    [sample] = joined(put(files), workspace, {"path": "t.jsonl", "caption_column": column}).values()
    assert sample["caption"] == caption
    assert json.loads(sample["metadata"]) == {"owner": "own", "score": 1} | other


@pytest.mark.parametrize(
    ("table", "settings", "message"),
    [
        (lines({"file_name": "b.jpg"}), {}, "no `file_name` in t.jsonl is the name of a sample"),
        (lines({"file_name": "a.jpg"}) + b"\n{oops", {"subset": True}, "subset is incomplete"),
    ],
)
def test_a_join_that_cannot_be_right_stops_the_run(put, workspace, table, settings, message):
    with pytest.raises(ConfigError, match=message):
        joined(put({"a.jpg": b"a", "t.jsonl": table}), workspace, {"path": "t.jsonl"} | settings)


def write_pool(num_rows=6):
    """Write the files of DataComp. The embeddings 0 and 1 are nearly equal, and 5 is not chosen."""
    pool = Storage("pool")
    for shard in range(num_rows // 2):
        members = {}
        for number in (2 * shard, 2 * shard + 1):
            save_image("image.png", number)
            members[f"{number}.png"] = Path("image.png").read_bytes() if number < 5 else b"damaged"
            members[f"{number}.txt"] = f"Buy item {number}".encode()
            members[f"{number}.json"] = json.dumps({"uid": UIDS[number]}).encode()
        if not pool.exists(f"shards/{shard}.tar"):
            pool.write(f"shards/{shard}.tar", tar(members))

    vectors = np.eye(6, 8, dtype=np.float16)
    vectors[1, 0] = 50
    for name, numbers in (("a", [4, 0, 2]), ("b", [1, 5, 3])):
        rows = [{"uid": UIDS[n], "score": n, "re_caption": f"Pattern number {n}."} for n in numbers]
        arrays = io.BytesIO()
        np.savez(arrays, l14_img=vectors[numbers], l14_txt=vectors[:3])
        pool.write(f"metadata/{name}.parquet", parquet(*rows))
        pool.write(f"metadata/{name}.npz", arrays.getvalue())
    halves = [(int(uid[:16], 16), int(uid[16:], 16)) for uid in UIDS[:5]]
    np.save("pool/subset.npy", np.array(halves, "u8,u8"))

    annotations = [
        {"path": "../subset.npy", "subset": True} | BY_UID,
        {"path": "../metadata", "caption_column": "re_caption"} | BY_UID,
    ]
    return save_recipe(
        "pool",
        "webdataset",
        {"path": "pool/shards", "annotations": annotations},
        scores=[
            HASHES,
            {"name": "given", "operators": [{"use": "image_embedding", "given": "l14_img"}]},
        ],
        duplicates={"semantic": {"threshold": 0.95}, "prefer": ["(metadata->>'score')::INT"]},
        decide={"rules": [{"name": "similar", "keep": "NOT semantic_duplicate"}]},
    )


TEXTS = "SELECT segments[1].text FROM documents"


def test_a_pool_in_the_layout_of_datacomp_grows_and_forgets(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    recipe = write_pool(4)
    command("curate", recipe)
    assert select(TEXTS) == [f"Pattern number {n}." for n in (1, 2, 3)]

    output = command("curate", write_pool(6))
    assert "5 of 6 samples have a row in ../subset.npy" in output
    assert select(TEXTS) == [f"Pattern number {n}." for n in (1, 2, 3, 4)]
    assert select("SELECT count(*) FROM results WHERE status = 'failed'") == [0]
    assert select("SELECT metadata->>'alt_text' FROM samples") == [
        f"Buy item {n}" for n in range(5)
    ]
    assert "have a row" not in command("curate", recipe)

    command("forget", recipe, "--where", "caption = 'Pattern number 2.'")
    command("curate", recipe)
    assert select(TEXTS) == [f"Pattern number {n}." for n in (1, 3, 4)]
    storage = Storage("workspace")
    tables = [path for path, _, _ in storage.find("") if path.endswith(PARQUET_SUFFIXES)]
    assert any(path.startswith("joined/pool/1/") for path in tables)
    for path in tables:
        text = str(storage.read_table(path).to_pylist())
        assert not any(trace in text for trace in (UIDS[2], "Buy item 2", "number 2")), path


def test_an_estimate_sees_the_subset_and_the_given_embeddings(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    output = command("estimate", write_pool())
    [documents] = [line for line in output.splitlines() if line.startswith("documents/pool")]
    assert documents.split()[1] == "4"


def test_annotations_that_are_added_later_score_no_image_again(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    source = {"part_rows": 2}
    monkeypatch.setattr("nextscale.pipelines.sources.index.MIN_PART_ROWS", 0)
    for names in ("bcd", "ae"):  # A new workspace would group these files differently.
        for name in names:
            save_image(f"photos/{name}.png", ord(name), caption="A pattern of colours.")
        command("curate", save_recipe("photos", source=source))

    save_rows("photos/t.jsonl", [{"file_name": "c.png", "licence": "CC0"}])
    scores = sorted(map(Path.read_bytes, Path("workspace/scores").rglob("*.pq")))
    command("curate", save_recipe("photos", source=source | {"annotations": [{"path": "t.jsonl"}]}))
    assert select("SELECT key FROM results WHERE metadata->>'licence' = 'CC0'") == ["c.png"]
    assert {*map(Path.read_bytes, Path("workspace/scores").rglob("*.pq"))} == set(scores)


def test_ids_that_each_shard_numbers_anew_are_not_guessed(put, workspace):
    files = {f"{n}.tar": tar({"a.jpg": b"image", "a.json": b'{"uid": 0}'}) for n in range(2)}
    files |= {f"m/{n}.jsonl": lines({"uid": 0, "caption": f"Tar {n}."}) for n in range(2)}
    with pytest.raises(ConfigError, match=r"0 may be 0.tar/a or 1.tar/a"):
        joined(put(files), workspace, {"path": "m"} | BY_UID, kind="webdataset")


def test_the_tables_of_a_folder_add_their_columns_and_replace_nulls(put, workspace):
    files = {f"t.parquet/{name}.parquet": parquet({"file_name": "a.jpg", name: 1}) for name in "xy"}
    root = put(files | {"a.jpg": b"a", "a.json": b'{"x": null, "z": null}'})
    [sample] = joined(root, workspace, {"path": "t.parquet"}).values()
    assert json.loads(sample["metadata"]) == {"x": 1, "y": 1, "z": None}


def test_lines_only_fit_one_table(put, workspace):
    root = put({"a.csv": b"image\na.jpg", "b.csv": b"image\nb.jpg", "p.txt": b"A cat."})
    entry = {"path": "p.txt", "by": "line", "column_names": ("caption",)}
    with pytest.raises(ConfigError, match="only fit one table"):
        joined(root, workspace, entry, kind="csv", media="image")


def test_embeddings_for_other_rows_are_not_used(put, workspace):
    arrays = io.BytesIO()
    np.savez(arrays, img=np.eye(2))
    files = {
        "a.jpg": b"a",
        "t.parquet": parquet({"file_name": "a.jpg"}),
        "t.npz": arrays.getvalue(),
    }
    with pytest.raises(ConfigError, match=r"t\.npz has other rows than the table"):
        joined(put(files), workspace, {"path": "t.parquet"}, vector_columns=("img",))


def test_a_takedown_reaches_samples_outside_a_subset_which_can_be_removed(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in "abc":
        save_image(f"photos/{name}.png", ord(name), caption=f"The pattern {name}.")
    save_rows("photos/t.jsonl", [{"file_name": "a.png"}])
    recipe = save_recipe("photos", source={"annotations": [{"path": "t.jsonl", "subset": True}]})
    command("curate", recipe)
    command("forget", recipe, "--where", "caption = 'The pattern b.'")
    command("curate", save_recipe("photos"))
    assert select(TEXTS) == ["The pattern a.", "The pattern c."]
