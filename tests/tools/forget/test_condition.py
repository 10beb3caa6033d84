"""`forget --where` selects from all that is stored, and says what it cannot test."""

from pathlib import Path

import pyarrow.parquet as pq
import pytest

from tests.pipelines.projects import (
    HASHES,
    command,
    export,
    exported_texts,
    save_image,
    save_recipe,
    save_rows,
    select,
)
from tests.pipelines.saved_projects import build_project, restore_project
from tests.small_tokenizer import write_small_tokenizer

pytestmark = pytest.mark.integration
ANNA = "caption LIKE 'Anna%'"
CLARITY = {"name": "models", "gate": "rules", "operators": ["clarity"]}


def save_photos():
    for seed, (name, side) in enumerate({"Anna": 64, "Ben": 128, "Cem": 128}.items()):
        save_image(f"photos/{name}.png", seed, side, f"{name} swims.")
    return save_recipe("photos")


@pytest.fixture(autouse=True)
def photos(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return save_photos()


@pytest.fixture(scope="module")
def exported_once(tmp_path_factory):
    with build_project(tmp_path_factory) as folder:
        export(save_photos())
    return folder


@pytest.fixture
def exported(exported_once, monkeypatch):
    """Change to a project in which the photos are curated and exported."""
    restore_project(exported_once, monkeypatch)


def expire_versions():
    command("workspace", "gc", "photos.yaml", "--days", 0)


@pytest.mark.parametrize("has_expired", [False, True])
def test_a_condition_matches_a_score_that_a_gate_now_hides(has_expired):
    def recipe(min_side):
        rules = [{"name": "small", "keep": f"height >= {min_side}"}]
        return save_recipe("photos", scores=[HASHES, CLARITY], decide={"rules": rules})

    export(recipe(64))
    [clarity] = select("SELECT clarity FROM results WHERE key = 'Anna.png'")
    # Anna's image has 64 pixels per side, so it no longer passes the gate.
    command("curate", recipe(128))
    if has_expired:
        expire_versions()
    command("forget", "photos.yaml", "--where", f"abs(clarity - {clarity}) < 1e-7", "--verify")
    assert exported_texts() == ["Ben swims.", "Cem swims."]


@pytest.mark.parametrize("option", [("--where", ANNA), ("--ids", "ids.txt")])
@pytest.mark.usefixtures("exported")
def test_a_sample_that_remains_only_in_an_export_is_removed(photos, option):
    # Anna leaves the source, the tables and their earlier versions, but not the export.
    Path("photos/Anna.png").unlink()
    command("curate", photos)
    expire_versions()
    Path("ids.txt").write_text("Anna.png\n")
    command("forget", photos, *option, "--verify")
    assert exported_texts() == ["Ben swims.", "Cem swims."]


@pytest.mark.usefixtures("exported")
def test_gc_deletes_former_rows_once_no_export_has_their_sample(photos):
    """Former rows describe deleted samples, so that `forget` can still find them in exports."""

    def former_keys():
        paths = Path("workspace/samples").glob("*/_former/*.pq")
        return [key for path in paths for key in pq.read_table(path)["key"].to_pylist()]

    Path("photos/Anna.png").unlink()
    command("curate", photos)
    expire_versions()
    assert former_keys() == ["Anna.png"]

    # The new export no longer contains Anna.
    export(photos)
    expire_versions()
    assert former_keys() == []


def test_a_condition_matches_a_caption_from_the_overrides():
    # The override gives Ben's image a caption that starts with "Anna", as `ANNA` requires.
    Path("overrides.csv").write_text("Ben.png,keep,Anna's brother swims.\n")
    photos = save_recipe("photos", overrides="overrides.csv")
    export(photos)
    assert select(f"SELECT key FROM results WHERE {ANNA}") == ["Anna.png", "Ben.png"]
    command("forget", photos, "--where", ANNA, "--verify")
    assert exported_texts() == ["Cem swims."]


@pytest.mark.usefixtures("exported")
def test_an_edited_caption_needs_a_confirmation(photos):
    Path("photos/Anna.txt").write_text("A woman swims.")
    command("curate", photos)
    expire_versions()

    # Only the earlier caption matches, so the request is refused without `--yes`.
    assert "earlier (photos/Anna.png)" in command("forget", photos, "--where", ANNA, status=2)
    command("forget", photos, "--where", ANNA, "--yes", "--verify")
    assert exported_texts() == ["Ben swims.", "Cem swims."]

    # The sample does not return with the next export.
    export(photos)
    assert exported_texts() == ["Ben swims.", "Cem swims."]


@pytest.mark.usefixtures("exported")
def test_a_name_that_another_image_has_taken_over_stays_usable(photos):
    # Anna's files are renamed, and Dora's image takes the name Anna.png.
    for suffix in ("png", "txt"):
        Path(f"photos/Anna.{suffix}").rename(f"photos/moved.{suffix}")
    save_image("photos/Anna.png", 9, caption="Dora swims.")
    command("curate", photos)
    command("forget", photos, "--where", ANNA, "--yes", "--verify")
    assert exported_texts() == ["Ben swims.", "Cem swims."]

    # The next export adds Dora's image, because the name itself is not blocked.
    export(photos)
    assert exported_texts() == ["Ben swims.", "Cem swims.", "Dora swims."]


@pytest.mark.usefixtures("exported")
def test_a_sample_exported_before_the_score_existed_is_reported_as_untestable(photos):
    # Anna remains only in the export, so she never gets the new score `clarity`.
    Path("photos/Anna.png").unlink()
    command("curate", save_recipe("photos", scores=[HASHES, CLARITY]))

    # Ben is removed, but exit status 1 reports that Anna could not be tested.
    where = "clarity >= 0 AND key <> 'Cem.png'"
    output = command("forget", photos, "--where", where, "--verify", status=1)
    assert " 1 samples in /" in output  # This is the export's absolute path.
    assert "removed:" not in output
    assert exported_texts() == ["Anna swims.", "Cem swims."]
    command("curate", photos)  # The request is not pending.


def test_a_condition_can_rule_out_the_sources_without_a_score(photos):
    save_rows("texts/rows.jsonl", [{"text": "A short text."}])
    command("curate", save_recipe("texts", "jsonl", media="text"))
    command("curate", photos)

    # Texts have no height, so the condition cannot be tested on them.
    output = command("forget", photos, "--where", "height = 64", "--dry-run", status=1)
    assert " 1 samples in documents/texts" in output

    # With the source in the condition, it succeeds. Only Anna's image is 64 pixels high.
    command("forget", photos, "--where", "source = 'photos' AND height = 64")
    assert select("SELECT key FROM samples WHERE source = 'photos'") == ["Ben.png", "Cem.png"]


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_condition_matches_a_score_that_the_tables_no_longer_have(photos, is_replaced):
    export(save_recipe("photos", scores=[HASHES, {"name": "models", "operators": ["clarity"]}]))
    [clarity] = select("SELECT clarity FROM results WHERE key = 'Anna.png'")

    # Anna's score disappears, because either her image or the operator is replaced.
    if is_replaced:
        save_image("photos/Anna.png", 5, 200, "Dora dives.")
    else:
        save_recipe("photos", scores=[{"name": "models", "operators": ["perceptual_hash"]}])
    command("curate", photos)
    expire_versions()
    command("forget", photos, "--where", f"abs(clarity - {clarity}) < 1e-7", "--yes", "--verify")
    assert exported_texts() == ["Ben swims.", "Cem swims."]


@pytest.mark.nightly
@pytest.mark.parametrize("mode", ["append", "rebuild"])
def test_a_replaced_file_that_no_longer_matches_returns_in_the_next_run(photos, mode):
    write_small_tokenizer(Path("small.safetensors"))
    sections = {"tokenize": {"operator": {"level": 64}}, "pack": {"mode": mode}}
    sections["tokenizer"] = {"use": "nextscale", "weights": "small.safetensors"}
    save_recipe("photos", **sections)
    Path("photos/Anna.json").write_text('{"user": "anna"}')
    export(photos)

    # Another image without the field `user` takes over the name.
    Path("photos/Anna.json").unlink()
    save_image("photos/Anna.png", 5, 128, "Dora dives.")
    command("pack", photos)
    command("export", photos, "--format", "folder", "--output", "export")

    # The request removes the sample, but does not block the new image.
    request = ("forget", photos, "--where", "(metadata ->> 'user') = 'anna'")
    assert "earlier (photos/Anna.png)" in command(*request, status=2)
    assert "photos/Anna.png again" in command(*request, "--yes")
    command("pack", photos)
    command("export", photos, "--format", "folder", "--output", "export")
    assert exported_texts() == ["Ben swims.", "Cem swims.", "Dora dives."]
    # The packs contain the documents of Ben, Cem and Dora.
    assert select("SELECT count(*) FROM pack_plan") == [3]


def test_the_position_of_a_deleted_row_cannot_be_tested():
    rows = [{"image": f"{name}.png", "caption": f"{name} swims."} for name in ("Anna", "Ben")]
    save_rows("photos/rows.jsonl", rows)
    recipe = save_recipe("photos", "jsonl", media="image")
    export(recipe)
    # Ben's row is deleted from the table, and remains in the export.
    save_rows("photos/rows.jsonl", rows[:1])
    command("curate", recipe)
    output = command("forget", recipe, "--where", "table_row LIKE 'rows.jsonl%'", status=1)
    assert " 1 samples in " in output


def test_a_repeated_request_asks_before_it_removes_a_new_file_of_the_same_name(photos):
    command("curate", photos)
    Path("ids.txt").write_text("Anna.png\n")
    command("forget", photos, "--ids", "ids.txt")

    # Another source gets a file of the same name. The request is refused, and names this file.
    save_image("other/Anna.png", 8, caption="Another Anna.")
    command("curate", save_recipe("other"))
    assert "other/Anna.png" in command("forget", photos, "--ids", "ids.txt", status=2)


def test_invalid_requests_are_rejected_with_an_explanation(photos):
    command("curate", photos)
    Path("ids.txt").write_text("Zoë.png\n", encoding="cp1252")
    assert "save it as UTF-8" in command("forget", photos, "--ids", "ids.txt", status=2)
    # The condition tries to inject a second SQL statement.
    assert "statements" in command("forget", photos, "--where", "true); SELECT (1", status=2)
