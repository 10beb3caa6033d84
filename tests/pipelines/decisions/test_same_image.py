"""Takedowns, drops, splits and exclusions hold for an image, whichever file or recipe has it."""

import hashlib
import json
from itertools import product
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from PIL import Image

import nextscale
from nextscale.infra.sql.queries import connect_in_memory
from nextscale.infra.store.storage import Storage
from nextscale.operators.image.perceptual_hash import THUMBNAIL_BYTES
from nextscale.pipelines.decisions.copies import find_copies
from nextscale.pipelines.decisions.hashed_images import IMAGES, register_images
from tests.pipelines.projects import (
    COPY_RULE,
    command,
    conversation,
    save_image,
    save_recipe,
    save_rows,
    select,
)

MOSAIC = {"tokenizer": "nextscale.examples.own_tokenizer:Mosaic", "tokenize": {}}
SECTIONS = {
    "deduplicated": {"duplicates": {}, "decide": {"rules": [COPY_RULE]}},
    "hashed": {},
    "without hashes": {"scores": [{"name": "sharpness", "operators": ["clarity"]}]},
}
KEPT = "SELECT key FROM results WHERE status = 'kept'"

pytestmark = pytest.mark.usefixtures("without_summaries")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(params=SECTIONS)
def sections(request):
    return SECTIONS[request.param]


def save_images(folder, numbers, suffix="png", side=96):
    for number in numbers:
        save_image(f"{folder}/{number}.{suffix}", number, side, f"Colours {number}", quality=75)


def save_recoloured(source, target):
    """Write another image with the perceptual hash of a file, like a product in another colour."""
    luma, blue, red = Image.open(source).convert("YCbCr").split()
    Image.merge("YCbCr", [luma, red, blue]).convert("RGB").save(target)
    Path(target).with_suffix(".txt").write_text("Other colours")


def packed_numbers(name):
    ids = {
        record.doc_id
        for pack in nextscale.open_packs(f"workspace/packs/{name}")
        for record in pack.records
    }
    rows = select("SELECT doc_id, key FROM documents, samples WHERE sample_id IN sample_ids")
    return {int(Path(key).stem) for doc_id, key in rows if doc_id in ids}


def save_mixture(name, recipes, **settings):
    components = [{"name": Path(file).stem, "recipe": file, "share": 1} for file in recipes]
    tree = {"kind": "mixture", "name": name, "workspace": "workspace", "components": components}
    Path(f"{name}.yaml").write_text(json.dumps(tree | settings))
    return f"{name}.yaml"


def test_the_search_finds_the_pairs_that_comparing_all_with_all_finds():
    random = np.random.default_rng(0)
    originals = random.integers(0, 2**64, 3000, np.uint64)
    flips = (random.choice(64, random.integers(9), replace=False) for _ in originals)
    copies = originals ^ np.array([sum(1 << int(bit) for bit in bits) for bits in flips], np.uint64)
    signature = random.bytes(THUMBNAIL_BYTES)

    def register(con, name, hashes):
        ids = [f"{name}{number}" for number in range(len(hashes))]
        columns = {"image": ids, "phash": hashes, "signature": [signature] * len(hashes)}
        rows = pa.table(dict.fromkeys(IMAGES.names, pa.nulls(len(ids))) | columns)
        return register_images(con, name, rows)

    with connect_in_memory() as con:
        sides = (register(con, "a", originals), register(con, "b", copies))
        matches = find_copies(con, Storage("workspace"), *sides).to_pydict()
    expected = np.argwhere(np.bitwise_count(originals[:, None] ^ copies) <= 6)
    assert 2000 < len(expected) < 2700
    pairs = zip(matches["original"], matches["image"], strict=True)
    assert sorted(pairs) == sorted((f"a{first}", f"b{second}") for first, second in expected)
    assert set(matches["verdict"]) == {"uncertain_copy"}  # No file can be read.


@pytest.mark.promise
def test_a_takedown_removes_present_copies_and_keeps_later_ones_out(sections):
    save_images("pool", range(3))
    save_images("pool/small", [1], "jpg", 64)
    save_recoloured("pool/1.png", "pool/other.png")
    recipe = save_recipe("pool", **sections)
    command("curate", recipe)
    request = ("forget", recipe, "--where", "key = '1.png'", "--verify")
    assert "pool/small/1.jpg" in command(*request, status=2)
    command(*request, "--with-copies")

    save_images("pool/later", [1, 3], "jpg", 128)
    Path("pool/other.png").touch()  # It is read again, and its hash is on the list.
    command("curate", recipe)
    assert select(KEPT) == ["0.png", "2.png", "later/3.jpg", "other.png"]
    assert select("SELECT reason FROM results WHERE key = 'later/1.jpg'") == ["uncertain_copy"]
    assert "later/1.jpg" not in select("SELECT key FROM results WHERE width IS NOT NULL")


