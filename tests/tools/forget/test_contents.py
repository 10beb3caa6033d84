"""A takedown compares every file of every sample, and never takes a name for an identity."""

import hashlib
import json
import shutil
from pathlib import Path

import pytest

from tests.misbehaving_server import misbehaving_server
from tests.pipelines.projects import (
    COPY_RULE,
    HASHES,
    command,
    conversation,
    export,
    exported_texts,
    save_image,
    save_recipe,
    save_rows,
    select,
)
from tests.small_tokenizer import write_small_tokenizer
from tests.synthetic_videos import write_coloured_shots

pytestmark = pytest.mark.integration
KEPT = "FROM results WHERE status = 'kept'"
FIRST_PHOTO = ("--where", "source = 'photos' AND key = '0.png'")
DEDUPLICATION = {"duplicates": {"prefer": ["width"]}, "decide": {"rules": [COPY_RULE]}}
EDITS = {"columns": {"images": ["before", "after"]}}
USERS = {  # Each has the settings of a source, and a row that uses two images.
    "conversation": ({}, lambda *names: conversation(names, "Colours.")),
    "web": ({}, lambda *names: {"texts": ["A page.", None, None], "images": [None, *names]}),
    "pair": (EDITS, lambda *names: {"before": names[0], "after": names[1], "instruction": "Mix."}),
}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def photos():
    for seed in range(2):
        save_image(f"photos/{seed}.png", seed, caption=f"Pattern {seed}.")
    return save_recipe("photos")


def save_users(media, *seed_pairs):
    """Write a dataset with one sample for each pair of images, and export it."""
    source, create_row = USERS[media]
    rows = []
    for seeds in seed_pairs:
        for seed in seeds:
            save_image(f"users/image-{seed}.png", seed)
        rows.append(create_row(*(f"image-{seed}.png" for seed in seeds)) | {"first": seeds[0]})
    save_rows("users/rows.jsonl", rows)
    recipe = save_recipe("users", "jsonl", source, media=media)
    export(recipe, "export")
    return recipe


def kept_users():
    return select(f"SELECT (metadata ->> 'first')::INT {KEPT} AND dataset = 'users'")


@pytest.mark.parametrize("media", USERS)
def test_a_photograph_leaves_every_modality_and_stays_out(photos, media):
    command("curate", photos)
    # The dataset `users` has two samples, with the images (0, 5) and (1, 6). Image 0 is
    # photos/0.png.
    save_users(media, (0, 5), (1, 6))
    sha256 = hashlib.sha256(Path("photos/0.png").read_bytes()).hexdigest()
    samples_with_photo = f"SELECT source, is_whole FROM contents WHERE content_hash = '{sha256}'"
    # The photo is a whole sample in `photos`, and a part of a sample in `users`.
    assert select(samples_with_photo) == [("photos", True), ("users", False)]

    # Removing the photo also removes that sample, so the request needs `--yes`.
    assert "users/rows.jsonl#0" in command("forget", photos, *FIRST_PHOTO, status=2)
    command("forget", photos, *FIRST_PHOTO, "--yes", "--verify")
    assert len(Path("export/train.jsonl").read_text().splitlines()) == 1
    # The samples (0, 5) and (7, 0) contain the removed photo. Image 5 itself stays usable.
    save_users(media, (0, 5), (1, 6), (7, 0), (5, 8))
    # `kept_users` lists the first image of each kept sample.
    assert kept_users() == [1, 5]


@pytest.mark.parametrize(("choice", "kept"), [("--keep-copies", [2, 4]), ("--with-copies", [4])])
def test_samples_that_share_a_file_need_a_choice(choice, kept):
    # The first two pages share image 9. `kept` lists the first image of each remaining page.
    users = save_users("web", (1, 9), (2, 9), (4, 5))
    request = ("forget", users, "--where", "(metadata ->> 'first') = '1'")
    refusal = command(*request, "--yes", status=2)
    assert "(users/rows.jsonl#" in refusal
    assert "--keep-copies" in refusal
    command(*request, choice, "--verify")

    # The new page (3, 1) is never kept, because image 1 belonged only to the removed page.
    save_users("web", (2, 9), (3, 1), (4, 5))
    assert kept_users() == kept


