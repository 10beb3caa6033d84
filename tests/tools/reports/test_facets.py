"""`explore` counts the samples of each rejection reason, and links to exactly these samples."""

from contextlib import closing
from urllib.parse import parse_qs, urlsplit

import nextscale
from nextscale.tools.reports.explore.views import Explorer, GridQuery
from tests.pipelines.projects import command, save_image, save_recipe


def test_the_link_of_a_reason_selects_its_samples(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for seed, side in enumerate((64, 64, 80, 100)):
        save_image(f"photos/{seed}.png", seed, side, f"A pattern with the number {seed}.")
    rules = [{"name": "it's tiny", "keep": "width > 64"}, {"name": "small", "keep": "width > 80"}]
    recipe = save_recipe("photos", decide={"rules": rules})
    command("curate", recipe)

    with closing(Explorer(nextscale.load_recipe(recipe))) as explorer:
        tiny, small = explorer.grid(GridQuery())["facets"]["reason"]
        assert (tiny[:2], small[:2]) == (("it's tiny", 2), ("small", 1))
        [where] = parse_qs(urlsplit(tiny.link).query)["where"]
        tiles = explorer.grid(GridQuery(where=where))["tiles"]
    assert sorted(tile.preview.key for tile in tiles) == ["0.png", "1.png"]
