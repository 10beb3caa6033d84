"""`forget` removes content wherever it appears, and nothing else without a decision."""

import json
import shutil
import tarfile
from pathlib import Path

import pytest
from PIL import Image

from nextscale.infra.errors import ConfigError, ConfirmationError
from nextscale.infra.tables import forgotten
from nextscale.pipelines.run import curate
from nextscale.pipelines.summary.funnel import funnel
from nextscale.tools.forget.forget import Request, forget_samples
from nextscale.tools.forget.proof import find_remains
from nextscale.tools.forget.removal import select_samples
from tests.misbehaving_server import misbehaving_server
from tests.pipelines.projects import index_clips
from tests.pipelines.scoring import score_source
from tests.pipelines.small_tables import LAYOUTS, PAIRS, make_recipe, png, save_png, write_table
from tests.scenes import query
from tests.synthetic_videos import write_coloured_shots

ANNA = "(metadata ->> 'user') = 'anna'"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()


def upload(user, seed):
    Path(f"data/{user}.png").write_bytes(png(seed))
    Path(f"data/{user}.json").write_text(json.dumps({"user": user, "caption": "A pattern."}))


def outcome(recipe):
    """Curate, and return the users with a selected sample and the funnel's forgotten rows."""
    curate(recipe)
    kept = "FROM samples JOIN decisions USING (sample_id) WHERE status = 'kept'"
    users = query(recipe, f"SELECT metadata ->> 'user' {kept} ORDER BY 1")
    steps = dict(funnel(recipe.storage, recipe.dataset))
    return [user for (user,) in users], steps.get("rejected forgotten", 0)


@pytest.mark.parametrize("layout", ["text lines", "text rows", "image bytes", "pair paths"])
def test_a_row_stays_out_wherever_it_moves(layout):
    media, suffix, content = LAYOUTS[layout]
    recipe = make_recipe(media, PAIRS if media == "pair" else {"kind": suffix})
    ben, anna, cem = (content(n) | {"user": u} for n, u in enumerate(["ben", "anna", "cem"]))
    write_table(f"a.{suffix}", [ben, anna, cem])
    curate(recipe)
    removal = select_samples(recipe.storage, ANNA, [], with_copies=False)
    # All pairs share their first image.
    assert forget_samples(recipe, Request(ANNA, keep_copies=media == "pair", verify=True))
    # `outcome` curates, and returns the kept users and the number of forgotten rows.
    assert outcome(recipe) == (["ben", "cem"], 1)

    write_table(f"a.{suffix}", [anna, cem])  # Cem's row now has the position of Anna's.
    write_table(f"b.{suffix}", [anna | {"user": "dora"}])
    # Anna's row and its copy under Dora's name are both forgotten.
    assert outcome(recipe) == (["cem"], 2)
    assert find_remains(recipe.storage, removal) == []


def test_identical_files_need_a_confirmation_and_stay_out_under_any_name():
    recipe = make_recipe("image", {"kind": "folder"})
    # Equal seeds give identical images, so Ben's file is a copy of Anna's.
    for user, seed in {"anna": 0, "ben": 0, "cem": 1}.items():
        upload(user, seed)
    curate(recipe)
    with pytest.raises(ConfirmationError, match=r"\(s/ben\.png\)"):
        forget_samples(recipe, Request(ANNA))
    assert not forgotten.exist(recipe.storage)
    assert forget_samples(recipe, Request(ANNA, yes=True, verify=True))

    upload("dora", 0)
    # The identical files of Anna, Ben and Dora count as forgotten.
    assert outcome(recipe) == (["cem"], 3)
    assert not query(recipe, "FROM results WHERE key = 'dora.png'")
    stored = (path.read_bytes() for path in Path(recipe.workspace).rglob("*") if path.is_file())
    assert not any(b"dora" in data for data in stored)


