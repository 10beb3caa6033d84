"""A removal reaches every copy in any kind of document and version, and no other image."""

import hashlib
import json
import shutil
from pathlib import Path

import pyarrow.parquet as pq
import pytest

import nextscale
from nextscale.infra.tables.image_logs import register_logs
from nextscale.pipelines.decisions import copies
from tests.lookalikes import draw_invoice, draw_meme, draw_pattern, draw_product, save
from tests.pipelines.projects import (
    command,
    conversation,
    exported_texts,
    save_recipe,
    save_rows,
    select,
)
from tests.tiers import nightly_except

PACKED = {"tokenizer": "nextscale.examples.own_tokenizer:Mosaic", "tokenize": {}, "max_lost": 1}
PACKED |= {"pack": {"outdated": "remove"}}
FIRST = ("--where", "key = '0.png'")

pytestmark = pytest.mark.usefixtures("without_summaries")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save_all(folder, draw, numbers, suffix="png", **options):
    for number in numbers:
        save(f"{folder}/{number}.{suffix}", draw(number), **options)


def save_chats(numbers, **sections):
    """Write a recipe with a conversation about a smaller JPEG of each pattern."""
    for number in numbers:
        save(f"chats/{number}.jpg", draw_pattern(number), scale=0.8, quality=90)
    rows = [conversation([f"{n}.jpg"], f"Image {n}.") | {"id": f"{n}.chat"} for n in numbers]
    save_rows("chats/rows.jsonl", rows)
    source = {"key_column": "id"}
    return save_recipe("chats", "jsonl", source, media="conversation", **PACKED, **sections)


def save_mixture(recipes, **settings):
    components = [{"name": Path(file).stem, "recipe": file, "share": 1} for file in recipes]
    tree = {"kind": "mixture", "name": "mix", "workspace": "workspace", "components": components}
    Path("mix.yaml").write_text(json.dumps(tree | settings))
    return "mix.yaml"


def read_reasons():
    """Return the reason of each sample that is not kept, except for tombstones."""
    condition = "status <> 'kept' AND NOT starts_with(key, 'forgotten:')"
    return dict(select(f"SELECT key, reason FROM results WHERE {condition}"))


def list_packed(name):
    packs = nextscale.open_packs(f"workspace/packs/{name}")
    return {record.doc_id for pack in packs for record in pack.records}


def find_documents(condition):
    return set(select(f"SELECT doc_id FROM results WHERE doc_id IS NOT NULL AND {condition}"))


def packed_numbers(name):
    ids = list_packed(name)
    rows = select("SELECT doc_id, key FROM documents, samples WHERE sample_id IN sample_ids")
    return {int(Path(key).stem) for doc_id, key in rows if doc_id in ids}


def test_later_lookalikes_of_a_removed_image_are_held_until_a_person_keeps_them():
    save_all("pool", draw_meme, [0])
    save("pool/red.png", draw_product(0))
    recipe = save_recipe("pool", overrides="overrides.csv", max_lost=1)
    Path("overrides.csv").touch()
    save("pool/other.png", draw_pattern(1))
    command("curate", recipe)
    output = command("forget", recipe, "--where", "key IN ('0.png', 'red.png')")

    save_all("pool/later", draw_meme, range(3), "jpg", scale=0.8)
    save("pool/later/blue.jpg", draw_product(1))
    command("curate", recipe)
    assert read_reasons() == {f"later/{number}.jpg": "uncertain_copy" for number in range(3)}
    [takedown] = Path("workspace/forgotten").iterdir()
    assert takedown.name in output
    assert takedown.name in command("explain", recipe, "later/1.jpg")

    Path("overrides.csv").write_text("later/1.jpg,keep\nlater/2.jpg,keep\n")
    command("curate", recipe)
    assert read_reasons() == {"later/0.jpg": "uncertain_copy"}

    save("pool/later/1.jpg", draw_meme(0), scale=0.7)  # A copy takes the name of a kept file.
    command("curate", recipe)
    assert set(read_reasons()) == {"later/0.jpg", "later/1.jpg"}
    Path("pool/later/1.jpg").rename("pool/later/moved.jpg")
    command("curate", recipe)
    assert set(read_reasons()) == {"later/0.jpg", "later/moved.jpg"}


def test_only_a_keep_after_a_takedown_admits_what_it_holds():
    save_all("pool", draw_pattern, range(2))
    save("pool/bright.png", draw_pattern(0).point(lambda level: level + 15))
    recipe = save_recipe("pool", overrides="overrides.csv", max_lost=1)

    def curate(overrides):
        Path("overrides.csv").write_text(overrides)
        command("curate", recipe)
        return read_reasons()

    correction = "bright.png,keep,A better caption.\n"
    assert curate(correction) == {}
    assert "a takedown would stop" in command("forget", recipe, *FIRST, "--dry-run")
    assert "rejects `bright.png` of" in command("forget", recipe, *FIRST, "--with-copies")
    assert curate(correction) == {"bright.png": "uncertain_copy"}
    assert "remove the override" in command("curate", recipe)
    assert curate("") == {"bright.png": "uncertain_copy"}
    assert curate(correction) == {}


