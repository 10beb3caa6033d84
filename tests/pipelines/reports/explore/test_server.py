"""The page of `nextscale explore` in a real browser, and what its server refuses."""

import shutil
import threading
import urllib.error
import urllib.request
from urllib.parse import urlencode

import pytest
import yaml
from playwright.sync_api import expect, sync_playwright

from nextscale.pipelines.reports.explore.server import create_server
from nextscale.pipelines.reports.explore.views import Explorer
from tests.scenes import HOSTILE, add_photos, add_shapes, curate_scenes, query

pytestmark = pytest.mark.xdist_group("explore")


@pytest.fixture(scope="module")
def recipe(tmp_path_factory, photos):
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(tmp_path_factory.mktemp("explore"))
        add_shapes(range(60))
        add_photos(photos)
        decide = {"rules": [{"name": "red", "keep": "caption NOT LIKE '%red %'"}]}
        return curate_scenes({"name": "meaning", "operators": ["clusters"]}, decide=decide)


@pytest.fixture(scope="module")
def address(recipe):
    explorer = Explorer(recipe)
    server, address = create_server(explorer)
    assert server.socket.getsockname()[0] == "127.0.0.1"
    threading.Thread(target=server.serve_forever).start()
    yield address
    server.shutdown()
    explorer.close()


@pytest.fixture
def page(address):
    if (chromium := shutil.which("chromium")) is None:
        pytest.skip("needs chromium")
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=chromium)
        page = browser.new_context(permissions=["clipboard-read", "clipboard-write"]).new_page()
        page.goto(address)
        yield page
        browser.close()


def show(page, where):
    page.fill("[name=where]", where)
    with page.expect_navigation():
        page.press("[name=where]", "Enter")


def total(page):
    return int(page.inner_text("#total"))


@pytest.mark.integration
def test_conditions_histograms_and_clusters_filter_the_grid(page, recipe):
    assert (total(page), page.locator("figure img").count()) == (69, 48)
    show(page, "status = 'rejected' OR width > 500")
    before = total(page)
    assert page.locator("#rule").count() == 0  # a rule cannot use the status
    bar = page.locator("svg[aria-label=width] a").first
    title = bar.locator("title").text_content()
    bar.click()
    page.wait_for_url("**AND**")
    assert (
        total(page) == sum(int(w) for w in title.partition(": ")[2].split() if w.isdigit()) < before
    )

    page.locator("#clusters a").first.click()
    page.wait_for_url("**cluster**")
    page.click("#copy")
    expect(page.locator("#status")).to_have_text("Copied.")
    [rule] = yaml.safe_load(page.evaluate("navigator.clipboard.readText()"))
    assert query(recipe, f"SELECT count(*) FROM scores WHERE NOT ({rule['keep']})") == [
        (total(page),)
    ]


@pytest.mark.integration
def test_a_click_finds_similar_images_and_the_history(page):
    clicked = page.locator("figure").nth(5).get_attribute("data-id")
    page.locator("a.similar").nth(5).click()
    page.wait_for_url("**like=**")
    assert page.locator("figure").first.get_attribute("data-id") == clicked
    page.locator("a.history").first.click()
    expect(page.locator("main")).to_contain_text("decisions/scenes")


@pytest.mark.integration
def test_keys_write_labels(page, recipe):
    show(page, "key LIKE '00%'")
    ids = [tile.get_attribute("data-id") for tile in page.locator("figure").all()]
    for key in ("y", "ArrowRight", "y", "r", "ArrowLeft", "u"):
        page.keyboard.press(key)
    expect(page.locator("#status")).to_have_text("Saved.")
    expected = dict.fromkeys(ids[1:2] + ids[3:], False) | {ids[0]: True}
    assert dict(query(recipe, "SELECT sample_id, value FROM labels WHERE name = 'bad'")) == expected
    page.reload()
    assert page.locator("figure[data-label=true]").get_attribute("data-id") == ids[0]
    page.check("[name=unlabelled]")
    show(page, "key LIKE '00%'")
    assert total(page) == 1


@pytest.mark.integration
def test_captions_names_and_conditions_are_not_html(page):
    show(page, f"caption = '{HOSTILE}'")
    assert page.inner_text(".caption") == HOSTILE
    assert page.inner_text(".key") == "<b>x&.png"
    assert page.locator("img").count() == 1
    page.click("a.history")
    expect(page.locator("main")).to_contain_text(HOSTILE)
    assert page.locator("img, b").count() == 1


def status_of(url, **options):
    try:
        with urllib.request.urlopen(urllib.request.Request(url, **options)) as response:
            return response.status
    except urllib.error.HTTPError as error:
        error.close()
        return error.code


def test_requests_need_the_token_and_a_local_name(address):
    root = address.rsplit("/", 2)[0]
    assert status_of(address) == 200
    assert {status_of(f"{root}{path}") for path in ("/", "/x/", "/x/sample?id=0")} == {403}
    assert status_of(address, headers={"Host": "example.com"}) == 400
    json = {"Content-Type": "application/json"}
    assert status_of(f"{root}/x/labels/bad", data=b"{}", headers=json) == 403
    for name, data in ("bad", b'{"unknown": true}'), ("bad", b"[1]"), ("Bad-name", b"{}"):
        assert status_of(f"{address}labels/{name}", data=data, headers=json) == 400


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
    assert status_of(address) == 200
