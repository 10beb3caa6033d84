"""The starter for pairs repairs moved edits, in documents, exports and the report."""

import io
import json
import re
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import yaml
from PIL import Image

import nextscale
from nextscale.infra.sql import catalog
from nextscale.pipelines.recipes.built_in import recipe_path
from nextscale.pipelines.run import curate
from nextscale.tools.reports.report import write_report
from tests.pipelines.saved_projects import build_project, restore_project

SIZE = (256, 256)  # This is the starter's level, so every crop is smaller than the level.


def write_edits(photos):
    """Write a table without a column of types. Files are named after their instructions."""
    before = Image.open(photos / "coffee.png").convert("RGB").resize(SIZE)
    other = Image.open(photos / "china.jpg").resize(SIZE)
    local = before.copy()
    local.paste((0, 255, 0), (20, 10, 60, 40))
    outputs = {
        "local": local,
        "stretched": local.crop((0, 0, 244, 256)).resize(SIZE),
        "shifted": local.crop((-9, 5, 247, 261)),
        "more sun": before.point(lambda value: value + 20),
        "zoom in": before.crop((16, 16, 240, 240)).resize(SIZE),
        "only moved": before.crop((4, 0, 256, 256)).resize(SIZE),
        "unrelated": other,
    }
    folder = Path("pairs")
    folder.mkdir()
    before.save(folder / "before.png")
    with (folder / "edits.jsonl").open("w") as table:
        for name, image in outputs.items():
            image.save(folder / f"{name}.png")
            inputs = ["before.png", "unrelated.png"] if name == "shifted" else ["before.png"]
            row = {"input_images": inputs, "output_image": f"{name}.png", "instruction": name}
            print(json.dumps(row), file=table)


@pytest.fixture(scope="module")
def project(photos, tmp_path_factory):
    with build_project(tmp_path_factory) as folder:
        write_edits(photos)
        nextscale.init("pairs", "pairs", output="edits.yaml", offline=True).curate()
    return folder


@pytest.fixture
def edits(project, monkeypatch):
    """The edits, curated by the starter."""
    restore_project(project, monkeypatch)
    return nextscale.open("edits.yaml")


def difference(first, second):
    """Return the mean difference of two image files below the edited region."""
    before, after = (np.asarray(Image.open(io.BytesIO(data)), float) for data in (first, second))
    return np.abs(before - after)[50:].mean()


def document_differences(recipe):
    with catalog.connect(recipe.storage) as con:
        rows = con.sql(
            "SELECT segments[-2].text, segments[1].image, segments[-1].image FROM documents"
        )
        return {text: difference(before, after) for text, before, after in rows.fetchall()}


def test_moved_edits_are_aligned(edits):
    rejected = edits.sql("SELECT caption, reason FROM results WHERE status <> 'kept'")
    assert dict(rejected.values) == {"only moved": "unchanged", "unrelated": "not_aligned"}

    # Each value is the mean difference of input and output, in pixel levels from 0 to 255.
    differences = document_differences(edits.recipe)
    # Accidental moves are undone, but the zoom that the instruction asks for remains.
    assert max(differences["stretched"], differences["shifted"]) < 3
    assert differences["zoom in"] > 10

    # The export has the five kept pairs, and only the two moved ones differ from their files.
    folder = Path(edits.export("folder").path)
    rows = [json.loads(line) for line in (folder / "train.jsonl").read_text().splitlines()]
    assert len(rows) == 5
    for row in rows:
        before = (folder / row["control_path_0"]).read_bytes()
        after = (folder / row["image_path"]).read_bytes()
        if row["caption"] in ("stretched", "shifted"):
            assert difference(before, after) < 3
        else:
            assert difference(before, Path("pairs/before.png").read_bytes()) == 0
            assert difference(after, Path(f"pairs/{row['caption']}.png").read_bytes()) == 0

    # The shift of 9 and 5 pixels is a distance of about 10 pixels.
    page = Path(write_report(edits.recipe)).read_text()
    assert "2 of 5 pairs" in page
    assert re.search(r"moved \w+ 10 px", page)


@pytest.mark.parametrize("setting", [{"align": False}, {"task": "subject"}])
def test_documents_stay_shifted_without_alignment_or_for_subject_tasks(edits, setting):
    recipe = replace(edits.recipe, documents=replace(edits.recipe.documents, **setting))
    curate(recipe)
    # An aligned input and output would differ by less than 3 of 255 pixel levels.
    assert document_differences(recipe)["shifted"] > 10


def test_the_papers_recipe_also_sends_zoom_and_brightness_edits_to_the_judge(edits):
    paper = yaml.safe_load(recipe_path("edits").read_text())
    # The judge gets the pairs that pass the rules. Those for the alignment must keep all five.
    assert paper["scores"][-1]["gate"] == "rules"
    rules = {rule["name"]: rule["keep"] for rule in paper["decide"]["rules"]}
    gate = " AND ".join(f"({rules[name]})" for name in ("not_aligned", "distorted", "unchanged"))
    judged = edits.sql(f"SELECT caption FROM results WHERE status = 'kept' AND {gate}")
    assert set(judged.caption) == {"local", "stretched", "shifted", "more sun", "zoom in"}
