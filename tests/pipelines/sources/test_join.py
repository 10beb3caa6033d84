"""Published captions, scores, subsets and embeddings reach exactly their samples."""

import hashlib
import io
import json
import random
import re
import time
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.part_files import PARQUET_SUFFIXES
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.edits.columns import PairColumns
from nextscale.pipelines.engine import dataflow
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.sources import index, join, joined_tables
from nextscale.pipelines.sources.listing import list_source
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.sources.table_options import Annotations
from nextscale.pipelines.stages.index_sources.index_sources import index_and_join
from nextscale.tools.forget.removal import select_samples
from tests.pipelines.histories.media import create_video
from tests.pipelines.projects import (
    HASHES,
    command,
    conversation,
    save_image,
    save_recipe,
    save_rows,
    select,
)
from tests.pipelines.sources.source_files import jsonl, parquet, tar

BY_UID = {"by": "id", "column": "uid", "id_column": "uid"}
UIDS = [hashlib.md5(bytes([number])).hexdigest() for number in range(6)]


def joined(root, workspace, *annotations, kind="folder", **settings):
    """Return the samples of a source by their keys."""
    annotations = tuple(Annotations(**entry) for entry in annotations)
    source = Source(name="s", kind=kind, path=root, annotations=annotations, **settings)
    storage = Storage(str(workspace))
    record = index_and_join(storage, source, list_source(source), materialize, "samples/s")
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
        dataflow, "parallel_map", lambda work, tasks: [work(*task) for task in tasks]
    )
    check_against_a_dictionary(put({}), workspace, monkeypatch)
    assert sorted(opened) == [f"{number}.parquet" for number in range(7)]


@pytest.mark.integration
def test_ray_data_gives_the_same_bytes(ray_session, tmp_path, monkeypatch):
    check_against_a_dictionary(str(tmp_path / "data"), tmp_path / "loop", monkeypatch)
    monkeypatch.setattr(joined_tables, "MAX_LOOP_BYTES", 0)
    monkeypatch.setattr(dataflow, "PARTITIONS_PER_CPU", 1)  # Each shuffle has four partitions.
    monkeypatch.delattr(dataflow, "Loop")
    check_against_a_dictionary(str(tmp_path / "data"), tmp_path / "ray", monkeypatch)
    parts = [sorted((tmp_path / name).glob("samples/s/_parts/*.pq")) for name in ("loop", "ray")]
    assert len(parts[0]) == 3
    assert sorted(map(Path.read_bytes, parts[0])) == sorted(map(Path.read_bytes, parts[1]))


@pytest.mark.parametrize(
    ("kind", "by", "name"),
    [
        ("folder", "path", "a/1.jpg"),
        ("folder", "path", "./a/1.jpg"),
        ("folder", "name", "1.jpg"),
        ("folder", "stem", "1"),
        ("folder", "key", "a/1.jpg"),
        ("webdataset", "path", "0.tar/a/1.jpg"),
        ("webdataset", "member", "a/1.jpg"),
        ("webdataset", "name", "1.jpg"),
        ("webdataset", "stem", "1"),
        ("webdataset", "key", "0.tar/a/1"),
    ],
)
def test_a_row_only_matches_by_the_key_that_the_recipe_states(tmp_path, kind, by, name):
    files = {"a/1.jpg": b"a", "a/11.jpg": b"b"}
    # All other ways to name the file are in the table too.
    names = {"1", "1.jpg", "a/1.jpg", "0.tar/a/1.jpg", "b/1.jpg"}
    others = {other for other in names if other.count("/") != name.removeprefix("./").count("/")}
    rows = [{"file_name": other, "caption": "Wrong."} for other in sorted(others)]
    source = Storage(str(tmp_path / "source"))
    source.write("t.jsonl", jsonl(*rows, {"file_name": name, "caption": "Right."}))
    for path, data in (files if kind == "folder" else {"0.tar": tar(files)}).items():
        source.write(path, data)
    samples = joined(source.root, tmp_path / "workspace", {"path": "t.jsonl", "by": by}, kind=kind)
    assert [caption for _, caption in sorted(captions(samples).items())] == ["Right.", None]