def test_reports_describe_what_a_drop_holds():
    save_all("pool", draw_pattern, range(2))
    save("pool/bright.png", draw_pattern(0).point(lambda level: level + 15))
    Path("overrides.csv").write_text("0.png,drop\n")
    recipe = save_recipe("pool", overrides="overrides.csv")
    command("curate", recipe)
    assert "may show a dropped image" in command("explain", recipe, "bright.png")
    assert "have changed" not in command("stats", recipe)


@pytest.mark.parametrize(("draw", "is_deleted"), [(draw_meme, True), (draw_invoice, False)])
def test_a_takedown_keeps_lookalikes_also_when_their_files_are_recompressed(draw, is_deleted):
    save_all("pool", draw, range(4), compress_level=1)
    recipe = save_recipe("pool", max_lost=1)
    command("curate", recipe)
    if is_deleted:
        Path("pool/0.png").unlink()
    command("forget", recipe, *FIRST, "--with-copies", "--verify")

    save("pool/1.png", draw(1), compress_level=9)
    save("pool/2.png", draw(2), format="JPEG", quality=80)
    save("pool/3.png", draw(0), format="JPEG", quality=80)  # This is the removed image now.
    command("curate", recipe)
    assert read_reasons() == {"3.png": "uncertain_copy"}


def test_a_takedown_holds_an_uncertain_copy_and_does_not_delete_it():
    save_all("pool", draw_pattern, range(3))
    save("pool/9.png", draw_pattern(0).point(lambda level: level + 15))
    Path("overrides.csv").touch()
    recipe = save_recipe("pool", overrides="overrides.csv", **PACKED)
    command("pack", recipe, "--tag", "v1")
    assert "pool/9.png" in command("forget", recipe, *FIRST, status=2)
    assert "rejects `9.png` of source `pool`" in command(
        "forget", recipe, *FIRST, "--with-copies", "--verify"
    )
    assert packed_numbers("pool-64") == {1, 2}
    command("export", f"{recipe}@v1", "--format", "folder", "--output", "export")
    assert exported_texts() == ["The image 1", "The image 2"]

    command("pack", recipe)
    assert read_reasons() == {"9.png": "uncertain_copy"}
    Path("overrides.csv").write_text("9.png,keep\n")
    command("pack", recipe)
    assert packed_numbers("pool-64") == {1, 2, 9}


def test_held_samples_count_as_lost():
    save_all("pool", draw_meme, [0])
    save_all("pool", draw_pattern, range(1, 21))
    recipe = save_recipe("pool", **PACKED | {"max_lost": 0.25})
    command("pack", recipe)
    command("forget", recipe, *FIRST)
    save_all("pool", draw_meme, range(1, 16), scale=0.5)
    output = command("pack", recipe, status=2)
    assert "uncertain_copy" in output
    assert "max_lost" in output


def test_a_drop_spares_other_invoices_also_when_its_file_is_gone():
    save_all("pool", draw_invoice, range(3))
    save("pool/copy.jpg", draw_invoice(0), scale=0.8)
    Path("overrides.csv").write_text("0.png,drop\n")
    recipe = save_recipe("pool", overrides="overrides.csv", max_lost=1)
    command("curate", recipe)
    assert read_reasons() == {"0.png": "override", "copy.jpg": "override"}
    [original] = select("SELECT sample_id FROM samples WHERE key = '0.png'")
    assert original in command("explain", recipe, "copy.jpg")

    Path("pool/0.png").unlink()
    save_all("pool", draw_invoice, [3])
    command("curate", recipe)
    command("workspace", "gc", recipe, "--days", "0")
    Path("pool/1.png").touch()
    command("curate", recipe)
    assert read_reasons() == {"copy.jpg": "override", "3.png": "uncertain_copy"}


def test_a_drop_of_an_edit_reaches_the_edits_with_copies_of_all_its_images():
    save_all("edits", draw_pattern, range(3))
    save_all("edits", draw_pattern, range(3), "jpg", scale=0.8, quality=90)
    pairs = {"a": ("0.png", "1.png"), "b": ("0.jpg", "1.jpg"), "c": ("2.jpg", "1.jpg")}
    pairs["d"] = ("1.jpg", "0.jpg")
    rows = [{"id": key, "x": x, "y": y, "instruction": "Edit."} for key, (x, y) in pairs.items()]
    save_rows("edits/rows.jsonl", rows)
    Path("overrides.csv").write_text("a,drop\n")
    source = {"columns": {"images": ["x", "y"]}, "key_column": "id"}
    command(
        "curate", save_recipe("edits", "pairs", source, media="pair", overrides="overrides.csv")
    )
    assert read_reasons() == {"a": "override", "b": "override"}


