"""What a person sees and changes in `explore` is what the tables have, and can be taken back."""

import shutil
from pathlib import Path
from urllib.parse import urlencode

import pytest
import yaml
from playwright.sync_api import expect

import nextscale
from nextscale.infra.schema import sample_id
from nextscale.pipelines.stages.index_sources.overrides import load_override_labels
from nextscale.tools.reports.explore import ranking, views
from tests.pipelines.projects import COPY_RULE, HASHES, command, save_image, save_recipe
from tests.scenes import EMBEDDING, query
from tests.tools.reports.browser import browser, filtered, page, serve, total

__all__ = ["browser", "page"]
pytestmark = [pytest.mark.xdist_group("explore"), pytest.mark.integration]


def curate_pool(**sections):
    """Curate six images and two copies. 0.png is too small to pack, and 1.png gets no caption."""
    for number in range(6):
        save_image(f"pool/{number}.png", number, 48 + 16 * number, f"Pattern {number} of colours.")
    Path("pool/1.txt").write_text("<b>A panda</b>")
    for number in (2, 5):
        for suffix in ("png", "txt"):
            shutil.copy(f"pool/{number}.{suffix}", f"pool/{number}_copy.{suffix}")
    sections = {"decide": {"rules": [COPY_RULE]}, "duplicates": {}} | sections
    file = save_recipe("pool", documents={"level": 64, "allow_no_text": True}, **sections)
    command("curate", file)
    return nextscale.load_recipe(Path(file).absolute())