@pytest.mark.parametrize("scores", [[], [HASHES | {"gate": "key = '1.png'"}]], ids=["none", "gate"])
def test_copies_are_recognised_without_scores(photos, scores):
    shutil.copy("photos/0.png", "photos/repost.png")
    Path("photos/repost.txt").write_text("The same file.")
    save_recipe("photos", scores=scores)
    command("curate", photos)
    command("forget", photos, *FIRST_PHOTO, "--with-copies", "--verify")

    # The removed photo also stays out under a new name.
    for suffix in ("png", "txt"):
        Path(f"photos/0.{suffix}").rename(f"photos/renamed.{suffix}")
    command("curate", photos)
    assert select(f"SELECT key {KEPT}") == ["1.png"]


def test_the_download_of_a_failed_sample_is_erased(photos):
    image = Path("photos/0.png").read_bytes()
    # The edit fails because its second image is missing, but its first image is downloaded.
    with misbehaving_server({"/0.png": image}) as server:
        urls = {"before": f"{server.url}/0.png", "after": f"{server.url}/missing.png"}
        save_rows("edits/rows.jsonl", [urls | {"instruction": "Mix."}])
        downloads = {"operator": {"allow_private": True, "robots": False}}
        edits = save_recipe("edits", "jsonl", EDITS, media="pair", downloads=downloads)
        command("curate", edits, "--allow-empty")
    command("curate", photos)
    assert any(image in path.read_bytes() for path in Path("workspace/media").iterdir())
    command("forget", photos, *FIRST_PHOTO, "--yes", "--verify")
    assert not any(image in path.read_bytes() for path in Path("workspace").rglob("*.bin"))


def test_removed_footage_is_also_removed_from_the_clips_of_other_sources():
    Path("spans").mkdir()
    # Two sources contain the same video of 9 seconds. Each span is (start, end) in seconds.
    write_coloured_shots(Path("spans/a.mp4"), (9,))
    shutil.copytree("spans", "other")
    sections = {"media": "video", "scores": [], "frames": {"flow": {"method": "dis"}}}

    def curate(name, *spans):
        rows = [{"video": "a.mp4", "start": a, "end": b, "caption": "A clip."} for a, b in spans]
        save_rows(f"{name}/rows.jsonl", rows)
        command("curate", save_recipe(name, "jsonl", **sections), "--allow-empty")

    curate("spans", (0, 3), (3, 6))
    curate("other", (2, 4), (4, 6))
    command("forget", "spans.yaml", "--where", "end_s = 3", "--yes", "--verify")
    # The span (None, None) is the whole video.
    curate("other", (1, 5), (4, 6), (None, None))
    # Only the clips that do not overlap the removed seconds 0 to 3 remain.
    spans = "SELECT source, start_s FROM contents"
    assert select(spans) == [("other", 4), ("spans", 3)]


@pytest.mark.parametrize("layout", ["key column", "path", "conversation"])
def test_a_file_of_the_same_name_in_another_folder_is_not_blocked(layout):
    is_chat = layout == "conversation"
    source = {"key_column": "id"} if layout == "key column" else {}
    recipe = save_recipe("data", "jsonl", source, media="conversation" if is_chat else "image")

    def deliver(month, first_seed):
        rows = []
        for number, name in enumerate(("0.png", "./1.png")):
            save_image(f"data/{month}/{name}", first_seed + number)
            row = conversation([name], "Red.") if is_chat else {"image": name, "caption": "Red."}
            rows.append(row | {"id": f"{month} {number}"})
        save_rows(f"data/{month}/rows.jsonl", rows)
        command("curate", recipe)

    # Each month's folder has different images with the names 0.png and 1.png.
    deliver("January", 0)
    command("forget", recipe, "--where", "true")
    deliver("February", 2)
    assert select(f"SELECT metadata ->> 'id' {KEPT}") == ["February 0", "February 1"]


def test_the_input_of_a_deleted_edit_does_not_join_another_edit():
    # The input dress_2.png has no target, and must not become a second input of dress.png.
    for seed, name in enumerate(("dress", "dress_2", "hat_0", "hat_1")):
        save_image(f"edits/control/{name}.png", seed)
    for seed, name in enumerate(("dress", "hat")):
        save_image(f"edits/target/{name}.png", 10 + seed, caption=f"Make the {name} red.")
    columns = {"images": ["control/*", "target/*"], "instruction": "caption"}
    export(save_recipe("edits", source={"columns": columns}, media="pair"))
    rows = map(json.loads, Path("export/train.jsonl").read_text().splitlines())
    num_inputs = {row["key"]: len(row["inputs"]) for row in rows}
    assert num_inputs == {"target/dress.png": 1, "target/hat.png": 2}