def test_the_split_names_the_lookalikes_beyond_its_cap(monkeypatch):
    save_all("pool", draw_invoice, range(8))
    Path("overrides.csv").touch()
    recipe = save_recipe("pool", hold_out=0.4, overrides="overrides.csv")
    roles = "SELECT role, count(*), count(resembles) FROM held_out GROUP BY ALL"
    command("curate", recipe)
    [(role, num_validation, _)] = select(roles)
    assert (role, num_validation > 1) == ("validation", True)

    monkeypatch.setitem(copies.find_copies.__kwdefaults__, "max_files", 1)
    shutil.rmtree("workspace")
    command("curate", recipe)
    num_held = 8 - num_validation
    assert select(roles)[0] == ("uncertain_copy", num_held, num_held)
    key, *_ = select("SELECT key FROM held_out JOIN samples USING (sample_id) WHERE resembles > ''")
    Path("overrides.csv").write_text(f"{key},keep\n")
    command("curate", recipe)
    assert select(roles)[0][1] == num_held - 1


def test_gc_does_not_change_what_exclude_leaves_out():
    save_all("first", draw_meme, range(2))
    save("first/7.png", draw_pattern(7))
    save_all("second", draw_meme, range(1, 4), "jpg")
    first = save_recipe("first", **PACKED)
    command("pack", first)
    for number in range(2):
        Path(f"first/{number}.png").unlink()
    command("curate", first)
    command("workspace", "gc", first, "--days", "0")
    mixture = save_mixture([save_recipe("second", **PACKED)], exclude=[{"packs": "first-64"}])
    assert "second/1.jpg resembles" in command("pack", mixture)
    assert packed_numbers("mix") == {2, 3}


def test_a_takedown_reaches_conversations_about_copies_also_in_a_tag():
    save_all("pool", draw_pattern, range(3))
    photos = save_recipe("pool")
    command("curate", photos)
    chats = save_chats(range(3))
    command("pack", chats, "--tag", "v1")
    remaining = find_documents("key = '2.chat'")
    save("chats/1.jpg", draw_pattern(50, (120, 120)))  # Only the tag still has this copy.
    command("pack", chats)

    command("forget", photos, "--where", "key IN ('0.png', '1.png')", "--with-copies", "--verify")
    assert list_packed("chats-64@v1") == remaining
    command("pack", chats)
    assert packed_numbers("chats-64") == {1, 2}


def test_a_mixture_trains_on_no_conversation_about_a_validation_image():
    save_all("pool", draw_pattern, range(10))
    recipes = [save_recipe("pool", hold_out=0.4, **PACKED), save_chats(range(10))]
    command("pack", save_mixture(recipes))
    validation = packed_numbers("mix-validation")
    assert validation
    assert packed_numbers("mix") == set(range(10)) - validation


def test_a_takedown_reaches_a_tagged_copy_whose_file_was_replaced():
    save_all("pool", draw_pattern, range(2))
    save("pool/5.jpg", draw_pattern(0), scale=0.8)
    recipe = save_recipe("pool", **PACKED)
    command("pack", recipe, "--tag", "v1")
    remaining = find_documents("key = '1.png'")
    save("pool/5.jpg", draw_pattern(5))
    command("pack", recipe)
    command("forget", recipe, *FIRST, "--with-copies", "--verify")
    assert list_packed("pool-64@v1") == remaining
    command("pack", recipe)
    assert packed_numbers("pool-64") == {1, 5}


@pytest.mark.parametrize("change", nightly_except(["deleted", "replaced"], "replaced"))
def test_a_blocklist_reaches_a_tagged_file_that_is_gone(change):
    save_all("pool", draw_pattern, range(3))
    recipe = save_recipe("pool", **PACKED)
    command("pack", recipe, "--tag", "v1")
    remaining = find_documents("key <> '0.png'")
    Path("list.txt").write_text(hashlib.sha256(Path("pool/0.png").read_bytes()).hexdigest())
    Path("pool/0.png").unlink()
    if change == "replaced":
        save("pool/0.png", draw_pattern(7))

    save_recipe("pool", blocklist={"sha256": "list.txt"}, **PACKED)
    assert "forget" in command("pack", recipe, status=2)
    assert list_packed("pool-64@v1") == remaining
    command("forget", recipe, "--where", "blocked IS NOT NULL", "--yes", "--verify")
    command("pack", recipe)
    assert packed_numbers("pool-64") == ({1, 2} if change == "deleted" else {0, 1, 2})