@pytest.fixture(scope="module")
def recipe(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(tmp_path_factory.mktemp("reviewing"))
        decide = {"rules": [COPY_RULE], "balance": {"by": "(width > 90)::VARCHAR", "cap": 10}}
        return curate_pool(decide=decide)


@pytest.fixture(scope="module")
def address(recipe):
    with serve(recipe) as address:
        yield address


def tile(page, name):
    return page.locator(f"figure[data-id='{sample_id('pool', f'{name}.png')}']")


def shown_keys(page):
    return page.locator("a.history").all_inner_texts()


def press(page, *keys):
    for key in keys:
        page.keyboard.press(key)
    expect(page.locator("#status")).to_have_text("Saved.")


def labels(recipe, name):
    rows = query(recipe, f"SELECT sample_id, label FROM labels WHERE property = '{name}'")
    return dict(rows)


def test_a_filter_finds_the_samples_that_sql_finds(page, address, recipe):
    for where in ("caption IS NULL", "topic = 'true'", "not_packed IS NOT NULL"):
        page.goto(filtered(address, where))
        expected = [key for (key,) in query(recipe, f"SELECT key FROM results WHERE {where}")]
        assert sorted(shown_keys(page)) == sorted(expected) != []
    assert page.inner_text(".outcome") == "kept, not packed: documents:too_small_for_level"


def test_a_rule_selects_the_shown_samples_or_is_refused_with_a_reason(page, address, recipe):
    page.goto(f"{address}?{urlencode({'where': 'width > 100 OR width < 50', 'copies': 1})}")
    [copy] = shown_keys(page)
    [rule] = yaml.safe_load(page.locator("#rules .data").first.inner_text())
    preview = nextscale.open(recipe).stats("copy:", f"mine: {rule['keep']}")
    assert ["rejected", "mine", "0", "7"] in [line.split()[:4] for line in preview.splitlines()]

    # The duplicate's own page shows its original, and the keyboard opens it.
    page.keyboard.press("Enter")
    expect(page.locator("h1")).to_have_text(copy)
    expect(page.locator("#original img")).to_be_visible()
    page.click("#original a")
    expect(page.locator("h1")).to_have_text(({"5.png", "5_copy.png"} - {copy}).pop())
    assert page.locator("#original").count() == 0

    for parameters, reason in (
        ({"where": "caption IS NULL"}, "caption means source_caption"),
        ({"where": "width > 50", "unlabelled": 1}, "rules cannot read labels"),
    ):
        page.goto(f"{address}?{urlencode(parameters)}")
        expect(page.locator("#no-rule")).to_contain_text(reason)
        assert page.locator("#rules").count() == 0


def test_each_change_is_undone_in_reverse_order(page, address, recipe):
    page.goto(f"{address}?label=undone")
    press(page, *"ynyr")
    assert len(labels(recipe, "undone")) == 8
    expect(page.locator(".badge:visible").nth(1)).to_have_text("not undone")
    press(page, "u")
    first, second, third = (page.locator("figure").nth(n).get_attribute("id") for n in range(3))
    assert labels(recipe, "undone") == {first: True, second: False, third: True}
    press(page, *"uu")
    assert labels(recipe, "undone") == {first: True}

    # The second tile is kept, gets a caption, and is dropped.
    page.keyboard.press("k")
    page.keyboard.press("e")
    page.fill("textarea", "A correction.")
    page.get_by_text("Save and keep").click()
    press(page, "d")
    states = []
    for _ in range(3):
        press(page, "u")
        states.append(list(load_override_labels(recipe).values()))
    assert states == [[(True, "A correction.")], [(True, None)], []]
    press(page, "u")
    assert labels(recipe, "undone") == {}


@pytest.mark.nightly
def test_a_key_first_shows_a_tile_of_which_only_an_edge_is_visible(page, address, recipe):
    page.set_viewport_size({"width": 500, "height": 400})
    page.goto(f"{address}?label=edge")
    chosen = page.locator("figure").nth(4)
    for offset in ("bottom - 20", "top - innerHeight + 20"):
        chosen.focus()
        chosen.evaluate(f"tile => scrollBy(0, tile.getBoundingClientRect().{offset})")
        page.keyboard.press("y")
        assert page.inner_text("#status") == ""
        expect(page.locator("figure:focus .frame").first).to_be_in_viewport(ratio=0.9)
    press(page, "y")
    assert labels(recipe, "edge") == {chosen.get_attribute("id"): True}


@pytest.mark.nightly
def test_next_skips_and_repeats_no_unlabelled_sample(page, address, monkeypatch):
    for module in (ranking, views):
        monkeypatch.setattr(module, "PAGE_SAMPLES", 3)
    page.goto(f"{address}?label=paged&unlabelled=1")
    seen = shown_keys(page)
    for keys in ("y", ""):
        for key in keys:
            page.keyboard.press(key)
        with page.expect_navigation():
            page.click("#next")
        seen += shown_keys(page)
    assert len(seen) == len(set(seen)) == 8


@pytest.mark.nightly
def test_cancel_discards_a_caption_that_the_server_has_refused(page, address):
    page.goto(address)
    tile(page, 3).press("e")
    page.fill("textarea", " ")
    page.get_by_text("Save and keep").click()
    expect(page.locator("#status")).to_contain_text("Not saved: caption: the text is empty")
    for expected in (" ", "Pattern 3 of colours."):
        tile(page, 3).press("e")
        expect(page.locator("dialog")).to_be_visible()
        expect(page.locator("textarea")).to_have_value(expected)
        page.get_by_text("Cancel").click()


@pytest.mark.nightly
def test_without_embeddings_nothing_invites_a_search_and_unknown_ids_are_named(page, address):
    page.goto(address)
    assert "similar" not in page.inner_text("#hint")
    assert page.locator("[name=text]").count() == 0
    tile(page, 3).locator("img").click()
    expect(page.locator("h1")).to_have_text("3.png")

    for path in ("sample?id=unknown", "sample?id=", "captions/unknown"):
        assert page.goto(address + path).status == 404
        expect(page.locator("body")).to_contain_text("sample")
    for path in ("?like=unknown", "?start=-1"):
        assert page.goto(address + path).status == 400


@pytest.mark.nightly
def test_overrides_are_marked_until_a_run_applies_them(page, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("overrides.csv").write_text("sample,decision\n4.png,drop\n")
    recipe = curate_pool(
        scores=[HASHES | {"operators": ["perceptual_hash", EMBEDDING]}], overrides="overrides.csv"
    )
    dataset = nextscale.open(recipe)
    dataset.recaption("3.png", "A panda.")
    pending = page.locator("figure", has=page.locator(".pending:visible")).locator("a.history")
    with serve(recipe) as address:
        page.goto(address)
        expect(pending).to_have_text(["3.png"])
        dataset.curate()
        page.reload()
        expect(tile(page, 3).locator(".caption")).to_have_text("A panda.")
        expect(pending).to_have_count(0)

        tile(page, 3).press("e")
        page.get_by_text("Remove the correction").click()
        for _ in ("at once", "after a reload"):
            expect(tile(page, 3).locator(".caption")).to_have_text("Pattern 3 of colours.")
            expect(pending).to_have_text(["3.png"])
            page.reload()
        tile(page, 3).press("e")
        expect(page.locator("textarea")).to_have_value("Pattern 3 of colours.")
        page.keyboard.press("Escape")

        # The order sorts what a search or the doubt has chosen.
        with page.expect_navigation():
            tile(page, 3).press("s")
        assert (shown_keys(page)[0], total(page)) == ("3.png", 8)
        for start in (page.url, f"{address}?doubtful=1"):
            page.goto(f"{start}&order=key+DESC")
            assert shown_keys(page) == sorted(shown_keys(page), reverse=True)
