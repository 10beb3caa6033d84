"""The unchanged image starter, on good and faulty images of several types."""

import re
from pathlib import Path

import numpy as np
import pytest
from PIL import Image, ImageOps

import nextscale
from nextscale.infra.image.pixels import decode
from nextscale.tools.commands.cli import main
from nextscale.tools.reports.report import write_report
from tests.operators.image.altered_images import sign, tile_watermark
from tests.operators.image.drawn_images import draw_chart, draw_shirt, draw_sprite

pytestmark = pytest.mark.integration


@pytest.fixture
def curate(curate_here, tmp_path, monkeypatch):
    """Return a function that curates named images, and returns the recipe and their reasons."""
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()

    def run(images, *options):
        for name, image in images.items():
            image.save(f"data/{name}.png")
            Path(f"data/{name}.txt").write_text("in ohwx style")
        assert main(["init", "images", "data", "--output", "mine.yaml", *options]) == 0
        recipe = nextscale.load_recipe("mine.yaml")
        curate_here(recipe)
        rows = nextscale.connect(recipe).sql("SELECT key, reason FROM results").fetchall()
        return recipe, {Path(key).stem: reason for key, reason in rows}

    return run


def read_photo(path):
    return Image.fromarray(decode(path.read_bytes()).rgb)


@pytest.mark.nightly
def test_rules_apply_to_the_types_that_they_suit(curate, photos, siglip2):
    rng = np.random.default_rng(0)
    good_images = {"shirt": draw_shirt(), "chart": draw_chart(), "sprite": draw_sprite()}
    marked_images = {
        f"marked_{name}": tile_watermark(image, rng, "grey") for name, image in good_images.items()
    }
    faulty_images = {
        "frame": ImageOps.expand(read_photo(photos / "chelsea.png"), 30, "white"),
        "signature": sign(read_photo(photos / "coffee.png"), "12/03/2009"),
    }
    recipe, reasons = curate(good_images | marked_images | faulty_images)
    # The good images are kept (None). Each faulty image is named after the rule that rejects it.
    expected = dict.fromkeys(good_images) | dict.fromkeys(marked_images, "tiled_watermark")
    assert reasons == expected | {name: name for name in faulty_images}

    # The chart has high scores for a signature and a frame, so only its type keeps it.
    # The starter rejects photographs above these two thresholds.
    query = "SELECT signature > 0.7, border_fraction > 0.02 FROM scores WHERE key = 'chart.png'"
    assert nextscale.connect(recipe).sql(query).fetchall() == [(True, True)]

    # Join the cells of the report's table "Losses by image type" into one text.
    page = Path(write_report(recipe)).read_text()
    table = page.partition("Losses by image type")[2].partition("</table>")[0]
    cells = " ".join(re.findall(r"<td.*?>(.*?)</td>", table))
    # The type `text` has two images, of which the watermarked one is rejected.
    assert "text 2 1 50.0% tiled_watermark 1" in cells
    # The two faulty photographs are counted by their rules.
    assert "frame 1, signature 1" in cells


def test_a_plain_background_is_not_a_frame_even_without_types(curate, photos):
    framed = ImageOps.expand(read_photo(photos / "chelsea.png"), 30, "red")
    _, reasons = curate({"shirt": draw_shirt(), "framed": framed}, "--offline")
    assert reasons["framed"] == "frame"
    assert reasons["shirt"] in (None, "aesthetic")  # This later rule treats it as a photograph.
