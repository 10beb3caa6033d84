"""The page of `nextscale explore` in a real browser, and what its server refuses."""

import shutil
import urllib.error
import urllib.request
from contextlib import closing
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from urllib.parse import urlencode, urlsplit

import pytest
import yaml
from playwright.sync_api import expect

import nextscale
from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import sample_id
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.run import curate
from nextscale.pipelines.summary import counts, subset
from nextscale.tools.reports.explore.views import Explorer
from nextscale.tools.reports.report import write_report
from tests.clips import write_clip
from tests.pipelines import mixture_datasets
from tests.pipelines.modality_files import add_image, write_recipe
from tests.pipelines.projects import command
from tests.pipelines.stages.recaption.example_captions import packed_texts
from tests.scenes import HOSTILE, add_photos, add_shapes, curate_scenes, query
from tests.tools.reports.browser import browser, filtered, page, serve, show, total

__all__ = ["browser", "page"]

pytestmark = pytest.mark.xdist_group("explore")
# Only the search for similar images needs embeddings, which take most of the time.
SCORES = [{"name": "heuristics", "operators": ["perceptual_hash", "colour"]}]


@pytest.fixture(scope="module")
def recipe(tmp_path_factory, photos):
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(tmp_path_factory.mktemp("explore"))
        add_shapes(range(60))
        add_photos(photos)
        decide = {"rules": [{"name": "red", "keep": "caption NOT LIKE '%red %' AND width > 0"}]}
        return curate_scenes(decide=decide, scores=SCORES)


@pytest.fixture(scope="module")
def address(recipe):
    with serve(recipe) as address:
        yield address


