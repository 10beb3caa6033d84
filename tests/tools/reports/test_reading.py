"""A person can read the reports: their bars, their links, and their tables on a phone."""

import json
from pathlib import Path

import pytest
from playwright.sync_api import expect

from tests.pipelines.projects import command, save_image, save_recipe, save_rows, select
from tests.tools.reports.browser import browser, page

__all__ = ["browser", "page"]
pytestmark = [pytest.mark.xdist_group("explore"), pytest.mark.integration]
MOSAIC = "nextscale.examples.own_tokenizer:Mosaic"
# A word is broken if its characters are in several lines.
FIND_BROKEN_WORDS = """table => {
    const texts = document.createTreeWalker(table, NodeFilter.SHOW_TEXT);
    const broken = [];
    while (texts.nextNode()) {
        for (const word of texts.currentNode.data.matchAll(/\\w+/g)) {
            const range = new Range();
            range.setStart(texts.currentNode, word.index);
            range.setEnd(texts.currentNode, word.index + word[0].length);
            if (range.getClientRects().length > 1) broken.push(word[0]);
        }
    }
    return broken;
}"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """A mixture that needs only some of its texts, with its report and that of its images."""
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(tmp_path_factory.mktemp("reading"))
        for number in range(7):
            save_image(f"pool/{number}.png", number, 64 + 16 * (number > 4), "Random colours.")
        balance = {"by": "if(width > 64, 'landscape', 'architecture')", "cap": 4}
        save_recipe("pool", tokenizer=MOSAIC, tokenize={}, decide={"balance": balance})
        save_rows("notes/0.jsonl", [{"text": f"This is note {number}."} for number in range(40)])
        save_recipe("notes", "jsonl", media="text", scores=[], tokenizer=MOSAIC, tokenize={})
        shares = {"pool": 0.8, "notes": 0.2}
        components = [{"name": k, "recipe": f"{k}.yaml", "share": v} for k, v in shares.items()]
        mixture = {"kind": "mixture", "name": "both", "workspace": "workspace"}
        Path("both.yaml").write_text(json.dumps(mixture | {"components": components}))
        command("pack", "both.yaml")
        for name in ("both", "pool"):
            command("report", f"{name}.yaml", "-o", f"{name}.html")
        return Path.cwd()


def test_the_mixture_counts_its_unused_documents_and_draws_both_shares(page, folder):
    page.goto((folder / "both.html").as_uri())
    sql = "SELECT count(*) FROM pack_plan JOIN results USING (doc_id) WHERE source = 'notes'"
    [num_used] = select(sql, folder / "workspace")
    cells = page.locator("#usage tr", has_text="notes").locator("td").all_inner_texts()
    assert 0 < num_used < 40
    assert cells[1:3] == ["40", str(40 - num_used)]

    assert page.locator(".of-bars span").all_inner_texts() == ["in the packs", "asked for"]
    rows = page.locator(".shares tbody tr", has=page.locator(".target")).all()
    assert len(rows) >= 4
    for row in rows:
        track, bar, mark = (row.locator(n).bounding_box() for n in (".pair", ".packed", ".target"))
        asked, packed = (float(t.strip("⚠ %")) for t in row.locator(".number").all_inner_texts())
        assert 100 * bar["width"] / track["width"] == pytest.approx(packed, abs=0.5)
        assert 100 * (mark["x"] - track["x"]) / track["width"] == pytest.approx(asked, abs=0.5)


@pytest.mark.nightly
def test_each_tile_leads_to_a_visible_section_and_the_funnel_has_no_sql(page, folder):
    page.goto((folder / "pool.html").as_uri())
    expect(page.locator(".funnel")).to_contain_text("rejected by topic resampling")
    tiles = page.locator("a.tile").all()
    assert tiles[-1].get_attribute("href") == "#packs"
    for tile in tiles:
        tile.click()
        expect(page.locator(tile.get_attribute("href"))).to_be_in_viewport()
    expect(page.locator("#packs .card")).to_be_visible()


@pytest.mark.nightly
@pytest.mark.parametrize("name", ["both", "pool"])
def test_a_phone_shows_all_shares_in_whole_words(page, folder, name):
    page.set_viewport_size({"width": 375, "height": 700})
    page.goto((folder / f"{name}.html").as_uri())
    page.evaluate("document.querySelectorAll('details').forEach(fold => fold.open = true)")
    assert page.evaluate("document.documentElement.scrollWidth") == 375
    for table in page.locator(".shares, #usage, .funnel, table:has(.whole)").all():
        assert table.evaluate(FIND_BROKEN_WORDS) == []
        assert table.evaluate("table => table.getBoundingClientRect().right") <= 375 - 14