@pytest.mark.parametrize(("choice", "kept"), [("keep_copies", ["ben"]), ("with_copies", [])])
def test_near_duplicates_need_a_choice(choice, kept):
    scores = [{"name": "g", "operators": ["perceptual_hash"]}]
    recipe = make_recipe("image", {"kind": "folder"}, scores=scores, duplicates={})
    for user, seed in {"anna": 0, "ben": 0, "cem": 1}.items():
        upload(user, seed)
    # Ben's image becomes an enlarged copy of Anna's.
    with Image.open("data/anna.png") as image:
        image.resize((80, 80)).save("data/ben.png")
    curate(recipe)
    with pytest.raises(ConfigError, match=r"\(s/ben\.png\).*--keep-copies"):
        forget_samples(recipe, Request(ANNA, yes=True))
    assert forget_samples(recipe, Request(ANNA, **{choice: True}))
    # Element 0 lists the users whose samples are kept.
    assert outcome(recipe)[0] == [*kept, "cem"]


def test_a_file_that_once_had_the_content_returns_with_its_new_content():
    recipe = make_recipe("image", {"kind": "folder"})
    # Ben's file first has image 0. Then Anna uploads this image, and Ben switches to image 1.
    upload("ben", 0)
    curate(recipe)
    upload("anna", 0)
    upload("ben", 1)
    curate(recipe)
    with pytest.raises(ConfirmationError, match=r"\(s/ben\.png\)"):
        forget_samples(recipe, Request(ANNA))
    assert forget_samples(recipe, Request(ANNA, yes=True, verify=True))
    # Ben's new image is kept, and Anna's row is the only forgotten one.
    assert outcome(recipe) == (["ben"], 1)


def test_a_key_that_occurs_in_two_sources_needs_a_confirmation():
    sources = [
        {"name": n, "kind": "jsonl", "path": f"data/{n}.jsonl", "key_column": "id"} for n in "ab"
    ]
    recipe = make_recipe("text", {}, sources=sources)
    anna = {"id": 1, "text": "Anna's letter.", "user": "anna"}
    write_table("a.jsonl", [anna])
    write_table("b.jsonl", [{"id": n, "text": f"Letter {n}.", "user": "ben"} for n in (1, 2)])
    curate(recipe)
    Path("ids.txt").write_text("1\n")
    with pytest.raises(ConfirmationError, match=r"one key \(a/a\.jsonl#0, b/b\.jsonl#0\)"):
        forget_samples(recipe, Request(ids="ids.txt"))
    assert forget_samples(recipe, Request(ids="ids.txt", yes=True, verify=True))

    # The removed key, the removed text and a copy with other spacing all stay out.
    respaced = anna | {"id": 4, "text": "Anna's  letter."}
    write_table("a.jsonl", [anna | {"text": "Edited."}, anna | {"id": 3}, respaced])
    # The forgotten rows are these three and Ben's row with the key 1.
    assert outcome(recipe) == (["ben"], 4)


@pytest.mark.parametrize("key", [None, "of ben"])
def test_a_row_with_a_bad_key_is_removed_alone_and_permanently(key):
    """Anna's key is missing, or repeats the key of Ben."""
    recipe = make_recipe("image", {"kind": "parquet", "key_column": "id"})
    ben = {"id": "of ben", "image": save_png(0), "caption": "A.", "user": "ben"}
    anna = {"id": key, "image": save_png(1), "caption": "B.", "user": "anna"}
    write_table("a.parquet", [ben, anna])
    curate(recipe)
    assert forget_samples(recipe, Request(ANNA, verify=True))

    # Even with a valid key, Anna's row counts as forgotten, and only Ben's is kept.
    write_table("a.parquet", [ben, anna | {"id": "corrected"}])
    assert outcome(recipe) == (["ben"], 1)


def test_a_video_in_a_tar_is_removed_with_its_last_clip():
    with tarfile.open("data/a.tar", "w") as tar:
        for name, length_s in {"long.mp4": 3, "short.mp4": 1}.items():
            write_coloured_shots(Path(name), (length_s,))
            tar.add(name)
    recipe = make_recipe("video", {"kind": "webdataset"}, clips={"shots": {}})
    index_clips(recipe)
    assert forget_samples(recipe, Request("key LIKE '%long%'", verify=True))
    index_clips(recipe)
    assert query(recipe, "SELECT key FROM videos WHERE error IS NULL") == [("a.tar/short",)]