def test_a_takedown_keeps_an_image_out_of_conversations_unless_its_copies_may_stay():
    save_images("pool", range(3))
    recipe = save_recipe("pool")
    command("curate", recipe)
    command("forget", recipe, "--where", "key = '0.png'")
    command("forget", recipe, "--where", "key = '1.png'", "--keep-copies")
    lists = [json.loads(path.read_text()) for path in Path("workspace/forgotten").iterdir()]
    assert sorted(len(content["images"]) for content in lists) == [0, 1]

    save_images("chats", range(3), "jpg")
    save_rows("chats/rows.jsonl", [conversation([f"{n}.jpg"], f"Image {n}.") for n in range(3)])
    command("curate", save_recipe("chats", "jsonl", media="conversation"))
    statuses = "SELECT table_row, coalesce(reason, status) FROM results WHERE dataset = 'chats'"
    assert [status for _, status in select(statuses)] == ["uncertain_copy", "kept", "kept"]


def test_the_takedown_of_a_plain_image_keeps_no_other_one_out():
    def save_plain(name, colour):
        Image.new("RGB", (64, 64), colour).save(f"pool/{name}.png")
        Path(f"pool/{name}.txt").write_text("A plain colour")

    save_images("pool", [0])
    save_plain("red", "red")
    recipe = save_recipe("pool")
    command("curate", recipe)
    command("forget", recipe, "--where", "key = 'red.png'")
    save_plain("blue", "blue")
    command("curate", recipe)
    assert select(KEPT) == ["0.png", "blue.png"]


@pytest.mark.promise
def test_a_drop_reaches_copies_and_follows_a_rename_until_it_is_undone(sections):
    save_images("pool", range(3))
    save_images("pool/small", [1], "jpg", 64)
    save_recoloured("pool/1.png", "pool/other.png")
    others = ["0.png", "2.png", "other.png"]
    recipe = save_recipe("pool", overrides="overrides.csv", **sections)
    Path("overrides.csv").write_text("1.png,drop\n")
    command("curate", recipe)
    assert select(KEPT) == others

    for suffix in ("png", "txt"):
        Path(f"pool/1.{suffix}").rename(f"pool/renamed.{suffix}")
    assert "matches no sample" not in command("curate", recipe)
    command("workspace", "gc", recipe, "--days", "0")
    Path("pool/renamed.png").unlink()
    save_images("pool/later", [1], "webp", 80)
    command("curate", recipe)
    assert select(KEPT) == others
    # The first verdict is stored, and the later file has no original to be compared with.
    last_reasons = "SELECT key, failed_rules[-1] FROM results WHERE key LIKE '%/1.%'"
    assert select(last_reasons) == [("later/1.webp", "uncertain_copy"), ("small/1.jpg", "override")]

    Path("overrides.csv").write_text("1.png,drop\nsmall/1.jpg,keep\n")
    command("curate", recipe)
    assert select(KEPT) == [*others, "small/1.jpg"]
    Path("overrides.csv").write_text("")
    command("curate", recipe)
    assert "later/1.webp" in select(KEPT)


def test_a_takedown_under_a_new_name_removes_what_a_drop_remembers():
    save_images("pool", range(2))
    recipe = save_recipe("pool", overrides="overrides.csv")
    Path("overrides.csv").write_text("1.png,drop\n")
    command("curate", recipe)
    Path("pool/1.png").rename("pool/renamed.png")
    command("curate", recipe)
    command("workspace", "gc", recipe, "--days", "0")
    command("forget", recipe, "--where", "key = 'renamed.png'", "--verify", "--yes")
    assert select("SELECT count(*) FROM dropped") == [0]
    command("curate", recipe)
    assert select(KEPT) == ["0.png"]


def test_a_drop_of_a_text_reaches_equal_texts():
    save_rows("notes/0.jsonl", [{"id": str(n), "text": f"Note {n % 2}"} for n in range(4)])
    source = {"key_column": "id"}
    Path("overrides.csv").write_text("1,drop\n")
    command(
        "curate", save_recipe("notes", "jsonl", source, media="text", overrides="overrides.csv")
    )
    assert select(KEPT) == ["0", "2"]


@pytest.mark.promise
def test_a_mixture_trains_on_no_copy_of_a_validation_image(sections):
    save_images("first", range(16))
    save_images("second", range(16), "jpg", 80)
    recipes = [
        save_recipe("first", hold_out=0.3, **MOSAIC, **sections),
        save_recipe("second", **MOSAIC, **sections),
    ]
    command("pack", save_mixture("mix", recipes))
    validation = packed_numbers("mix-validation")
    assert validation
    assert packed_numbers("mix") == set(range(16)) - validation

    command("curate", "second.yaml")  # Neither run undoes what the other one needs.
    assert "outdated" not in command("status", "mix.yaml")