@pytest.mark.parametrize("kind", ["folder", "jsonl"])
def test_a_forgotten_file_that_returns_leaves_no_name_or_caption(kind):
    def curate(names):
        if kind == "jsonl":
            save_rows("pool/rows.jsonl", [{"image": name, "caption": name} for name in names])
        command("curate", save_recipe("pool", kind, max_lost=1))

    save_all("pool", draw_pattern, range(2))
    curate(["0.png", "1.png"])
    command("forget", "pool.yaml", *FIRST)
    Path("pool/0.png").rename("pool/secret.png")
    Path("pool/secret.txt").write_text("A secret")
    curate(["secret.png", "1.png"])
    assert select("SELECT reason FROM results WHERE status <> 'kept'") == ["forgotten"]
    for path in Path("workspace").rglob("*.pq"):
        assert "secret" not in str(pq.read_table(path).to_pylist())


@pytest.mark.nightly
def test_forget_fails_while_the_logs_of_a_tokenizer_have_images():
    save_all("pool", draw_pattern, range(3))
    recipe = save_recipe("pool")
    command("curate", recipe)
    register_logs(["workspace/documents/pool"], Path("tokenizer.training"))
    save("tokenizer.training/samples/grid.png", draw_pattern(0))
    assert "tokenizer.training/samples" in command("forget", recipe, *FIRST, status=1)
    shutil.rmtree("tokenizer.training/samples")
    command("forget", recipe, "--where", "key = '1.png'")


def test_all_overrides_follow_their_files_through_renames():
    save_all("pool", draw_pattern, range(3))
    Path("overrides.csv").write_text("0.png,keep,A better caption\n")
    rules = [{"name": "none", "keep": "width < 0"}]
    recipe = save_recipe("pool", overrides="overrides.csv", decide={"rules": rules}, max_lost=1)
    command("curate", recipe)
    nextscale.open(recipe).keep("1.png")  # No run sees this label before the rename.
    for old, new in (("", "a"), ("a", "b")):
        for name in ("0.png", "1.png", "1.txt"):
            Path(f"pool/{old}{name}").rename(f"pool/{new}{name}")
        assert "matches no sample" not in command("curate", recipe)
        command("workspace", "gc", recipe, "--days", "0")
        kept = select("SELECT key, caption FROM results WHERE status = 'kept'")
        assert kept == [(f"{new}0.png", "A better caption"), (f"{new}1.png", "The image 1")]


def test_a_line_that_has_never_matched_stops_the_run():
    save_all("pool", draw_pattern, range(2))
    Path("overrides.csv").write_text("0.png,keep\n1.pgn,drop\n")
    output = command("curate", save_recipe("pool", overrides="overrides.csv"), status=2)
    assert "overrides.csv, line 2: `1.pgn` matches no sample" in output
    assert not Path("workspace/scores").exists()


def test_the_id_of_a_row_only_drops_this_row_also_after_a_rename():
    def curate(name, captions):
        save_rows("pool/rows.jsonl", [{"image": name, "caption": text} for text in captions])
        command("curate", save_recipe("pool", "jsonl", overrides="overrides.csv", max_lost=1))
        return select("SELECT caption FROM results WHERE status = 'kept'")

    save_all("pool", draw_pattern, [0])
    Path("overrides.csv").touch()
    assert curate("0.png", ["Bad", "Fine", "Good"]) == ["Bad", "Fine", "Good"]
    [sample_id] = select("SELECT sample_id FROM samples WHERE caption = 'Bad'")
    Path("overrides.csv").write_text(f"{sample_id},drop\n")
    assert curate("0.png", ["Bad", "Fine", "Good"]) == ["Fine", "Good"]
    Path("pool/0.png").rename("pool/new.png")
    assert curate("new.png", ["Good", "Fine", "Bad"]) == ["Fine", "Good"]
    assert curate("new.png", ["Good", "Fine"]) == ["Fine", "Good"]


@pytest.mark.parametrize("gate", nightly_except(["rules", "key LIKE 'new/%'"], "rules"))
def test_no_gate_of_the_duplicates_lets_validation_data_into_training(gate):
    save_all("pool/old", draw_pattern, range(8))
    recipe = save_recipe("pool", hold_out=0.4, duplicates={"gate": gate}, **PACKED)
    command("pack", recipe)
    validation = packed_numbers("pool-64-validation")
    save_all("pool/new", draw_pattern, range(8), "jpg", scale=0.8)
    rule = {"name": "old", "keep": "key LIKE 'new/%'"}
    command("pack", recipe, f"decide.rules={json.dumps([rule])}")
    assert validation
    assert packed_numbers("pool-64") == set(range(8)) - validation