def test_a_tile_shows_both_sides_if_a_rule_reads_its_size(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    add_shapes(range(2))
    recipe = curate_scenes(
        decide={"rules": [{"name": "small", "keep": "least(width, height) > 999"}]}
    )
    with serve(recipe) as address, urllib.request.urlopen(address) as response:
        html = response.read().decode()
    [(width, height), _] = query(recipe, "SELECT width, height FROM scores")
    assert f"{width} × {height} pixels" in html


@pytest.mark.integration
def test_conditions_and_histograms_filter_the_grid(page, address, recipe):
    page.goto(address)
    # The dataset has 60 shapes and 9 photos, and a page shows 48 samples.
    assert (total(page), page.locator("figure img").count()) == (69, 48)
    show(page, "status = 'rejected' OR width > 500")
    total_before = total(page)
    assert page.locator("#rules").count() == 0
    expect(page.locator("#no-rule")).to_contain_text("rules cannot read status")

    # A click on a histogram bar shows as many samples as the bar's title counts.
    bar = page.locator("svg[aria-label=width] a").first
    title = bar.locator("title").text_content()
    bar.click()
    # The click adds the bar's range to the condition in the URL.
    page.wait_for_url("**AND**")
    # The title has the form "LEFT to RIGHT: COUNTS".
    assert (
        total(page)
        == sum(int(w) for w in title.partition(": ")[2].split() if w.isdigit())
        < total_before
    )

    # Each tile shows its own value of the score whose bar was clicked.
    widths = dict(query(recipe, "SELECT sample_id, width FROM scores"))
    for tile in page.locator("#grid figure").all():
        assert (
            tile.locator(".score").inner_text() == f"width {widths[tile.get_attribute('data-id')]}"
        )

    # The copied rules keep or reject exactly the shown samples, and each has its own name.
    names = set()
    for where in ("width > 500", "width > 600"):
        show(page, where)
        for action, negation in (("keep only", ""), ("reject", "NOT")):
            page.get_by_text(f"Copy to {action}").click()
            expect(page.locator("#status")).to_have_text("Copied.")
            [rule] = yaml.safe_load(page.evaluate("navigator.clipboard.readText()"))
            sql = f"SELECT count(*) FROM scores WHERE {negation} ({rule['keep']})"
            assert query(recipe, sql) == [(total(page),)]
            names.add(rule["name"])
    assert len(names) == 4

    for order in ("width+desc", "width+DESC+NULLS+LAST"):
        page.goto(f"{address}?order={order}")
        assert widths[page.locator("figure").first.get_attribute("data-id")] == max(widths.values())
    page.click("#facet-status >> text=rejected")
    assert [(total(page),)] == query(recipe, "SELECT count(*) FROM results WHERE reason = 'red'")
    for chart in page.locator("aside svg").all():
        boxes = [
            label.bounding_box() for label in chart.locator(".axis").last.locator("text").all()
        ]
        spans = [(box["x"], box["x"] + box["width"]) for box in boxes if box]
        assert all(end < start for (_, end), (start, _) in pairwise(spans))


@pytest.mark.integration
def test_the_report_is_short_and_folds_the_rules_that_reject_nothing(
    page, photos, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    add_shapes(range(27))
    add_photos(photos)
    rules = [{"name": f"idle{number}", "keep": f"width > {number}"} for number in range(12)]
    rules += [{"name": "wide", "keep": "width < 600"}, {"name": "high", "keep": "height < 500"}]
    page.set_viewport_size({"width": 1280, "height": 900})
    page.goto(Path(write_report(curate_scenes(decide={"rules": rules}, scores=SCORES))).as_uri())
    assert page.evaluate("document.documentElement.scrollHeight") < 4 * 900
    expect(page.locator("#stages a").first).to_contain_text("of 36 samples pass the rules")

    assert page.locator(".rule h3:visible").all_inner_texts() == ["wide", "high"]
    [chart] = page.locator(".rule svg:visible").all()
    assert chart.locator(".title").all_text_contents() == ["count", "width"]
    assert chart.locator(".y-axis text").first.text_content() == "0"
    page.click("#idle-rules > summary")
    assert page.locator(".rule h3:visible").count() == 14


@pytest.mark.integration
def test_a_click_finds_similar_images_and_the_history(page, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    add_shapes(range(8))
    with serve(curate_scenes()) as address:
        page.goto(address)
        # Any tile would do except the first, because the clicked image must move to the front.
        clicked_id = page.locator("figure").nth(5).get_attribute("data-id")
        page.locator("a.similar").nth(5).click()
        page.wait_for_url("**like=**")
        assert page.locator("figure").first.get_attribute("data-id") == clicked_id

        # A sample's history lists its rows in the tables.
        page.locator("a.history").first.click()
        expect(page.locator("main")).to_contain_text("decisions/scenes")


@pytest.mark.integration
def test_keyboard_shortcuts_save_labels(page, address, recipe):
    page.goto(filtered(address, "key LIKE '00%'"))
    ids = [tile.get_attribute("data-id") for tile in page.locator("figure").all()]
    # `y` answers yes and moves on, so tiles 0 and 2 get a yes. `r` answers no for the rest.
    for key in ("y", "ArrowRight", "y", "r"):
        page.keyboard.press(key)
    expect(page.locator("#status")).to_have_text("Saved.")
    # A new page has no change to undo, so `u` removes the label of the selected tile.
    page.reload()
    for key in ("ArrowLeft", "u"):
        page.keyboard.press(key)
    expect(page.locator("#status")).to_have_text("Saved.")
    expected = dict.fromkeys(ids[1:2] + ids[3:], False) | {ids[0]: True}
    labels = query(recipe, "SELECT sample_id, label FROM labels WHERE property = 'bad'")
    assert dict(labels) == expected

    # The labels survive a reload.
    page.reload()
    assert page.locator("figure[data-label=true]").get_attribute("data-id") == ids[0]
    page.check("[name=unlabelled]")
    show(page, "key LIKE '00%'")
    # Only tile 2 has no label.
    assert total(page) == 1


@pytest.mark.integration
def test_captions_names_and_conditions_cannot_inject_html(page, address):
    # `HOSTILE` contains an <img> tag, and is the caption of the file `<b>x&.png`.
    page.goto(filtered(address, f"caption = '{HOSTILE}'"))
    assert page.inner_text(".caption") == HOSTILE
    assert page.inner_text(".key") == "<b>x&.png"
    # The only image is the thumbnail. An injected tag would add an element, also in the history.
    assert page.locator("img").count() == 1
    page.click("a.history")
    expect(page.locator("main")).to_contain_text(HOSTILE)
    assert page.locator("img, b").count() == 1


@pytest.mark.integration
def test_overrides_reach_the_export_and_the_packs(page, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()
    long_caption = " ".join(f"word{number}" for number in range(200))
    for name in "abcd":
        add_image(name, None)
    Path("data/c.txt").write_text(long_caption)
    shutil.copy("data/d.png", "data/copy.png")

    # The rules reject a.png, and the copy of d.png.
    rules = [
        {"name": "a", "keep": "key <> 'a.png'"},
        {"name": "copy", "keep": "NOT exact_duplicate"},
    ]
    dataset = nextscale.open(
        write_recipe("image", decide={"rules": rules}, documents={"level": 64})
    )
    dataset.curate()

    def tile(name):
        return page.locator(f"figure[data-id='{sample_id('s', f'{name}.png')}']")

    new_caption = f"kept, edited {HOSTILE}"  # Typing it must not trigger the keys k, d and e.
    with serve(dataset.recipe) as address:
        page.goto(address)
        tile("a").get_by_text("keep").click()
        # Each pair is a tile and a key: b is dropped, d is dropped and restored, and c is edited.
        for name, key in ("bd", "dd", "dd", "ce"):
            tile(name).press(key)
        expect(page.locator("textarea")).to_have_value(long_caption)
        page.fill("textarea", "")
        page.keyboard.type(new_caption)
        page.get_by_text("Save and keep").click()
        expect(page.locator("#status")).to_have_text("Saved.")
        page.reload()
        assert tile("c").locator(".caption").inner_text() == new_caption
        assert tile("b").get_attribute("data-keep") == "false"

        # The view of copies shows the copy next to its original.
        page.check("[name=copies]")
        show(page, "")
        # The grid has one tile, which shows two images.
        assert (total(page), tile("copy").locator("img").count()) == (1, 2)
        expect(tile("copy")).to_contain_text("original (right): d.png")

    # The export and the packs have the kept a, the edited c and the restored d, but not b.
    dataset.pack()
    expected = {"The image a.", new_caption, "The image d."}
    export = Path(dataset.export("folder").path)
    assert {path.read_text().strip() for path in export.rglob("*.txt")} == expected
    assert {text for texts in packed_texts("d-64") for text in texts} == expected


@pytest.fixture
def dataset(tmp_path, monkeypatch):
    """Four packed images, of which a rule rejects a.png before it is read."""
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()
    for name in "abcd":
        add_image(name, None)
    decide = {"rules": [{"name": "first", "keep": "key <> 'a.png'"}]}
    dataset = nextscale.open(write_recipe("image", decide=decide, documents={"level": 64}))
    dataset.pack()
    return dataset


def test_a_forgotten_sample_cannot_be_kept(dataset):
    command("forget", "d.yaml", "--where", "key = 'b.png'", "--yes")
    dataset.curate()
    [(id_,)] = query(dataset.recipe, "SELECT sample_id FROM results WHERE reason = 'forgotten'")
    with closing(Explorer(dataset.recipe)) as explorer, pytest.raises(ConfigError):
        explorer.save("override", {id_: True})


def tile_of(page, name):
    return page.locator(f"figure[data-id='{sample_id('s', f'{name}.png')}']")


@pytest.mark.integration
def test_a_decision_that_is_not_saved_does_not_look_saved(page, recipe):
    with serve(recipe) as address:
        page.goto(address)
    tile = page.locator("figure").last
    tile.get_by_text("drop").click()
    expect(page.locator("#status")).to_contain_text("Not saved: explore has stopped")
    expect(page.locator("#status")).to_be_in_viewport()
    assert tile.get_attribute("data-keep") == "null"

    with serve(recipe, urlsplit(address).port):  # It has another token.
        with page.expect_response("**/labels/override"):
            tile.get_by_text("drop").click()
        expect(page.locator("#status")).to_contain_text("open the new address")
    assert tile.get_attribute("data-keep") == "null"


@pytest.mark.integration
def test_keys_only_change_the_sample_that_the_user_sees(page, address):
    page.goto(f"{address}?label=seen")
    tile = page.locator("figure").nth(40)
    for go_back in (page.go_back, lambda: page.click("#back")):
        tile.locator("a.history").click()
        expect(page.locator("#verdict")).to_be_visible()
        go_back()
        expect(tile).to_be_focused()
        page.keyboard.press("y")
        expect(tile).to_have_attribute("data-label", "true")
        page.keyboard.press("u")
        expect(tile).to_have_attribute("data-label", "null")

    page.keyboard.press("u")
    expect(page.locator("#status")).to_contain_text("no change to undo")

    page.evaluate("window.scrollTo(0, 0)")
    page.keyboard.press("d")
    expect(page.locator("figure").first).to_be_focused()
    assert page.locator("figure:not([data-keep=null][data-label=null])").count() == 0


@pytest.mark.integration
def test_the_pages_follow_the_decisions_of_a_person(page, dataset):
    with serve(dataset.recipe) as address:
        page.goto(address)
        tile_of(page, "a").locator("a.history").click()
        expect(page.locator("#verdict")).to_contain_text("key <> 'a.png'")
        expect(page.locator("#verdict tr").last).to_have_text("keya.png")
        page.click("#back")

        tile_of(page, "c").press("e")
        page.fill("textarea", "A corrected caption.")
        page.get_by_text("Save and keep").click()
        for name, key in ("ck", "cd", "cd", "ak", "bd"):
            tile_of(page, name).press(key)
        expect(tile_of(page, "b")).to_have_attribute("data-keep", "false")

        dataset.curate()
        page.reload()
        expect(tile_of(page, "a")).to_contain_text("kept: override")
        expect(tile_of(page, "b")).to_contain_text("rejected: override")
        expect(tile_of(page, "c")).to_contain_text("A corrected caption.")

    page.goto(Path(write_report(dataset.recipe)).as_uri())
    sheets = page.locator("#samples ~ details.card")
    assert sheets.locator("h3").all_inner_texts() == ["kept", "rejected: override"]
    assert sheets.nth(1).locator(".key").all_text_contents() == ["b.png"]
    marked = sheets.first.locator("figure", has_text="kept by hand")
    assert sorted(marked.locator(".key").all_text_contents()) == ["a.png", "c.png"]
    expect(page.locator(".outdated")).to_contain_text("1 sample that the dataset no longer keeps")

    nextscale.run(replace(dataset.recipe, pack=replace(dataset.recipe.pack, outdated="remove")))
    assert "is outdated" not in Path(write_report(dataset.recipe)).read_text()


@pytest.mark.integration
@pytest.mark.parametrize("name", ["edits", "pages"])
def test_an_edit_or_a_page_is_shown_whole_and_can_be_dropped(page, name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path(name).mkdir()
    getattr(mixture_datasets, f"write_{name}")([(1, 2), (3, 4), (5, 6)])
    scores = [{"name": "images", "operators": [{"use": "web_images", "min_side": 64}]}]
    sections = {"scores": scores} if name == "pages" else {}
    dataset = nextscale.open(mixture_datasets.write_recipe(name, tokenizer="nextscale", **sections))
    dataset.curate()
    with serve(dataset.recipe) as address:
        page.goto(address)
        tile = page.locator("#grid figure").first
        dropped = tile.get_attribute("data-id")
        expect(tile.locator("img")).to_be_visible()
        tile.press("d")
        expect(tile).to_have_attribute("data-keep", "false")

        dataset.curate()
        page.reload()
        page.locator(f"figure[data-id='{dropped}'] a.history").click()
        expect(page.locator("#verdict")).to_contain_text("override")
        # An edit has a third image, which shows its change.
        assert page.locator("#sample > img").count() == {"edits": 3, "pages": 2}[name]
        assert page.locator("#sample .texts p").count() == {"edits": 0, "pages": 2}[name]
    rejected = "SELECT sample_id FROM results WHERE status = 'rejected'"
    assert query(dataset.recipe, rejected) == [(dropped,)]


@pytest.mark.integration
def test_a_large_dataset_says_that_it_shows_a_subset(page, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(counts, "MAX_EXACT_ROWS", 10)
    monkeypatch.setattr(subset, "SUBSET_ROWS", 10)
    add_shapes(range(40))
    recipe = curate_scenes(scores=SCORES)
    with serve(recipe) as address:
        page.goto(address)
        expect(page.locator("body")).to_contain_text("subset")
        assert 0 < page.locator("#grid figure").count() < 40
        tile = page.locator("#grid figure").first
        dropped = tile.get_attribute("data-id")
        tile.press("d")
        expect(tile).to_have_attribute("data-keep", "false")

        curate(recipe)
        page.reload()
        expect(page.locator(f"figure[data-id='{dropped}']")).to_contain_text("rejected: override")


@pytest.mark.integration
def test_a_search_counts_what_it_has_searched_and_has_a_way_back(page, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    add_shapes(range(6))
    recipe = curate_scenes(decide={"rules": [{"name": "first", "keep": "key <> '000.png'"}]})
    with serve(recipe) as address:
        page.goto(address)
        page.locator("figure", has_text="000.png").locator("a.similar").click()
        expect(page.locator("#error")).to_contain_text("an early rule has rejected it")
        show(page, "width > 0 OR key = '000.png'")
        page.locator("figure", has_text="001.png").locator("a.similar").click()
        expect(page.locator("main")).to_contain_text("1 more without an embedding")
        assert total(page) == page.locator("figure").count() == 5


def count_playing_videos(page):
    """Wait until each video has played by itself. Browsers only start the visible ones."""
    videos = page.locator("video").all()
    for video in videos:
        video.scroll_into_view_if_needed()
        expect(video).not_to_have_js_property("currentTime", 0)
    return len(videos)


@pytest.mark.nightly
def test_clips_play_and_a_damaged_video_only_loses_its_preview(page, tmp_path):
    folder = tmp_path / "videos"
    folder.mkdir()
    for seconds in (1, 2, 3):
        # The range has the times of the frames in milliseconds.
        write_clip(folder / f"{seconds}.mp4", range(0, 1000 * seconds, 100))
    video_recipe = build_recipe(
        {
            "media": "video",
            "dataset": "clips",
            "workspace": str(tmp_path / "workspace"),
            "sources": [{"name": "mine", "kind": "folder", "path": str(folder)}],
            "scores": [{"name": "heuristics", "operators": ["clarity"]}],
            "decide": {"rules": [{"name": "short", "keep": "duration_s > 1.5"}]},
            "frames": {"flow": {"method": "dis"}},
        }
    )
    curate(video_recipe)

    # One video is damaged after it was curated.
    (folder / "3.mp4").write_bytes(b"")

    # The report and the explorer show all three clips, of which two play.
    page.goto(f"file://{write_report(video_recipe)}")
    assert (page.locator(".edge figure").count(), count_playing_videos(page)) == (3, 2)
    with serve(video_recipe) as address:
        for key, num_videos in (("2.mp4", 1), ("3.mp4", 0)):
            page.goto(address)
            assert (total(page), count_playing_videos(page)) == (3, 2)
            # The page of a single clip plays its video, unless that video is damaged.
            page.get_by_text(key).click()
            expect(page.locator("main")).to_contain_text("decisions/clips")
            assert count_playing_videos(page) == num_videos
            assert page.locator(".cell.kept .evidence").first.inner_text().startswith("first:")


def status_of(url, **options):
    try:
        with urllib.request.urlopen(urllib.request.Request(url, **options)) as response:
            return response.status
    except urllib.error.HTTPError as error:
        error.close()
        return error.code


def test_requests_need_the_token_and_a_local_host_name(address):
    # The last folder of the address is the token.
    root = address.rsplit("/", 2)[0]
    assert status_of(address) == 200
    assert {status_of(f"{root}{path}") for path in ("/", "/x/", "/x/sample?id=0")} == {403}
    assert status_of(address, headers={"Host": "example.com"}) == 400
    json_headers = {"Content-Type": "application/json"}
    assert status_of(f"{root}/x/labels/bad", data=b"{}", headers=json_headers) == 403

    # Invalid labels are refused even with the token.
    for name, data in ("bad", b'{"unknown": true}'), ("bad", b"[1]"), ("Bad-name", b"{}"):
        assert status_of(f"{address}labels/{name}", data=data, headers=json_headers) == 400


@pytest.mark.parametrize("field", ["where", "order"])
@pytest.mark.parametrize(
    "sql",
    [
        "true; DROP TABLE explored",
        "true) UNION ALL FROM explored WHERE (true",
        "key IN (SELECT content FROM read_text('scenes.yaml'))",
        "getenv('HOME') = key",
        "(SELECT count(*) FROM labels) > 0",
    ],
)
def test_sql_can_only_use_the_columns(address, field, sql):
    assert status_of(f"{address}?{urlencode({field: sql})}") == 400
    # The server still works after it has refused the query.
    assert status_of(filtered(address, "key = '000.png'")) == 200