def test_a_later_copy_joins_the_split_of_its_image_without_a_search_for_duplicates():
    save_images("pool", range(12))
    recipe = save_recipe("pool", hold_out=0.4, pack={}, **MOSAIC)
    command("pack", recipe)
    validation = packed_numbers("pool-64-validation")
    for folder, side in product("ab", (70, 80)):
        save_images(f"pool/{folder}{side}", range(12), "jpg", side)
    command("pack", recipe)
    assert packed_numbers("pool-64-validation") == validation
    assert packed_numbers("pool-64") == set(range(12)) - validation


def test_a_copy_of_a_rejected_validation_image_is_not_trained_on():
    """The split asks for the hashes of the samples that a rule rejects before their scoring."""
    save_images("pool/old", range(12))
    recipe = save_recipe("pool", hold_out=0.4, pack={}, max_lost=1, **MOSAIC)
    command("pack", recipe)
    validation = packed_numbers("pool-64-validation")
    save_images("pool/new", range(12), "jpg", 80)
    rule = {"name": "old", "keep": "key LIKE 'new/%'"}
    command("pack", recipe, f"decide.rules={json.dumps([rule])}", "pack.outdated=remove")
    assert packed_numbers("pool-64") == set(range(12)) - validation

    # Without an earlier run, only the split has a reason to hash the rejected samples.
    command("curate", recipe, f"decide.rules={json.dumps([rule])}", "workspace=fresh")
    assert select("SELECT count(phash) FROM results WHERE reason = 'old'", "fresh") == [12]


@pytest.mark.parametrize("suffix", ["png", "jpg"], ids=["equal files", "copies"])
def test_exclude_leaves_out_the_images_that_another_dataset_has_used(suffix):
    save_images("first", range(4))
    save_images("second", range(2, 7), suffix)
    command("pack", save_recipe("first", pack={}, **MOSAIC))
    second = save_recipe("second", **MOSAIC, **SECTIONS["without hashes"])
    command("pack", save_mixture("later", [second], exclude=[{"packs": "first-64"}]))
    assert packed_numbers("later") == {4, 5, 6}


def test_drops_and_mixtures_hash_the_images_of_a_recipe_without_scores():
    save_images("first", range(4))
    save_images("second", range(2))
    save_images("second/small", [1], "jpg", 64)
    Path("overrides.csv").write_text("1.png,drop\n")
    second = save_recipe("second", scores=[], overrides="overrides.csv", **MOSAIC)
    command("curate", second)
    assert select(KEPT) == ["0.png"]
    assert "outdated" not in command("status", second)
    mixture = save_mixture("mix", [save_recipe("first", hold_out=0.4, **MOSAIC), second])
    save_images("second/more", range(4), "jpg", 80)
    command("pack", mixture)
    assert packed_numbers("mix-validation")
    assert packed_numbers("mix").isdisjoint(packed_numbers("mix-validation"))


def test_a_dropped_file_that_is_replaced_keeps_both_images_out():
    save_images("pool", range(2))
    recipe = save_recipe("pool", overrides="overrides.csv")
    Path("overrides.csv").write_text("1.png,drop\n")
    command("curate", recipe)
    save_image("pool/1.png", 5)
    save_images("pool/later", [1, 5, 6], "jpg")
    command("curate", recipe)
    assert select(KEPT) == ["0.png", "later/6.jpg"]


def test_images_keep_their_split_when_their_files_are_encoded_again():
    save_images("pool", range(12))
    recipe = save_recipe("pool", hold_out=0.4, pack={"outdated": "remove"}, **MOSAIC)
    command("pack", recipe)
    validation = packed_numbers("pool-64-validation")
    save_images("pool", range(12), side=90)
    command("pack", recipe)
    assert packed_numbers("pool-64-validation") == validation
    assert packed_numbers("pool-64") == set(range(12)) - validation


def test_no_dataset_of_a_source_gets_a_listed_image_back():
    save_images("pool", range(3))
    Path("md5.txt").write_text("0" * 32)
    recipe = save_recipe("pool", blocklist={"md5": "md5.txt"}, pack={}, **MOSAIC)
    other = ("dataset=other", "blocklist=null")
    command("pack", recipe)
    command("pack", recipe, *other)
    command("export", recipe, *other, "--format", "folder", "--output", "export")
    Path("md5.txt").write_text(hashlib.md5(Path("pool/1.png").read_bytes()).hexdigest())
    command("curate", recipe, status=2)
    assert "forget" in command("pack", recipe, *other, status=2)
    options = ("--format", "folder", "--output", "export")
    assert "forget" in command("export", recipe, *other, *options, status=2)
    assert packed_numbers("other-64") == {0, 2}
    assert not Path("export/train/1.png").exists()

    Path("md5.txt").write_text("0" * 32)  # The entry was a mistake.
    command("pack", recipe)
    command("pack", recipe, *other)
    assert packed_numbers("other-64") == packed_numbers("pool-64") == {0, 1, 2}