def cut_videos(shots):
    recipe = make_recipe("video", {"kind": "folder"}, clips={"shots": shots})
    index_clips(recipe)
    return recipe


@pytest.mark.parametrize("was_cut_differently", [False, True])
def test_a_removed_clip_stays_out_if_its_video_is_cut_differently(was_cut_differently):
    # The shots last 3, 12 and 3 seconds. The removed clip covers the seconds 3 to 9.
    write_coloured_shots(Path("data/a.mp4"), (3, 12, 3))
    if was_cut_differently:
        cut_videos({"max_clip_s": 4})
    assert forget_samples(cut_videos({"max_clip_s": 6}), Request("end_s = 9", verify=True))

    # Whatever the clip length is, no remaining clip overlaps the seconds 3 to 9.
    spans = "SELECT start_s, end_s FROM samples WHERE error IS NULL ORDER BY 1"
    assert query(cut_videos({"max_clip_s": 4}), spans) == [(0, 3), (11, 15), (15, 18)]
    assert query(cut_videos({"max_clip_s": 6}), spans) == [(0, 3), (9, 15), (15, 18)]
    assert query(cut_videos(None), spans) == []  # The whole video contains the removed clip.


def test_a_video_that_is_also_stored_uncut_is_removed_as_a_whole():
    # a.mp4 has shots of 3 and 4 seconds, and b.mp4 has one shot.
    write_coloured_shots(Path("data/a.mp4"), (3, 4))
    write_coloured_shots(Path("data/b.mp4"), (5,))
    # Index the videos uncut, and then cut into shots.
    cut_videos(None)
    recipe = cut_videos({})

    # Removing the first shot also affects the second, which starts at 3 s, so it needs `yes`.
    with pytest.raises(ConfirmationError, match=r"a\.mp4#t=3"):
        forget_samples(recipe, Request("end_s = 3"))
    assert forget_samples(recipe, Request("end_s = 3", verify=True, yes=True))
    files = "SELECT uri FROM samples WHERE error IS NULL"
    assert query(cut_videos(None), files) == query(cut_videos({}), files) == [("b.mp4",)]


def test_a_removed_image_is_not_stored_again_from_a_new_url():
    # The URLs of Anna and Cem serve the same image. Cem's row is only added after the removal.
    with misbehaving_server({"/anna": png(0), "/ben": png(1), "/cem": png(0)}) as server:
        rows = [
            {"url": f"{server.url}/{u}", "caption": "A.", "user": u} for u in ("anna", "ben", "cem")
        ]
        downloads = {"operator": {"allow_private": True, "robots": False}}
        recipe = make_recipe("image", {"kind": "parquet"}, downloads=downloads)
        write_table("a.parquet", rows[:2])
        curate(recipe)
        assert forget_samples(recipe, Request(ANNA, verify=True))
        write_table("a.parquet", rows)
        # Ben is kept, and the rows of Anna and Cem count as forgotten.
        assert outcome(recipe) == (["ben"], 2)
    assert server.requests == {"/anna": 1, "/ben": 1, "/cem": 1}
    assert not any(png(0) in path.read_bytes() for path in Path("workspace/media").iterdir())


@pytest.mark.parametrize(
    ("kind", "clips"), [("folder", {"shots": {}}), ("jsonl", {}), ("jsonl", {"shots": {}})]
)
def test_a_renamed_video_stays_out(kind, clips):
    write_coloured_shots(Path("original.mp4"), (3,))
    recipe = make_recipe("video", {"kind": kind}, clips=clips)

    # This stores the same video under the given name, scores it, and returns the error types.
    def errors_as(name):
        for earlier in Path("data").iterdir():
            earlier.unlink()
        shutil.copy("original.mp4", f"data/{name}")
        write_table("a.jsonl", [{"video": name}])
        [samples] = index_clips(recipe)
        score_source(recipe, recipe.sources[0], samples)
        return query(recipe, "SELECT error.type FROM scores_g")

    assert errors_as("a.mp4") == [(None,)]
    Path("ids.txt").write_text("a.mp4\n")
    assert forget_samples(recipe, Request(ids="ids.txt", verify=True))
    assert errors_as("b.mp4") == [("forgotten",)]