@pytest.mark.parametrize("kind", ["folder", "webdataset"])
def test_a_name_of_several_samples_is_an_error_in_any_row(put, workspace, kind):
    files = {"a/7.jpg": b"a", "b/7.jpg": b"b"}
    if kind == "webdataset":
        files = {f"{name}.tar": tar({"7.jpg": b"image"}) for name in "ab"}
    rows = [{"file_name": f"{number}.jpg", "caption": "A cat."} for number in range(500, 0, -1)]
    root = put(files | {"t.jsonl": jsonl(*rows)})
    with pytest.raises(ConfigError, match=r"is not unique, because a(\.tar)?/7.* and b(\.tar)?/7"):
        joined(root, workspace, {"path": "t.jsonl", "by": "name"}, kind=kind)


@pytest.mark.parametrize("media", ["image", "video", "text", "conversation"])
@pytest.mark.parametrize("num_tables", [1, 2])
def test_ids_that_each_shard_numbers_anew_need_a_table_for_each_shard(tmp_path, media, num_tables):
    source = Storage(str(tmp_path / "source"))
    for number in range(2):
        content = {
            "image": {"image": f"{number}.jpg"},
            "video": {"video": f"{number}.mp4"},
            "text": {"text": f"Text {number}."},
            "conversation": conversation([f"{number}.jpg"], "A cat."),
        }
        source.write(f"{number}.jsonl", jsonl({"uid": 0, "shard": number} | content[media]))
    for number in range(num_tables):
        source.write(f"../m/{number}.parquet", parquet({"uid": 0, "rating": number}))
    settings = {"kind": "jsonl", "media": media}
    with pytest.raises(ConfigError, match=r"0.jsonl#0 and 1.jsonl#0 have it.*\{shard\}"):
        joined(source.root, tmp_path / "w", {"path": "../m"} | BY_UID, **settings)

    entry = {"path": "../m/{shard}.parquet"} | BY_UID
    samples = joined(source.root, tmp_path / "w", entry, **settings).values()
    fields = [json.loads(sample["metadata"]) for sample in samples]
    ratings = {values["shard"]: values.get("rating") for values in fields}
    assert ratings == {0: 0, 1: 1 if num_tables == 2 else None}


def test_an_edit_does_not_get_the_instruction_that_has_produced_its_input(put, workspace):
    edits = [{"before": "0.jpg", "after": "1.jpg"}, {"before": "1.jpg", "after": "2.jpg"}]
    files = {f"{number}.jpg": b"image" for number in range(3)} | {"edits.jsonl": jsonl(*edits)}
    root = put(files | {"t.csv": b"file_name,caption\n1.jpg,Add a hat."})
    columns = PairColumns(images=("before", "after"), instruction="")
    samples = joined(root, workspace, {"path": "t.csv"}, kind="pairs", columns=columns)
    by_output = {row["files"][-1]["uri"]: row["caption"] for row in samples.values()}
    assert by_output == {"1.jpg": "Add a hat.", "2.jpg": None}


def test_the_matched_samples_are_counted(tmp_path, workspace, caplog):
    for name in "ab":
        (tmp_path / f"{name}.jpg").write_text(name)
    save_rows(tmp_path / "t.jsonl", [{"file_name": "a.jpg"}])
    joined(str(tmp_path), workspace, {"path": "t.jsonl"})
    assert "1 of 2 samples have a row in t.jsonl" in caplog.text


def test_each_tar_only_gets_the_rows_of_its_own_table(put, workspace):
    files = {f"{name}.tar": tar({"0.jpg": b"image"}) for name in "abc"}
    files |= {f"{name}.jsonl": jsonl({"file_name": "0.jpg", "caption": name}) for name in "bc"}
    samples = joined(
        put(files), workspace, {"path": "{shard}.jsonl", "by": "name"}, kind="webdataset"
    )
    assert captions(samples) == {"a.tar/0": None, "b.tar/0": "b", "c.tar/0": "c"}


@pytest.mark.parametrize(
    ("column", "caption", "other"),
    [("caption", "New.", {"alt_text": "Old."}), ("", "Old.", {"joined_caption": "New."})],
)
def test_a_named_caption_wins_and_the_other_stays_available(put, workspace, column, caption, other):
    row = {"file_name": "a.jpg", "caption": "New.", "score": 1, "owner": "table"}
    files = {"a.jpg": b"a", "a.txt": b"Old.", "a.json": b'{"owner": "own"}', "t.jsonl": jsonl(row)}
    [sample] = joined(put(files), workspace, {"path": "t.jsonl", "caption_column": column}).values()
    assert sample["caption"] == caption
    assert json.loads(sample["metadata"]) == {"owner": "own", "score": 1} | other


