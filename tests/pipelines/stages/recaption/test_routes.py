"""Styles with `when` choose each image's prompt by its stored scores."""

from pathlib import Path

import pytest
from PIL import Image, ImageDraw, ImageFont

import nextscale
from nextscale.infra.errors import ConfigError
from nextscale.pipelines.run import check, curate
from tests.chat_server import chat_server, completion
from tests.pipelines.small_tables import make_recipe, png, write_table
from tests.scenes import query


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()


@pytest.fixture
def server():
    """The address of a server with one answer, and the prompts that it has received."""
    prompts = []

    def respond(request):
        prompts.append(request["messages"][-1]["content"][-1]["text"])
        if "Monday to Friday" in prompts[-1]:
            return 200, completion(
                "A sign reads: Opening hours, Monday to Friday from nine to five"
            )
        return 200, completion("A pattern of many small squares.")

    with chat_server(respond) as url:
        yield url, prompts


def recipe_with(url, *conditions, has_default=True):
    styles = [
        {"name": f"route{number}", "prompt": f"Prompt {number}: {{key}}", "when": condition}
        for number, condition in enumerate(conditions)
    ]
    if has_default:
        styles.append({"name": "other", "prompt": "Other: {key}"})
    operator = {"engine": "openai", "base_url": url, "model": "m", "styles": styles}
    source = {"kind": "parquet", "key_column": "name"}
    return make_recipe("image", source, captions={"operator": operator})


def test_the_first_matching_style_wins_and_a_new_limit_only_asks_for_moved_images(server):
    url, prompts = server
    rows = [{"image": png(number), "name": str(number), "rank": number} for number in range(6)]
    write_table("a.parquet", [*rows, {"image": png(6), "name": "6", "rank": None}])
    rank = "(metadata->>'rank')::INT"
    recipe = recipe_with(url, f"{rank} < 2 AND clarity > 0", f"{rank} < 4")
    curate(recipe)
    styles = "SELECT list(style ORDER BY key) FROM captions JOIN samples USING (sample_id)"
    assert query(recipe, styles) == [(["route0"] * 2 + ["route1"] * 2 + ["other"] * 3,)]

    prompts.clear()
    recipe = recipe_with(url, f"{rank} < 3 AND clarity > 0", f"{rank} < 4")
    curate(recipe)
    assert prompts == ["Prompt 0: 2"]
    assert query(recipe, styles) == [(["route0"] * 3 + ["route1"] + ["other"] * 3,)]


def test_an_image_without_a_value_for_its_route_gets_the_other_style(server):
    url, prompts = server
    rows = [{"image": png(0), "title": "Dawn"}, {"image": png(1), "title": None}]
    write_table("a.parquet", rows)
    styles = [
        {"name": "titled", "prompt": "Use {metadata.title}", "when": "clarity > 0"},
        {"name": "other", "prompt": "Describe it"},
    ]
    operator = {"engine": "openai", "base_url": url, "model": "m", "styles": styles}
    recipe = make_recipe("image", {"kind": "parquet"}, captions={"operator": operator})
    curate(recipe)
    assert sorted(query(recipe, "SELECT style FROM captions")) == [("other",), ("titled",)]
    assert "Use Dawn" in prompts


def test_mistakes_in_routes_are_refused_before_any_request(server):
    url, prompts = server
    write_table("a.parquet", [{"image": png(0), "name": "a"}])
    with pytest.raises(ConfigError, match=r"styles\.route0\.when.*text_fraction"):
        check(recipe_with(url, "text_fraction > 0"))
    with pytest.raises(ConfigError, match="each style has a `when`"):
        recipe_with(url, "clarity > 0", has_default=False)
    assert prompts == []


@pytest.mark.nightly
def test_the_recipe_for_understanding_routes_text_and_names(server, photos, siglip2):
    url, prompts = server
    page = Image.new("RGB", (640, 480), "white")
    lines = "Opening hours\nMonday to Friday\nfrom nine to five"
    ImageDraw.Draw(page).text((40, 100), lines, "black", ImageFont.load_default(60))
    page.save("data/page.png")
    Path("data/page.txt").write_text("The sign of our shop")
    captions = {"astronaut.png": "The astronaut Eileen Collins", "coffee.png": "A cup of coffee"}
    for name in (*captions, "chelsea.png"):
        Path("data", name).write_bytes((photos / name).read_bytes())
    for name, caption in captions.items():
        Path("data", name).with_suffix(".txt").write_text(caption)

    changes = {"sources.captioned.kind": "folder", "sources.captioned.path": "data"}
    changes |= {"captions.operator.base_url": url, "captions.operator.min_match": None}
    dataset = nextscale.open("understanding", changes | {"encoder.model": siglip2})
    dataset.curate()
    rows = dataset.sql("SELECT key, style FROM captions JOIN samples USING (sample_id)")
    assert dict(rows.to_numpy()) == {
        "page.png": "text_rich",
        "astronaut.png": "world_knowledge",
        "coffee.png": "refined",
        "chelsea.png": "described",
    }
    assert any("Monday to Friday" in prompt and "our shop" in prompt for prompt in prompts)
    assert any("Eileen Collins" in prompt for prompt in prompts)


@pytest.mark.integration
def test_the_recipe_for_understanding_needs_no_alt_text_at_all(server, photos, siglip2):
    url, _ = server
    Path("data/chelsea.png").write_bytes((photos / "chelsea.png").read_bytes())
    changes = {"sources.captioned.kind": "folder", "sources.captioned.path": "data"}
    changes |= {"captions.operator.base_url": url, "captions.operator.min_match": None}
    dataset = nextscale.open("understanding", changes | {"encoder.model": siglip2})
    dataset.curate()
    assert dataset.sql("SELECT style FROM captions")["style"].tolist() == ["described"]
