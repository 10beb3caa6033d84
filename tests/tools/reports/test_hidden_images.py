"""Pages do not show unsafe or listed images. Plain red images stand in for them."""

import base64
import hashlib
import io
import re
from contextlib import closing
from pathlib import Path

import pytest
from PIL import Image

import nextscale
from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import sample_id
from nextscale.tools.reports.explore.query import GridQuery
from nextscale.tools.reports.explore.views import Explorer
from nextscale.tools.reports.inspect.codes import inspect_codes
from nextscale.tools.reports.report import write_report
from tests.pipelines.projects import command, save_recipe

pytestmark = pytest.mark.integration

# Both red images fail `unsafe`, but one has the reason `wide`.
IMAGES = {"safe": ("blue", 64), "unsafe": ("red", 72), "wide": ("red", 88)}
RULES = [{"name": "wide", "keep": "width < 80"}, {"name": "unsafe", "keep": "width < 70"}]


@pytest.fixture(autouse=True)
def images(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("pool").mkdir()
    for name, (colour, side) in IMAGES.items():
        Image.new("RGB", (side, side), colour).save(f"pool/{name}.png")
        Path(f"pool/{name}.txt").write_text("A plain square in one colour.")


def curate(**sections):
    file = save_recipe("pool", **sections)
    command("curate", file)
    return nextscale.load_recipe(file)


def list_colours(page):
    """Return the colours of the images in a page, or in the variables of its template."""
    colours = set()
    for data in re.findall(r"image/jpeg;base64,([\w+/=]+)", str(page)):
        red, _, blue = Image.open(io.BytesIO(base64.b64decode(data))).getpixel((30, 30))
        colours.add("red" if red > blue else "blue")
    return colours


def test_unsafe_images_are_only_shown_to_a_person_who_asks_for_them():
    recipe = curate(decide={"rules": RULES})
    report = Path(write_report(recipe)).read_text()
    assert list_colours(report) == {"blue"}
    assert "hidden:unsafe" in report
    assert list_colours(nextscale.open(recipe).show()._repr_html_()) == {"blue"}

    with closing(Explorer(recipe)) as explorer:
        assert list_colours(explorer.grid(GridQuery())["tiles"]) == {"blue"}
        assert list_colours(explorer.grid(GridQuery("reason = 'unsafe'"))["tiles"]) == {"red"}
        assert list_colours(explorer.history("wide.png")["media"]) == {"red"}


def test_an_unsafe_image_that_a_person_keeps_is_shown():
    Path("overrides.csv").write_text("sample,decision\nunsafe.png,keep\n")
    recipe = curate(decide={"rules": RULES}, overrides="overrides.csv")
    assert list_colours(nextscale.open(recipe).show()._repr_html_()) == {"blue", "red"}


def test_the_page_about_codes_leaves_out_a_newly_listed_image():
    for path in Path("pool").glob("wide.*"):
        path.unlink()
    file = save_recipe("pool", tokenize={})
    command("run", file, "--until", "tokenize")
    Path("list.txt").write_text(hashlib.sha256(Path("pool/unsafe.png").read_bytes()).hexdigest())
    recipe = nextscale.load_recipe(file, {"blocklist.sha256": "list.txt"})

    inspect_codes(recipe, output="codes.html")
    page = Path("codes.html").read_text()
    listed_id = sample_id("pool", "unsafe.png")
    assert "red" not in list_colours(page)
    assert "blue" in list_colours(page)
    with pytest.raises(ConfigError, match="blocklist"):
        inspect_codes(recipe, [listed_id])