@pytest.mark.parametrize(
    ("table", "settings", "message"),
    [
        (jsonl({"file_name": "b.jpg"}), {}, "'b.jpg', is the path of a sample, such as 'a.jpg'"),
        (jsonl({"file_name": "a"}), {}, "set `by: stem`$"),
        (jsonl({"file_name": "a.jpg"}) + b"\n{oops", {"subset": True}, "row 2 is damaged"),
        (jsonl({"file_name": "a.jpg"}) + b'\n{"file_name": "b', {}, "row 2 is damaged"),
        (jsonl(*[{"file_name": "a.jpg"}] * 2), {}, "row 1 and t.jsonl row 2 .*several_captions"),
        (jsonl(*[{"file_name": "a.jpg"}] * 2), {"several_captions": True}, "have it: remove one$"),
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
    assert re.search(r" 5 of 6 .* \.\./subset\.npy", output)
    assert select(TEXTS) == [f"Pattern number {n}." for n in (1, 2, 3, 4)]
    assert select("SELECT count(*) FROM results WHERE status = 'failed'") == [0]
    # The sample outside of the subset is an ordinary row with all fields, but was never read.
    alt_texts = select("SELECT metadata->>'alt_text' FROM samples")
    assert alt_texts == [f"Buy item {n}" for n in range(6)]
    left_out = "SELECT status, caption, width FROM results WHERE reason = 'not_in_subset'"
    assert select(left_out) == [("rejected", "Pattern number 5.", None)]
    assert "failed" not in output
    assert "subset.npy" not in command("curate", recipe)

    command("forget", recipe, "--where", "caption = 'Pattern number 2.'")
    command("curate", recipe)
    assert select(TEXTS) == [f"Pattern number {n}." for n in (1, 3, 4)]
    storage = Storage("workspace")
    tables = [path for path, _, _ in storage.find("") if path.endswith(PARQUET_SUFFIXES)]
    assert any(path.startswith("unjoined/pool/") for path in tables)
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
    monkeypatch.setattr("nextscale.pipelines.sources.file_groups.MIN_PART_ROWS", 0)
    for names in ("bcd", "ae"):  # A new workspace would group these files differently.
        for name in names:
            save_image(f"photos/{name}.png", ord(name), caption="A pattern of colours.")
        command("curate", save_recipe("photos", source=source))

    save_rows("photos/t.jsonl", [{"file_name": "c.png", "licence": "CC0"}])
    scores = sorted(map(Path.read_bytes, Path("workspace/scores").rglob("*.pq")))
    command("curate", save_recipe("photos", source=source | {"annotations": [{"path": "t.jsonl"}]}))
    assert select("SELECT key FROM results WHERE metadata->>'licence' = 'CC0'") == ["c.png"]
    assert {*map(Path.read_bytes, Path("workspace/scores").rglob("*.pq"))} == set(scores)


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


def test_nulls_are_no_values_and_a_different_value_is_reported(put, workspace, caplog):
    rows = [{"file_name": "a.jpg", "x": 1, "y": 1, "same": 3}, {"file_name": None, "x": 5}]
    own = b'{"x": null, "y": 2, "z": null, "same": 3}'
    root = put({"t.parquet": parquet(*rows), "a.jpg": b"a", "a.json": own, "b.jpg": b"b"})
    samples = joined(root, workspace, {"path": "t.parquet"})
    assert json.loads(samples["a.jpg"]["metadata"]) == {"x": 1, "y": 2, "z": None, "same": 3}
    assert samples["b.jpg"]["error"] is None
    assert "1 samples keep the `y` that they have" in caplog.text
    assert "`same`" not in caplog.text


def test_a_joined_caption_replaces_a_garbled_one(put, workspace):
    files = {f"{name}.jpg": b"image" for name in "ab"}
    files |= {f"{name}.txt": "A caf\ufffd.".encode() for name in "ab"}
    root = put(files | {"t.jsonl": jsonl({"file_name": "a.jpg", "caption": "A café."})})
    samples = joined(root, workspace, {"path": "t.jsonl"})
    assert (samples["a.jpg"]["caption"], samples["a.jpg"]["error"]) == ("A café.", None)
    assert samples["b.jpg"]["error"]["type"] == "bad_text"


@pytest.fixture
def three_photos(tmp_path, monkeypatch):
    """Write the images a, b and c with captions, and work in their parent folder."""
    monkeypatch.chdir(tmp_path)
    for name in "abc":
        save_image(f"photos/{name}.png", ord(name), caption=f"The pattern {name}.")


def save_joined(*annotations, **sections):
    return save_recipe("photos", source={"annotations": annotations}, **sections)


SIMILARITY = "(metadata->>'similarity')::FLOAT"


@pytest.mark.usefixtures("three_photos")
@pytest.mark.parametrize(
    "sections",
    [
        {"captions": {"keep_given_if": f"{SIMILARITY} > 0.1"}},
        {"decide": {"rules": [{"name": "best", "top": 1.0, "by": SIMILARITY}]}},
        {"decide": {"rules": [{"name": "junk", "keep": "caption NOT LIKE 'Click%'"}]}},
        {
            "duplicates": {},
            "decide": {
                "rules": [{"name": "r", "keep": f"{SIMILARITY} > 0.1 AND NOT exact_duplicate"}]
            },
        },
    ],
    ids=["keep_given_if", "top", "keep", "duplicates"],
)
def test_each_of_several_captions_is_judged_with_the_fields_of_its_own_row(sections):
    rows = [
        {"file_name": "a.png", "new": "<image>"},
        {"file_name": "a.png", "new": "A garbled patt\ufffdrn."},
        {"file_name": "a.png", "new": "A bright pattern.", "similarity": 0.3},
        {"file_name": "a.png", "new": "Click here to read more", "similarity": 0.01},
        {"file_name": "a.png", "new": "Click here, without a score"},
        {"file_name": "a.png", "new": "Many bright colours.", "similarity": 0.3, "weight": 3},
    ]
    save_rows("t.jsonl", rows)
    entry = {"path": "../t.jsonl", "caption_column": "new", "several_captions": True}
    recipe = save_joined(entry | {"subset": True}, **sections)
    command("curate", recipe)
    choices = "SELECT unnest(segments[1].choices, recursive := true) FROM documents"
    assert select(choices) == [("A bright pattern.", 0.25), ("Many bright colours.", 0.75)]

    # A takedown finds a sample by a text that no document has, and by the fields of that row.
    command("forget", recipe, "--where", f"caption LIKE '%more' AND {SIMILARITY} < 0.1", "--verify")
    assert select(TEXTS) == []


@pytest.mark.usefixtures("three_photos")
def test_a_takedown_searches_every_text_that_the_view_lists():
    for table in ("first", "second", "unused"):
        save_rows(f"{table}.jsonl", [{"file_name": "a.png", "caption": f"The {table} text."}])
    entries = [
        {"path": f"../{name}.jsonl", "caption_column": "caption"} for name in ("first", "second")
    ]
    recipe = save_joined(*entries, {"path": "../unused.jsonl"})
    command("curate", recipe)
    texts = select(
        "SELECT text, origin FROM texts JOIN samples USING (sample_id) WHERE key = 'a.png'"
    )
    joined_texts = [(f"The {table} text.", "joined") for table in ("first", "second", "unused")]
    assert texts == sorted([("The pattern a.", "given"), *joined_texts])
    assert select(TEXTS) == ["The pattern b.", "The pattern c.", "The second text."]

    for text, _ in texts:
        removal = select_samples(Storage("workspace"), f"caption = '{text}'", [], with_copies=False)
        assert removal.files == {"photos/a.png"}, text


@pytest.mark.usefixtures("three_photos")
def test_a_forgotten_caption_does_not_move_to_a_namesake():
    save_image("photos/garden/a.png", 0, caption="A garden.")
    save_rows("t.jsonl", [{"file_name": "a.png", "new": "The owner of house 12."}])
    recipe = save_joined({"path": "../t.jsonl", "caption_column": "new"})
    command("curate", recipe)
    command("forget", recipe, "--where", "caption LIKE '%house 12%'", "--verify")
    assert re.search(r" 0 of 4 .*t\.jsonl", command("curate", recipe))
    assert select(TEXTS) == ["A garden.", "The pattern b.", "The pattern c."]


@pytest.mark.usefixtures("three_photos")
def test_a_takedown_warns_that_a_sample_outside_of_a_subset_was_never_read():
    save_rows("t.jsonl", [{"file_name": "a.png"}])
    recipe = save_joined({"path": "../t.jsonl", "subset": True})
    command("curate", recipe)
    assert "warning" in command("forget", recipe, "--where", "key = 'b.png'", "--with-copies")


@pytest.mark.usefixtures("three_photos")
def test_named_fields_are_checked_with_the_joined_ones():
    save_rows("t.jsonl", [{"file_name": "a.png", "faces": [[0.1, 0.1, 0.9, 0.9]]}])
    recipe = save_joined({"path": "../t.jsonl"})
    output = command("curate", recipe, "documents.blur_boxes=face", status=2)
    assert "no `metadata.face`: choose one of faces" in output
    command("curate", recipe, "documents.blur_boxes=faces")


def test_adding_and_removing_a_join_reads_no_file_again_and_moves_no_id(tmp_path, monkeypatch):
    """The ids of rows with one image depend on the order in which runs have seen them."""
    monkeypatch.chdir(tmp_path)
    save_image("crawl/0.png", 0)
    save_rows("t.jsonl", [{"file_name": "0.png", "licence": "CC0"}])
    rows = []
    ids = set()
    for number, joins in enumerate(([], [], [{"path": "../t.jsonl"}], [])):
        recipe = save_recipe("crawl", "jsonl", {"annotations": joins}, scores=[])
        if number:
            with patch.object(index, "index_files", side_effect=AssertionError("read again")):
                command("curate", recipe)
        rows.insert(0, {"image": "0.png", "caption": f"The caption {number}."})
        save_rows("crawl/0.jsonl", rows)
        command("curate", recipe)
        earlier, ids = ids, set(select("SELECT sample_id, caption FROM samples"))
        assert earlier < ids


@pytest.mark.parametrize("shots", [None, {"min_clip_s": 0.5}], ids=["whole videos", "shots"])
def test_a_table_of_licences_computes_no_video_again(tmp_path, monkeypatch, shots):
    monkeypatch.chdir(tmp_path)
    Path("clips").mkdir()
    Path("clips/0.mp4").write_bytes(create_video(2))
    Path("clips/0.txt").write_text("A pattern of grey cells.")
    save_rows("t.jsonl", [{"file_name": "0.mp4", "licence": "CC0"}])
    motion = {"use": "motion", "flow": {"method": "dis"}}
    sections = {"media": "video", "scores": [{"name": "motion", "operators": [motion]}]}
    sections["clips"] = {"shots": shots}
    sections["frames"] = {"min_frames": 1, "flow": {"method": "dis"}}
    command("curate", save_recipe("clips", **sections))
    started_s = time.time()
    source = {"annotations": [{"path": "../t.jsonl"}]}
    command("curate", save_recipe("clips", source=source, **sections))

    assert select("SELECT metadata->>'licence' FROM results WHERE status = 'kept'") == ["CC0"]
    computed = f'SELECT "table" FROM runs WHERE started_unix_s > {started_s} AND rows_computed > 0'
    assert set(select(computed)) <= {"samples/clips", "captions/clips"}


@pytest.mark.parametrize(
    "row", [{"name": "b.jpg", "new": "B."}, {"file_name": "b.jpg", "old": "B."}]
)
def test_each_table_of_a_folder_needs_the_named_columns(put, workspace, row):
    tables = {"t/0.jsonl": jsonl({"file_name": "a.jpg", "new": "A."}), "t/1.jsonl": jsonl(row)}
    root = put(tables | {"a.jpg": b"a", "b.jpg": b"b"})
    with pytest.raises(ConfigError, match=r"no row of 1.jsonl has a `(file_name|new)`"):
        joined(root, workspace, {"path": "t", "caption_column": "new"})


@pytest.mark.parametrize(("media", "value"), [("text", "A caf\ufffd."), ("image", True)])
def test_a_column_that_is_no_caption_is_metadata(put, workspace, media, value):
    sample = {"uid": 1} | ({"text": "A text."} if media == "text" else {"image": "a.jpg"})
    root = put({"s.jsonl": jsonl(sample), "t.parquet": parquet({"uid": 1, "prompt": value})})
    samples = joined(root, workspace, {"path": "t.parquet"} | BY_UID, kind="jsonl", media=media)
    [row] = samples.values()
    assert (row["error"], json.loads(row["metadata"])["prompt"]) == (None, value)


def test_the_turns_of_one_record_share_its_fields_but_no_instruction(put, workspace):
    record = {"uid": 1, "images": ["0.jpg", "1.jpg", "2.jpg"], "edits": ["Add.", "Remove."]}
    tables = {"a.csv": b"uid,licence\n1,CC0", "b.csv": b"uid,caption\n1,Add a hat."}
    root = put(tables | {"edits.jsonl": jsonl(record)})
    columns = PairColumns(images=("images",), instruction="edits.{previous}")
    settings = {"kind": "jsonl", "media": "pair", "columns": columns}
    turns = joined(root, workspace, {"path": "a.csv"} | BY_UID, **settings).values()
    assert [json.loads(turn["metadata"])["licence"] for turn in turns] == ["CC0"] * 2
    with pytest.raises(ConfigError, match="is not unique"):
        joined(root, workspace, {"path": "b.csv"} | BY_UID, **settings)


@pytest.mark.usefixtures("three_photos")
def test_rules_and_templates_see_the_own_fields_and_those_of_a_captions_row():
    Path("photos/a.json").write_text('{"licence": "CC0"}')
    rows = [{"new": f"A pattern that {who} saw.", "who": who} for who in ("Ann", "Bob")]
    save_rows("t.jsonl", [{"file_name": "a.png", "licence": None} | row for row in rows])
    recipe = save_joined(
        {"path": "../t.jsonl", "caption_column": "new", "several_captions": True},
        decide={"rules": [{"name": "free", "keep": "metadata->>'licence' = 'CC0'"}]},
        documents={"level": 64, "text": ["{text} By {metadata.who}."]},
    )
    command("curate", recipe)
    texts = select("SELECT unnest(segments[1].choices).text FROM documents")
    assert texts == [f"A pattern that {who} saw. By {who}." for who in ("Ann", "Bob")]


@pytest.mark.usefixtures("three_photos")
def test_a_takedown_finds_the_texts_that_a_refused_join_has_left_in_the_index():
    row = {"file_name": "c.png", "licence": "CC0"}
    save_rows("t.jsonl", [row])
    recipe = save_joined({"path": "../t.jsonl"})
    command("curate", recipe)
    Path("photos/a.txt").write_text("Secret, edited.")
    save_image("photos/d.png", 0, caption="Secret, added.")
    save_rows("t.jsonl", [row, row])
    command("curate", recipe, status=2)

    command("forget", recipe, "--where", "caption LIKE 'Secret%'", "--yes", "--verify")
    save_rows("t.jsonl", [row])
    command("curate", recipe)
    assert select(TEXTS) == ["The pattern b.", "The pattern c."]


def test_videos_with_shots_follow_a_subset_and_are_forgotten_by_joined_fields(
    tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    Path("clips").mkdir()
    for number in range(3):
        Path(f"clips/{number}.mp4").write_bytes(create_video(2 * number + 2))
    licences = {"0.mp4": "CC0", "1.mp4": "private"}
    save_rows("t.jsonl", [{"file_name": name, "licence": licences[name]} for name in licences])
    sections = {"media": "video", "scores": [], "clips": {"shots": {"min_clip_s": 0.5}}}
    sections["frames"] = {"min_frames": 1, "flow": {"method": "dis"}}
    source = {"annotations": [{"path": "../t.jsonl", "subset": True}]}
    output = command("curate", save_recipe("clips", source=source, **sections))
    assert "failed" not in output
    assert select("SELECT key FROM results WHERE reason = 'not_in_subset'") == ["2.mp4"]

    where = "metadata->>'licence' IS DISTINCT FROM 'CC0'"
    removal = select_samples(Storage("workspace"), where, [], with_copies=True)
    assert removal.files == {"clips/1.mp4", "clips/2.mp4"}