@pytest.mark.parametrize(("removed", "later"), [((3, None), (5, 7)), ((5, 7), (3, None))])
def test_a_clip_without_an_end_overlaps_all_later_footage(removed, later):
    """Each span is (start, end) in seconds, in a video of 9 seconds."""
    Path("spans").mkdir()
    write_coloured_shots(Path("spans/a.mp4"), (9,))
    sections = {"media": "video", "scores": [], "frames": {"flow": {"method": "dis"}}}
    recipe = save_recipe("spans", "jsonl", **sections)

    def curate(*spans):
        rows = [{"video": "a.mp4", "start": a, "end": b, "caption": "A clip."} for a, b in spans]
        save_rows("spans/rows.jsonl", rows)
        command("curate", recipe)

    curate((1, 2), removed)
    command("forget", recipe, "--where", f"start_s = {removed[0]}")
    curate((1, 2), later)
    # The later clip overlaps the removed one, so only the clip (1, 2) remains.
    assert select("SELECT start_s FROM contents") == [1]


def test_the_near_duplicates_of_an_identical_copy_are_found(photos):
    command("curate", photos)
    # The seed 0 gives the content of photos/0.png: once identical, and once with 256 pixels.
    save_image("other/same.png", 0, caption="The same file.")
    save_image("other/large.png", 0, 256, "A larger one.")
    save_image("other/unrelated.png", 9, caption="Unrelated.")
    export(save_recipe("other", **DEDUPLICATION))

    # The request is refused until it says what happens to the larger copy.
    assert "other/large.png" in command("forget", "other.yaml", *FIRST_PHOTO, "--yes", status=2)
    command("forget", "other.yaml", *FIRST_PHOTO, "--with-copies")
    assert exported_texts() == ["Unrelated."]


def test_a_near_duplicate_that_inherited_the_caption_needs_a_choice():
    # Deduplication keeps the larger copy, which takes the caption of the smaller one.
    save_image("photos/large.png", 0, 256)
    save_image("photos/0.png", 0, 128, "Anna swims.")
    recipe = save_recipe("photos", **DEDUPLICATION)
    export(recipe)

    # The request is refused, so the export is unchanged.
    assert "--with-copies" in command("forget", recipe, *FIRST_PHOTO, "--yes", status=2)
    assert exported_texts() == ["Anna swims."]


@pytest.mark.nightly
@pytest.mark.parametrize("mode", ["append", "rebuild"])
def test_a_file_that_once_had_the_removed_image_returns_in_an_unchanged_part(mode):
    save_image("photos/0.png", 0, caption="Anna swims.")
    save_image("other/a.png", 0, caption="Ben swims.")
    save_image("other/b.png", 1, caption="Cem swims.")
    sources = [{"name": name, "kind": "folder", "path": name} for name in ("photos", "other")]
    write_small_tokenizer(Path("small.safetensors"))
    sections = {"tokenize": {"operator": {"level": 64}}, "pack": {"mode": mode}}
    sections["tokenizer"] = {"use": "nextscale", "weights": "small.safetensors"}
    recipe = save_recipe("photos", sources=sources, **sections, **DEDUPLICATION)
    command("curate", recipe)
    # Ben's file was a copy of Anna's image, and now gets different content.
    save_image("other/a.png", 2)

    def update():
        command("pack", recipe)
        export(recipe)

    update()

    # The removal includes Ben's file because of its earlier content, but the next run adds it
    # again.
    command("forget", recipe, *FIRST_PHOTO, "--yes", "--verify")
    assert exported_texts() == ["Cem swims."]
    update()
    assert exported_texts() == ["Ben swims.", "Cem swims."]
    assert select("SELECT key FROM pack_plan JOIN results USING (doc_id)") == ["a.png", "b.png"]
    # Another run has nothing left to compute.
    assert " rows in " not in command("pack", recipe)
