"""The rules for images also reject watermarked clips and the unusable outputs of edits."""

import json
from collections import defaultdict
from pathlib import Path

import av
import numpy as np
import pytest
import yaml
from PIL import Image, ImageDraw, ImageFont

import nextscale
from nextscale.infra.errors import ConfigError
from nextscale.pipelines.recipes.built_in import recipe_path
from nextscale.pipelines.sources.source import find_modality
from tests.pipelines.small_tables import make_recipe

SHARED_RULES = ("ruined_jpeg", "blurred", "tiled_watermark", "watermark")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()


def test_a_rule_has_one_definition_in_all_modalities():
    files = [find_modality(name).starter for name in ("image", "video", "pair")]
    files += map(recipe_path, ("photos", "clips", "edits"))
    conditions = defaultdict(list)
    for file in files:
        for rule in yaml.safe_load(file.read_text(encoding="utf-8"))["decide"]["rules"]:
            conditions[rule["name"]].append(rule.get("keep"))
    # Clips are not JPEG files.
    assert [len(conditions[name]) for name in SHARED_RULES] == [4, 6, 6, 6]
    assert all(len(set(conditions[name])) == 1 for name in SHARED_RULES)


@pytest.mark.parametrize(
    ("media", "group", "message"),
    [
        ("image", {"operators": ["clarity"]}, "num_frames is for videos"),
        ("video", {"operators": ["motion"]}, "move Motion to another group"),
        ("video", {"operators": ["clarity"], "all_images": True}, "exclude each other"),
    ],
)
def test_num_frames_is_refused_where_it_has_no_meaning(media, group, message):
    with pytest.raises(ConfigError, match=message):
        make_recipe(media, {"kind": "folder"}, scores=[{"name": "g", "num_frames": 1} | group])


def curate_edits(photos, *, offline):
    """Return why the starter rejects each of several edits, by the name of the output's file."""
    names = ("chelsea.png", "coffee.png", "rocket.jpg", "astronaut.png")
    cat, cup, rocket, portrait = (
        Image.open(photos / name).convert("RGB").resize((448, 320)) for name in names
    )
    with_portrait = rocket.copy()
    with_portrait.paste(portrait.resize((150, 150)), (20, 20))
    noise = np.random.default_rng(0).integers(256, size=(320, 448, 3), dtype=np.uint8)
    edits = {
        "good.png": (with_portrait, rocket, "Remove the portrait of the woman"),
        "ruined.jpg": (with_portrait, rocket, "Remove the woman"),
        "black.png": (cat, Image.new("RGB", cat.size), "Remove the cat"),
        "noise.png": (cat, Image.fromarray(noise), "Turn it into a painting"),
        "other.png": (cup, rocket, "Remove the cup of coffee"),
    }
    with open("data/edits.jsonl", "w", encoding="utf-8") as table:
        for name, (before, after, instruction) in edits.items():
            before.save(f"data/input_{name}.png")
            after.save(f"data/{name}", quality=5)
            row = {"input_images": [f"input_{name}.png"], "output_image": name}
            print(json.dumps(row | {"instruction": instruction}), file=table)

    dataset = nextscale.init("pairs", "data", offline=offline)
    dataset.curate()
    rows = dataset.sql("SELECT split_part(key, ' -> ', 2), coalesce(reason, '') FROM results")
    return {Path(name).stem: reason for name, reason in rows.to_numpy()}


@pytest.mark.nightly
@pytest.mark.parametrize("offline", [True, pytest.param(False, marks=pytest.mark.integration)])
def test_empty_ruined_and_unrelated_outputs_are_rejected(photos, offline, request):
    if not offline:
        request.getfixturevalue("siglip2")
    assert curate_edits(photos, offline=offline) == {
        "good": "",
        "ruined": "ruined_jpeg",
        "black": "blurred",
        "noise": "unrelated",
        "other": "not_aligned" if offline else "unrelated",
    }


@pytest.mark.integration
def test_the_starter_rejects_a_clip_with_an_agency_s_name(photos, siglip2):
    mark = Image.new("RGBA", (480, 272))
    style = {"fill": (255, 255, 255, 15), "stroke_width": 1, "stroke_fill": (0, 0, 0, 65)}
    font = ImageFont.load_default(50)
    ImageDraw.Draw(mark).text((240, 178), "clipmarkets", font=font, anchor="mm", **style)
    patch = Image.open(photos / "astronaut.png").crop((180, 50, 260, 130))
    for name, photograph in (("marked", "coffee.png"), ("clean", "rocket.jpg")):
        with av.open(f"data/{name}.mp4", "w") as file:
            stream = file.add_stream("libx264", 8, {"crf": "18"}, width=480, height=272)
            for left in range(20, 380, 15):
                frame = Image.open(photos / photograph).convert("RGBA").resize(mark.size)
                frame.paste(patch, (left, 50))
                if name == "marked":
                    frame.alpha_composite(mark)
                file.mux(stream.encode(av.VideoFrame.from_image(frame.convert("RGB"))))
            file.mux(stream.encode())

    dataset = nextscale.init("videos", "data", captions=False)
    dataset.curate()
    reasons = dataset.sql("SELECT coalesce(reason, '') AS reason FROM results ORDER BY key").reason
    assert reasons[0] == ""
    assert reasons[1].endswith("watermark")
