"""The starter keeps the best copy of each image, with a caption, and keeps similar images."""

from pathlib import Path

import av
import numpy as np
import pytest
from PIL import Image, ImageDraw, ImageFont, ImageOps
from skimage import data

import nextscale
from nextscale.infra.errors import ConfigError
from nextscale.pipelines.run import check
from nextscale.tools.commands.cli import main
from tests.image_copies import draw_chart, draw_shirt, random_crop, scale
from tests.pipelines.stages.recaption.example_captions import texts_of

pytestmark = pytest.mark.integration
CAT = "The face of a tabby cat."
CUP = "A cup of espresso on a red saucer."
BUNDLED_MODEL = """
dataset: images
workspace: workspace
sources: [{name: mine, kind: folder, path: data}, {name: other, kind: folder, path: other}]
scores:
  - {name: all, operators: [perceptual_hash, detail, {use: image_embedding, batch_rows: 1}]}
duplicates: {cropped: {}}
decide:
  rules:
    - {name: duplicate, keep: NOT (perceptual_duplicate OR cropped_duplicate)}
    - {name: spam, keep: "caption IS DISTINCT FROM 'Buy it now.'"}
captions: {operator: {engine: given}}
documents: {level: 64, allow_no_text: true}
tokenize: {operator: {level: 64}}
"""


@pytest.fixture(autouse=True)
def folders(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()
    Path("other").mkdir()


def save(name, image, caption=None, quality=95, folder="data"):
    image.save(f"{folder}/{name}.jpg", quality=quality)
    if caption:
        Path(f"{folder}/{name}.txt").write_text(caption)


@pytest.fixture
def run_starter(siglip2, curate_here):
    def run():
        assert main(["init", "images", "data", "--no-captions"]) == 0
        recipe = nextscale.load_recipe("images.yaml", {"encoder.batch_rows": 1})
        curate_here(recipe)
        return recipe

    return run


@pytest.mark.nightly
def test_originals_win_against_larger_but_worse_copies(run_starter):
    # The cup has two larger copies: a heavily compressed one and an enlarged crop.
    cup = Image.fromarray(data.coffee())
    save("cup", cup, CUP)
    save("cup_compressed", scale(cup, 1.05), CUP, quality=6)
    save("cup_cropped", random_crop(cup, np.random.default_rng(0)).resize((630, 420)), CUP)

    # The cat's larger copy is an enlarged thumbnail.
    cat = Image.fromarray(data.chelsea())
    save("cat", cat, CAT)
    save("cat_from_thumbnail", scale(cat.reduce(3), 3.3), CAT)

    # The motorcycle's larger copy is covered with watermarks.
    caption = "A red motorcycle in a garage."
    motorcycle = Image.fromarray(data.stereo_motorcycle()[0])
    save("motorcycle", motorcycle, caption)
    watermarked = scale(motorcycle, 1.1)
    draw = ImageDraw.Draw(watermarked, "RGBA")
    for y in range(40, watermarked.height, 110):
        for x in range(20, watermarked.width, 270):
            draw.text((x, y), "example stock", (255, 255, 255, 150), ImageFont.load_default(30))
    save("motorcycle_watermark", watermarked, caption)

    expected = {"cat.jpg": [CAT], "cup.jpg": [CUP], "motorcycle.jpg": [caption]}
    assert texts_of(run_starter()) == expected


@pytest.mark.nightly
def test_each_pose_of_a_subject_is_kept_once(run_starter, assets):
    # The numbers select four frames of a video, in which the rabbit has different poses.
    captions = {number: f"ohwx rabbit {number}" for number in (10, 35, 65, 125)}
    with av.open(assets / "videos/bbb_5s.mp4") as video:
        for number, frame in enumerate(video.decode(video=0)):
            if number in captions:
                image = frame.to_image().crop((120, 0, 840, 720))
                save(number, image, captions[number])
    # The mirrored copy of the last frame must not add a fifth document.
    save("mirrored", ImageOps.mirror(image), captions[125])
    texts = [text for [text] in texts_of(run_starter()).values()]
    assert sorted(texts) == sorted(captions.values())


@pytest.mark.nightly
def test_charts_and_colour_variants_are_not_copies(run_starter):
    for seed, colour in enumerate(("black", "#383838", "blue")):
        save(f"shirt_{seed}", draw_shirt(colour), "a shirt")
        save(f"chart_{seed}", draw_chart("bars", seed), "a chart")
    # None of the three shirts and three charts fails a rule against duplicates.
    sql = "SELECT list_has_any(failed_rules, ['duplicate', 'crop', 'similar']) FROM results"
    assert nextscale.connect(run_starter()).sql(sql).fetchall() == [(False,)] * 6


@pytest.mark.parametrize("allow_no_text", [False, True])
def test_a_copy_wins_by_its_caption_only_if_documents_need_one(allow_no_text, curate_here):
    Path("images.yaml").write_text(BUNDLED_MODEL)
    recipe = nextscale.load_recipe("images.yaml", {"documents.allow_no_text": allow_no_text})
    cat = Image.fromarray(data.chelsea())
    save("cat", cat)
    save("cat_crop", random_crop(cat, np.random.default_rng(0)), "A cat.", folder="other")
    curate_here(recipe)
    assert texts_of(recipe) == ({"cat.jpg": []} if allow_no_text else {"cat_crop.jpg": ["A cat."]})

    Path("data/cat.txt").write_text("My own cat.")
    curate_here(recipe)
    assert texts_of(recipe) == {"cat.jpg": ["My own cat."]}


@pytest.mark.parametrize(
    ("used", "missing"), [("detail", "image_embedding"), ("image_embedding", "detail")]
)
def test_a_missing_operator_is_named(used, missing):
    Path("images.yaml").write_text(BUNDLED_MODEL)
    changes = {"scores.all.operators": ["perceptual_hash", used]}
    with pytest.raises(ConfigError, match=f"duplicates.cropped compares .* add `{missing}`"):
        check(nextscale.load_recipe("images.yaml", changes))
